"""A device or a service that fails several times in a row is left alone for a while.

One that only refuses writes, being full or read-only, is still read.
"""

from __future__ import annotations

import logging
import threading
import time
from typing import Final

log = logging.getLogger(__name__)

PAUSE_S: Final = 10.0
ERRORS_IN_A_ROW: Final = 3


class Backoff:
    """Thread-safe. ``what``: for the log."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._lock = threading.Lock()
        self._in_a_row = {False: 0, True: 0}  # by whether they were writes
        self._until = {False: 0.0, True: 0.0}
        self.errors = 0
        """Since the start."""

    def __bool__(self) -> bool:
        return time.monotonic() < self._until[False]

    @property
    def writes_paused(self) -> bool:
        """It is not to be written to."""
        return time.monotonic() < self._until[True]

    def good(self, *, write: bool = False) -> None:
        """It did what it was asked for."""
        self._in_a_row[write] = 0

    def failed(self, did: str, error: object, *, write: bool = False) -> None:
        """It did not."""
        with self._lock:
            self.errors += 1
            self._in_a_row[write] += 1
            if self._in_a_row[write] < ERRORS_IN_A_ROW or time.monotonic() < self._until[write]:
                return
            self._until[write] = time.monotonic() + PAUSE_S
        pause = "Nothing is written to it" if write else "It is not used"
        log.error("cannot %s %s: %s. %s for %.0f s.", did, self._what, error, pause, PAUSE_S)
