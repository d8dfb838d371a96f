"""The reuse-aware eviction policy, which evicts the block with the fewest expected hits per second spent in the cache.

A block is useful only while its whole prefix is cached. The policy therefore evicts only leaves (blocks without a
cached successor), so cached prompts shrink from the end. To estimate hit rates, it groups blocks into classes and
records the age at which blocks of each class are reused, including blocks that were already evicted. While LRU would
have had more hits recently, it evicts in LRU order. The implementation is in ``p2pkv/store/core/leaf_policy.hpp`` and
``shadow.hpp``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from p2pkv._native import LeafPolicy, ShadowCaches
from p2pkv.store.eviction.policy import Key, Policy

KNOWN: Final = 16
"""Size of the eviction policy's key history, as a multiple of the cache's capacity in blocks.

The history includes evicted blocks. Each key takes 30 to 60 bytes.
"""
KNOWN_MIN: Final = 1 << 16
LONG_AGO_S: Final = 1e9


class ReuseAware(Policy):
    """The default eviction policy, ``reuse`` (also named ``ours``): evicts the leaf block least likely to be reused.

    Attributes:
        leaves: the native policy, which also values prompts for moves between nodes.
        shadows: the simulated caches that compare the learned order with LRU.
    """

    def __init__(self, capacity: int) -> None:
        known_max = max(KNOWN_MIN, KNOWN * capacity)
        self.leaves = LeafPolicy(known_max)
        self.shadows = ShadowCaches(capacity, known_max)
        self._peers_lead = 0.0

    def choose_order(self, peers_lead: float) -> None:
        """Choose between the learned order and LRU, given the sum of the learned order's lead on other nodes."""
        self._peers_lead = peers_lead
        self.leaves.follow_lru(self.shadows.lead + peers_lead < 0)

    def use(self, chain: Sequence[Key], now: float) -> None:
        """Record that a request used the KV blocks of a prompt, and update the eviction policy's reuse statistics."""
        self.leaves.use(chain, now)
        self.shadows.use(chain, now)
        self.choose_order(self._peers_lead)

    def extend(self, chain: Sequence[Key], first: int, now: float) -> None:
        """Append blocks to a prompt without counting a use of its earlier blocks."""
        added = len(chain) - first
        # Of two histories, a block keeps the more recent. Generation 0 gives appended blocks a class of their own.
        head, tail = (first, 1, first, 0, 0.0, LONG_AGO_S, False), (added, 1, added, 0, 0.0, 0.0, False)
        self.leaves.adopt(chain, [head, tail] if first else [tail], now)

    def evict(self, count: int, now: float) -> list[Key]:
        """Remove and return the ``count`` leaf blocks with the lowest expected hit rate."""
        victims = self.leaves.evict(count, now)
        self.shadows.shrink(self.leaves.cached, now)
        return victims
