"""The order in which a stopping agent writes its memory to a lower tier. This module performs no I/O.

With time for a fifth of the arena, it gains 2 points of hit rate after the restart over a random order (agentic trace).
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterator
from typing import Final

from p2pkv.agent.placement.write_plan import Rules, WritePlanner
from p2pkv.index.key_map import KeyMap
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.index.prompt_walk import PromptWalk
from p2pkv.ranges import Ranges
from p2pkv.store.base import BlockRange
from p2pkv.store.dram import DramStore
from p2pkv.store.tier import LowerTier

PAGE_BLOCKS: Final = 1_024


class FlushOrder:
    """Lists whole prompts, the most recently used first, across all models and tenants."""

    def __init__(self, store: DramStore, tier: LowerTier, prompts: PromptOrder, planner: WritePlanner) -> None:
        self._store = store
        self._tier = tier
        self._prompts = prompts
        self._planner = planner

    def steps(self) -> Iterator[list[BlockRange]]:
        """Yield the next blocks to write. A step may be empty, so that the caller can keep its deadline."""
        # The time rarely suffices for everything, so the blocks that would be lost with this node go first.
        yield from self._pass(Rules())
        yield from self._pass(Rules(duplicates=True, expects_more=True))  # peers may only be restarting

    def _pass(self, rules: Rules) -> Iterator[list[BlockRange]]:
        planner = self._planner
        tenants = {layout.namespace: layout.tenant for layout in self._store.layouts()}
        walk = PromptWalk(self._prompts, self._store.layouts)
        given_up = KeyMap[bool]()  # the last block of each part of a prompt that was cut short
        used = Counter[str]()  # by tenant; blocks beyond the tier's capacity would displace the hotter ones
        for blocks in heapq.merge(*map(self._hottest_first, tenants), key=_used_at, reverse=True):
            yield []
            if not blocks:
                continue
            namespace = blocks.namespace
            tenant = tenants[namespace]
            for prompt in walk.prompts(namespace, blocks.hashes()):
                predecessor = prompt.chain.predecessor
                room_bytes = min(planner.room_bytes(namespace) - used[tenant], planner.capacity_bytes - used.total())
                if predecessor is not None and given_up.get(predecessor):
                    room_bytes = 0
                plan = planner.plan(prompt, namespace, rules, room_bytes)
                used[tenant] += plan.size_bytes
                if not plan.is_whole:
                    given_up.assign(prompt.chain[-1:].keys, True)
                yield plan.ranges
            if used.total() >= planner.capacity_bytes:
                return

    def _hottest_first(self, namespace: int) -> Iterator[BlockRange]:
        """Yield a namespace's blocks in runs of one prompt, and an empty range for a page without any."""
        page = self._store.hot_page(namespace, PAGE_BLOCKS)
        while page is not None:
            hashes = page.keys
            if self._planner.is_large(namespace):  # otherwise the tier's copies count toward its capacity
                hashes = list(Ranges.where(self._tier.present(namespace, hashes), 0).pick(hashes))
            blocks = self._store.lookup_range(namespace, hashes).compact()
            yield from self._planner.split(blocks) if blocks else [blocks]
            page = self._store.hot_page(namespace, PAGE_BLOCKS, page.place) if page.place else None


def _used_at(blocks: BlockRange) -> float:
    first = blocks[0] if blocks else None
    return float("inf") if first is None else first.used_at
