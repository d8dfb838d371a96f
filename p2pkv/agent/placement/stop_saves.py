"""Decides which pages of a stopping engine are saved. This module performs no I/O.

The engine reports all its pages as expiring, the most recently used first. Their last copies are saved, except those
that would evict more recently used blocks (:mod:`.stop_order`).
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv.agent.placement.eviction import Eviction
from p2pkv.agent.placement.facts import PagePool
from p2pkv.agent.placement.late_pages import LatePages
from p2pkv.agent.placement.late_saves import HeldByOthers, LateSaveRules
from p2pkv.agent.placement.stop_order import PROTECTION_S, PageAges, StopOrder
from p2pkv.index.chain import Chain


class StopSaves:
    """Selects, ranks and protects the saves of stopping engines. The caller queues the blocks that it returns."""

    def __init__(self, pages: LatePages, rules: LateSaveRules, order: StopOrder, eviction: Eviction) -> None:
        self._pages = pages
        self._rules = rules
        self._order = order
        self._eviction = eviction
        self._ages: dict[int, PageAges] = {}  # by pool number

    def on_report(self, pool: PagePool, pages: Sequence[int], in_use: int, held_by_others: HeldByOthers) -> list[Chain]:
        """Return the blocks to save from an engine's next pages. Running requests hold the first ``in_use`` pages."""
        discarded = self._pages.discarded_pages(pool.number)
        used_again = self._needed(pool, [page for page in pages if page in discarded], held_by_others)
        kept = [page for page in pages if page not in discarded]
        kept_in_use = in_use - len(discarded & set(pages[:in_use]))
        ranked = []
        for used_at, run in self._ages_of(pool).split(kept, kept_in_use):
            for blocks in self._pages.contents(pool, run):
                ranked.append(self._rank(blocks, used_at, held_by_others))
        self._protect(ranked)
        return used_again + ranked

    def on_used(self, pool: PagePool, blocks: Chain, held_by_others: HeldByOthers) -> list[Chain]:
        """Return which blocks to save of those that a request uses during the stop. They rank above all free pages."""
        ranked = []
        for held in self._pages.contents(pool, self._pages.expire(pool.number, blocks)):
            needed = self._rank(held, self._ages_of(pool).stopped_at, held_by_others)
            self._protect([needed])
            ranked.append(needed)
        return ranked

    def forget(self, pool: PagePool) -> None:
        """Forget a disconnected engine."""
        self._ages.pop(pool.number, None)

    def _needed(self, pool: PagePool, pages: Sequence[int], held_by_others: HeldByOthers) -> list[Chain]:
        return [
            self._rules.on_expiring(blocks, self._eviction.pooled(blocks.namespace), held_by_others)
            for blocks in self._pages.contents(pool, pages)
        ]

    def _rank(self, blocks: Chain, used_at: float, held_by_others: HeldByOthers) -> Chain:
        """Rank those of the blocks that the arena must have, and return them."""
        needed = self._rules.on_expiring(blocks, self._eviction.pooled(blocks.namespace), held_by_others)
        self._order.add(needed, used_at)
        return needed

    def _ages_of(self, pool: PagePool) -> PageAges:
        if pool.number not in self._ages:
            kept_pages = pool.blocks - len(self._pages.discarded_pages(pool.number))
            self._ages[pool.number] = self._order.ages_of(pool.holding, max(0, kept_pages))
        return self._ages[pool.number]

    def _protect(self, ranked: Sequence[Chain]) -> None:
        self._order.make_room()
        for blocks in ranked:
            self._eviction.protect_saves(self._order.wanted(blocks), PROTECTION_S)
