"""Carries a block's reuse over to its next owner, whose lower tiers prefer reused blocks."""

from __future__ import annotations

import time
from collections.abc import Sequence

from p2pkv.agent.placement import TierPlacement
from p2pkv.agent.tiers.lower_tiers import LowerTiers
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import index_keys
from p2pkv.ranges import Ranges
from p2pkv.store.dram import DramStore


class ReuseMarks:
    """Reads and sets the marks for which a node writes a block to its lower tiers."""

    def __init__(self, store: DramStore, placement: TierPlacement, lower: LowerTiers) -> None:
        self._store = store
        self._history = placement.history
        self._lower = lower

    def unwritten(self, namespace: int, hashes: Sequence[bytes]) -> bytes:
        """Return a byte per block: 1 if it was reused and is not on this node's disk. A peer's pull counts as a use, so
        call this before the pull.
        """
        marked = self._history.reused(index_keys(namespace, hashes))
        written = self._lower.present_on_disk(namespace, hashes)
        read = self._store.core.reused(namespace, hashes, time.monotonic())
        return ((marked | Ranges.where(read)) - Ranges.where(written)).flags(len(hashes))

    def add(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Mark blocks that were reused on another node. They need not be stored yet."""
        self._history.mark(Chain.of(namespace, hashes))

    def on_arrived(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Offer the disk the marked blocks that this node has taken over."""
        self._lower.offer_early(namespace, hashes)
