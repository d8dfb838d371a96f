"""The reuse-aware eviction policy, which evicts the block with the fewest expected hits per second spent in the cache.

A block is useful only while its whole prefix is cached. The policy therefore evicts only leaves (blocks without a
cached successor), so cached prompts shrink from the end. To estimate hit rates, it groups blocks into classes and
records the age at which blocks of each class are reused, including blocks that were already evicted. The implementation
is in ``p2pkv/store/core/leaf_policy.hpp``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from p2pkv._native import LeafPolicy
from p2pkv.store.eviction.policy import Key, Policy

KNOWN: Final = 16
"""Size of the eviction policy's key history, as a multiple of the cache's capacity in blocks.

The history includes evicted blocks. Each key takes 30 to 60 bytes.
"""
KNOWN_MIN: Final = 1 << 16


class ReuseAware(Policy):
    """The default eviction policy, ``reuse`` (also named ``ours``): evicts the leaf block least likely to be reused."""

    def __init__(self, capacity: int) -> None:
        self._policy = LeafPolicy(max(KNOWN_MIN, KNOWN * capacity))

    def use(self, chain: Sequence[Key], now: float) -> None:
        """Record that a request used the KV blocks of a prompt, and update the eviction policy's reuse statistics."""
        self._policy.use(chain, now)

    def evict(self, count: int, now: float) -> list[Key]:
        """Remove and return the ``count`` leaf blocks with the lowest expected hit rate."""
        return self._policy.evict(count, now)
