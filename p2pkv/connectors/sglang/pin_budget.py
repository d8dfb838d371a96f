"""Limits the bytes that one rank pins for requests that wait in SGLang's queue."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy

from p2pkv.connectors.sglang.fetches import Query
from p2pkv.connectors.sglang.pools import RankPools
from p2pkv.connectors.sglang.ranks import AttentionGroup

ARENA_SHARE: Final = 16
"""A rank may pin this fraction of the arena, so the eight ranks of a node leave half of it to stores."""
REQUESTS_MAX: Final = 256


class PinBudget:
    """The budget is equal on all ranks. One request always fits, whatever its size."""

    def __init__(self, cell: RankPools, ranks: AttentionGroup) -> None:
        self._client = cell.store.client
        (negated_sizes,) = ranks.minimum([-layout.block_bytes for layout in cell.layouts.values()])
        self._page_bytes = {name: -size for name, size in zip(cell.layouts, negated_sizes, strict=True)}
        self._limit = 0
        self._costs: dict[str, int] = {}
        (arena_vote,) = ranks.minimum([self.arena_mib()])
        self.set_arena(arena_vote[0])

    def arena_mib(self) -> int:
        """Return the size of this rank's arena, or 0 if it has no agent."""
        connection = self._client.live
        return 0 if connection is None else connection.ready.arena_bytes >> 20

    def set_arena(self, smallest_mib: int) -> None:
        """Derive the limit from the smallest arena of any rank."""
        self._limit = (smallest_mib << 20) // ARENA_SHARE

    def cost_of(self, query: Query) -> int:
        """Return the bytes that a full hit would pin."""
        cost = 0
        for pool in query.pools:
            is_trailing = pool.hit_policy == PoolHitPolicy.TRAILING_PAGES
            pages = len(pool.keys) if is_trailing else len(query.keys)
            cost += pages * self._page_bytes[pool.name]
        return cost

    def fits(self, cost: int, without: Collection[str] = ()) -> bool:
        """Return whether another request fits, if the requests in ``without`` were refunded."""
        others = len(self._costs) - len(without)
        spent = sum(self._costs.values()) - sum(self._costs[rid] for rid in without)
        return others == 0 or (others < REQUESTS_MAX and spent + cost <= self._limit)

    def spend(self, rid: str, cost: int) -> None:
        """Record a request's cost, in place of an earlier one."""
        self._costs[rid] = cost

    def refund(self, rid: str) -> None:
        """Remove a request's cost, if it has one."""
        self._costs.pop(rid, None)
