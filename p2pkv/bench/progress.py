"""Progress output for benchmarks. It goes to standard error, because standard output carries the report."""

from __future__ import annotations

import sys
import time
from typing import Final, TextIO

EVERY_S: Final = 5.0
"""Seconds between progress lines in a log. On a terminal, one line is rewritten ten times per second instead."""
EVERY_TERMINAL_S: Final = 0.1


class Progress:
    """Prints a benchmark's current step and its progress. Not thread-safe."""

    def __init__(self, out: TextIO | None = None) -> None:
        self._out = out or sys.stderr
        self._terminal = self._out.isatty()
        self._printed_at = time.monotonic()
        self._open_line = False

    def say(self, text: str) -> None:
        """Print a status line that later progress updates do not overwrite."""
        self._break_line()
        # One write keeps the lines of several processes apart.
        print(f"{text}\n", end="", file=self._out, flush=True)

    def step(self, what: str, done: int, total: int) -> None:
        """Show rate-limited progress as ``done`` of ``total``, and clear the terminal line when the step completes."""
        now = time.monotonic()
        if done >= total:
            self._break_line()
            return
        if now - self._printed_at < (EVERY_TERMINAL_S if self._terminal else EVERY_S):
            return
        self._printed_at = now
        text = f"{what}: {done} of {total}"
        if self._terminal:
            print(f"\r\033[K{text}", end="", file=self._out, flush=True)
            self._open_line = True
        else:
            print(text, file=self._out, flush=True)

    def _break_line(self) -> None:
        if self._open_line:
            print("\r\033[K", end="", file=self._out, flush=True)
            self._open_line = False
