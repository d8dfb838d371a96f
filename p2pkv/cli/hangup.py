"""Keeps SIGHUP from ending a service, unless its terminal has closed. This runs before the slow imports."""

from __future__ import annotations

import os
import signal
import threading

received = False
"""Whether the process has survived a SIGHUP, which may have asked for a reload."""


def survive() -> None:
    """Handle SIGHUP, unless it is ignored, as under ``nohup``."""
    had_terminal = has_terminal()

    def on_signal(number: int, frame: object) -> None:
        if had_terminal and not has_terminal():
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        global received
        received = True

    if signal.getsignal(signal.SIGHUP) is signal.SIG_DFL and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGHUP, on_signal)


def has_terminal() -> bool:
    """Return whether this process still has a controlling terminal."""
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True
