"""Counts the blocks that a node evicts although a peer would take them, because its moves are too slow."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from p2pkv.agent.pool.moves import Mover
from p2pkv.store.dram import BORROWED_KEPT_ONE_IN, DramStore


class Losses:
    """Charges evictions to the limit that delays the mover. Runs on the event loop thread.

    The result is an estimate, because the store counts its evictions without their sizes or owners.

    Attributes:
        wanted_share: the fraction of the next victims' blocks that were worth a peer's latest price. The others are
            lost at any speed.
    """

    def __init__(self, store: DramStore, mover: Mover) -> None:
        self.wanted_share = 0.0
        self._store = store
        self._mover = mover
        self._evictions = 0
        self._borrowed_bytes = 0

    def update(self, namespace: int) -> None:
        """Account for the evictions since the last call."""
        stats = self._store.stats()
        evicted_blocks = stats.evictions_total + self._store.quota_evictions - self._evictions
        self._evictions += evicted_blocks
        borrowed_bytes = self._store.core.borrowed_bytes()
        evicted_spare_bytes = max(0, self._borrowed_bytes - borrowed_bytes)
        self._borrowed_bytes = borrowed_bytes

        limit = self._mover.binding_limit()
        if limit is None or not evicted_blocks:
            return
        # Borrowed blocks go first, except for a few. The surplus may be another tenant's, which a quota cannot evict.
        has_spare_blocks = borrowed_bytes > 2 * stats.capacity_bytes // BORROWED_KEPT_ONE_IN
        if has_spare_blocks and self._has_borrowed(namespace):
            return
        evicted_bytes = evicted_blocks * stats.live_bytes // max(1, stats.blocks_live)
        lost_bytes = int(self.wanted_share * (evicted_bytes - evicted_spare_bytes))
        if lost_bytes > 0:
            self._mover.count_throttled(limit, lost_bytes)

    @contextlib.contextmanager
    def marking(self, namespace: int) -> Iterator[None]:
        """Let the caller mark blocks as borrowed, without hiding the evictions before or after that."""
        self.update(namespace)
        yield
        self._borrowed_bytes = self._store.core.borrowed_bytes()

    def _has_borrowed(self, namespace: int) -> bool:
        coldest = self._store.core.evictable(namespace, 1)
        return 0 in self._store.core.owned(namespace, coldest.hashes())
