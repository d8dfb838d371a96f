"""The least-recently-used (LRU) eviction policy."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence

from p2pkv.store.eviction.policy import Key, Policy


class Lru(Policy):
    """Evicts the least recently used block.

    A prompt's blocks are marked as used in reverse order, so that later blocks are evicted before their prefix.
    """

    def __init__(self, capacity: int) -> None:
        self._order: OrderedDict[Key, None] = OrderedDict()

    def use(self, chain: Sequence[Key], now: float) -> None:
        """Mark a prompt's blocks as most recently used, in reverse order so that the first block is evicted last."""
        order = self._order
        for key in reversed(chain):
            order[key] = None
            order.move_to_end(key)

    def evict(self, count: int, now: float) -> list[Key]:
        """Remove and return the ``count`` least recently used blocks."""
        return [self._order.popitem(last=False)[0] for _ in range(count)]
