"""Ends a process on time, even if its main thread or any other is blocked on a file system."""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections.abc import Callable
from typing import Final, Self

log = logging.getLogger(__name__)

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
LOG_S: Final = 0.2
THREADS_S: Final = 2.0
"""Time in seconds that threads get to end after a shutdown. The interpreter would wait for them forever."""


def exit_after(seconds: float) -> None:
    """Exit with status 0 if the process still runs after ``seconds``."""
    text = "exiting before the shutdown has finished: a file system or the shared storage is slow or does not respond"
    # Two threads, because a blocked thread may hold the log's lock.
    for timer in threading.Timer(seconds - LOG_S, log.warning, [text]), threading.Timer(seconds, os._exit, [0]):
        timer.daemon = True
        timer.start()


class StopSignals:
    """A context in which a dedicated thread receives SIGTERM and SIGINT. Enter it before other threads start.

    A signal handler would not do, because the kernel prefers the main thread even while that waits for a file system.
    Until :meth:`on_stop` is called, there is nothing to shut down, and a signal ends the process at once.
    """

    def __init__(self) -> None:
        self._stop: Callable[[], None] = lambda: os._exit(0)
        self._thread = threading.Thread(target=self._wait, name="p2pkv-signals", daemon=True)
        self._closed = False
        self._may_end = threading.Event()

    def __enter__(self) -> Self:
        self._mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)  # new threads inherit this
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closed = True
        assert self._thread.ident is not None
        signal.pthread_kill(self._thread.ident, signal.SIGTERM)
        self._may_end.set()
        self._thread.join()
        signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)

    def on_stop(self, stop: Callable[[], None]) -> None:
        """Set the callback for the first signal. It runs in the dedicated thread."""
        self._stop = stop

    def _wait(self) -> None:
        signal.sigwait(STOP_SIGNALS)
        if not self._closed:
            self._stop()
        self._may_end.wait()  # the thread's ID must stay valid for pthread_kill
