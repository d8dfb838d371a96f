"""Counts the blocks that a node evicts although a peer would take them, because its moves are too slow."""

from __future__ import annotations

from p2pkv.agent.pool.moves import Mover
from p2pkv.store.dram import DramStore


class Losses:
    """Charges the evictions of needed blocks to the limit that delays the mover. Runs on the event loop thread.

    Attributes:
        wanted_share: the fraction of the next victims' blocks that were worth a peer's latest price. The others are
            lost at any speed.
    """

    def __init__(self, store: DramStore, mover: Mover) -> None:
        self.wanted_share = 0.0
        self._store = store
        self._mover = mover
        self._counted_bytes = 0

    def update(self) -> None:
        """Account for the evictions since the last call."""
        evicted_bytes = self._store.evicted_needed_bytes - self._counted_bytes
        self._counted_bytes += evicted_bytes
        lost_bytes = int(self.wanted_share * evicted_bytes)
        limit = self._mover.binding_limit()
        if limit is not None and lost_bytes > 0:
            self._mover.count_throttled(limit, lost_bytes)
