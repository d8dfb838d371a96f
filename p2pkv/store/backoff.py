"""Tracks the errors of a storage tier, and pauses access to the tier after several consecutive errors.

Reads and writes are tracked separately, so a tier that is full or read-only can still serve reads.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

log = logging.getLogger(__name__)

PAUSE_S: Final = 10.0
ERRORS_IN_A_ROW: Final = 3
HUNG_S: Final = 60.0
"""Seconds after which a storage operation counts as hung. This exceeds the timeouts and retries of all storage client
libraries.

The limit is needed because operations on a hard-mounted NFS share never time out.
"""


class ErrorStreak(NamedTuple):
    """A series of consecutive errors.

    ``since`` is the Unix time of the first error. ``last_error`` names the latest operation and its cause.
    """

    since: float
    errors: int
    last_error: str


class TierHealth(NamedTuple):
    """The error state of one disk or of the shared storage.

    ``reads`` describes the current series of consecutive read errors, and is None unless the latest read failed.
    ``writes`` is the equivalent for writes. ``read_errors`` and ``write_errors`` are totals since startup.
    """

    name: str
    reads: ErrorStreak | None
    writes: ErrorStreak | None
    read_errors: int
    write_errors: int


class Backoff:
    """Tracks the errors of a disk or storage service, and pauses access to it after consecutive errors. The object
    evaluates to True while reads are paused. Thread-safe.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = threading.Lock()
        # All keyed by whether the operation was a write.
        self._failure: dict[bool, ErrorStreak | None] = {False: None, True: None}
        self._errors = {False: 0, True: 0}
        self._until = {False: 0.0, True: 0.0}
        self._watched: dict[object, tuple[float, str, bool]] = {}
        self.errors_by_operation = Counter[str]()

    def __bool__(self) -> bool:
        return time.monotonic() < self._until[False]

    @property
    def writes_paused(self) -> bool:
        """Whether writes are paused."""
        return time.monotonic() < self._until[True]

    @property
    def errors(self) -> int:
        """The number of failed operations since startup."""
        return sum(self._errors.values())

    @property
    def health(self) -> TierHealth:
        """A snapshot of the error state, for status reports."""
        return TierHealth(
            self._name, self._failure[False], self._failure[True], self._errors[False], self._errors[True]
        )

    @contextmanager
    def watch(self, operation: str, *, write: bool = False) -> Iterator[None]:
        """Track a blocking operation that has no deadline, so that :meth:`check_hangs` can detect a hang."""
        self._watched[token := object()] = time.monotonic(), operation, write
        try:
            yield
        finally:
            del self._watched[token]

    def check_hangs(self, writing_since: float = math.inf) -> None:
        """Record an error for the operations registered with :meth:`watch` that have been running for longer than
        ``HUNG_S`` seconds. Must be called periodically. ``writing_since`` is the start of the oldest native write.
        """
        hung_before = time.monotonic() - HUNG_S
        running = [*self._watched.values(), (writing_since, "write to", True)]
        for operation, write in {each[1:] for each in running if each[0] <= hung_before}:
            self.record_failure(operation, f"no response for {HUNG_S:.0f} s", write=write)

    def record_success(self, *, write: bool = False) -> None:
        """Record a successful operation."""
        if self._failure[write] is None:
            return
        with self._lock:
            failure, self._failure[write] = self._failure[write], None
        if failure is not None and failure.errors >= ERRORS_IN_A_ROW:
            log.info("%s %s work again", "writes to" if write else "reads from", self._name)

    def resume_reads(self) -> None:
        """End the pause of reads, because a test has shown that they work."""
        self._until[False] = 0.0
        self.record_success()

    def record_failure(self, operation: str, error: object, *, write: bool = False) -> None:
        """Record a failed storage operation, and pause access after several consecutive failures. Only the first error
        since startup and the first pause of an outage are logged.
        """
        message = f"cannot {operation} {self._name}: {error}"
        with self._lock:
            self._errors[write] += 1
            self.errors_by_operation[operation] += 1
            is_first = self._errors[write] == 1
            since, errors, _ = self._failure[write] or ErrorStreak(time.time(), 0, "")
            self._failure[write] = ErrorStreak(since, errors + 1, message)
            if errors + 1 >= ERRORS_IN_A_ROW and time.monotonic() >= self._until[write]:
                self._until[write] = time.monotonic() + PAUSE_S
        if is_first:
            log.info("the first %s error of %s: %s", "write" if write else "read", self._name, error)
        if errors + 1 == ERRORS_IN_A_ROW:
            pause = "Writes are paused" if write else "Reads and writes are paused"
            log.error("%s. %s for %.0f s at a time, until it works again.", message, pause, PAUSE_S)
