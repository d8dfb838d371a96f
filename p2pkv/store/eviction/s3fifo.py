"""The S3-FIFO eviction policy (Yang et al., SOSP '23): a small queue for new blocks, a main queue for reused ones."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

from p2pkv.store.eviction.policy import Key, Policy

SMALL_SHARE: Final = 0.1
FREQUENCY_MAX: Final = 3


class S3Fifo(Policy):
    """The S3-FIFO eviction policy.

    It treats blocks independently, but inserts a prompt's blocks in reverse order so that the last ones are evicted
    first.
    """

    def __init__(self, capacity: int) -> None:
        self._small_max = max(1, int(SMALL_SHARE * capacity))
        self._ghosts_max = max(1, capacity)
        self._small: OrderedDict[Key, int] = OrderedDict()  # the number of uses since insertion
        self._main: OrderedDict[Key, int] = OrderedDict()
        self._ghosts: OrderedDict[Key, None] = OrderedDict()  # recently evicted from the small queue

    def use(self, chain: Sequence[Key], now: float) -> None:
        """Increment the access count of each cached block of a prompt, and insert the blocks that are not cached."""
        for key in reversed(chain):
            queue = self._small if key in self._small else self._main
            if key in queue:
                queue[key] = min(FREQUENCY_MAX, queue[key] + 1)
            elif key in self._ghosts:
                del self._ghosts[key]
                self._main[key] = 0
            else:
                self._small[key] = 0

    def extend(self, chain: Sequence[Key], first: int, now: float) -> None:
        """Insert a prompt's further blocks without counting a use of its earlier ones."""
        self.use(chain[first:], now)

    def evict(self, count: int, now: float) -> list[Key]:
        """Remove and return ``count`` blocks in S3-FIFO order."""
        return [self._evict_one() for _ in range(count)]

    def _evict_one(self) -> Key:
        while True:
            if len(self._small) >= self._small_max or not self._main:
                key, uses = self._small.popitem(last=False)
                if uses:
                    self._main[key] = 0
                    continue
                self._ghosts[key] = None
                if len(self._ghosts) > self._ghosts_max:
                    self._ghosts.popitem(last=False)
                return key
            key, uses = self._main.popitem(last=False)
            if not uses:
                return key
            self._main[key] = uses - 1
