"""Evicts the arena's blocks that exceed a quota, and selects those that are close to eviction."""

from __future__ import annotations

from typing import Final

from p2pkv.store.base import BlockRange
from p2pkv.store.dram import DramStore
from p2pkv.store.quotas import Quotas

COLD_SHARE: Final = 0.25
"""Fraction of the arena whose KV blocks are written to a lower storage tier ahead of eviction. The fraction covers the
blocks that are next in the eviction order.
"""
CATCH_UP_BLOCKS: Final = 1_024
"""Number of adopted blocks that one step evicts for a lowered quota, or offers to the lower tiers."""


class ArenaPressure:
    """The rules that apply after each change of the arena. An adopted arena gets them in steps."""

    def __init__(self, store: DramStore, quotas: Quotas | None = None) -> None:
        self._store = store
        self._quotas = quotas
        self._cold_share = COLD_SHARE
        self._excess_max: int | None = None

    def enforce_quotas(self) -> None:
        """Evict the blocks of tenants that exceed their quotas."""
        if self._quotas:
            for namespace, keys in self._quotas.excess(self._store, self._excess_max).items():
                self._store.evict_for_quota(namespace, keys)

    def take_cold_blocks(self) -> list[BlockRange]:
        """Return the blocks that have reached the cold end of the eviction order since the last call, by namespace."""
        return self._store.core.cool_ranges(self._cold_share)

    def begin_catch_up(self) -> None:
        """Keep the rules from applying to a whole adopted arena at once, until :meth:`advance` returns False."""
        self._cold_share = 0.0
        self._excess_max = CATCH_UP_BLOCKS

    def advance(self) -> bool:
        """Extend the rules to more of the adopted blocks. Return False if they already cover all."""
        is_behind = self._cold_share < COLD_SHARE or (self._quotas and self._quotas.excess(self._store, 1))
        if not is_behind:
            self._excess_max = None
            return False
        step = CATCH_UP_BLOCKS / max(1, self._store.stats().blocks_live)
        self._cold_share = min(COLD_SHARE, self._cold_share + step)
        return True
