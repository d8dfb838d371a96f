"""Admission control for KV block fetches. Limits the number of bytes in flight to this node, and queues the fetches
that exceed the limit.

Queued fetches are served round robin, one batch of blocks at a time, so that a long prefix does not delay shorter
prefixes that arrive later. Background fetches are admitted only while no foreground fetch is waiting, and may use only
a fraction of the limit.

This module performs no I/O and is not thread-safe. Callbacks are invoked synchronously, so a callback should only
schedule work to run later.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Final

BACKGROUND_SHARE: Final = 0.25
"""Fraction of the in-flight byte limit that background fetches may use."""


class Admission:
    """Limits the number of bytes that an agent fetches concurrently. Fetches over the limit wait in a foreground or a
    background queue.

    Args:
        limit_bytes: maximum number of bytes in flight. A larger batch is admitted only when nothing else is in flight.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self._used = 0
        self._background_used = 0
        self._waiting: OrderedDict[Hashable, Callable[[], None]] = OrderedDict()
        self._background_waiting: OrderedDict[Hashable, Callable[[], None]] = OrderedDict()

    @property
    def used_bytes(self) -> int:
        """The number of in-flight bytes that have been admitted and not yet released."""
        return self._used

    @property
    def waiting(self) -> int:
        """The number of fetches that are queued for admission."""
        return len(self._waiting) + len(self._background_waiting)

    def take(self, waiter: Hashable, size: int, on_capacity: Callable[[], None], *, background: bool = False) -> bool:
        """Try to admit a batch of KV blocks of ``size`` bytes under the in-flight byte limit. Return True if the batch
        is admitted, in which case the caller must later call :meth:`release`.

        Otherwise, return False and queue ``waiter``, a token that identifies the fetch. The callback ``on_capacity`` is
        invoked whenever the fetch should call this method again. The fetch stays queued until it is admitted or removed
        with :meth:`leave`.
        """
        queue = self._background_waiting if background else self._waiting
        first = next(iter(queue), waiter) == waiter
        if first and self._fits(size, background) and not (background and self._waiting):
            queue.pop(waiter, None)
            self._used += size
            self._background_used += size if background else 0
            self._wake_first()
            return True
        queue.setdefault(waiter, on_capacity)
        return False

    def release(self, size: int, *, background: bool = False) -> None:
        """Subtract a finished batch's size from the number of bytes in flight, and notify the first queued fetch."""
        self._used -= size
        self._background_used -= size if background else 0
        self._wake_first()

    def leave(self, waiter: Hashable) -> None:
        """Remove a waiting fetch from the admission queues. Do nothing if the fetch is not queued."""
        waited = self._waiting.pop(waiter, None) or self._background_waiting.pop(waiter, None)
        if waited is not None:
            self._wake_first()

    def _fits(self, size: int, background: bool) -> bool:
        if background and self._background_used and self._background_used + size > BACKGROUND_SHARE * self.limit_bytes:
            return False
        return self._used == 0 or self._used + size <= self.limit_bytes

    def _wake_first(self) -> None:
        """Notify the first queued fetch that it should retry admission. Foreground fetches take priority over
        background fetches.
        """
        queue = self._waiting or self._background_waiting
        if queue:
            next(iter(queue.values()))()
