"""Builds the parts of a cache service that has only an arena."""

from __future__ import annotations

import time
from collections.abc import Callable

from p2pkv._native import PageTable
from p2pkv.agent.placement.bundle import TierPlacement
from p2pkv.agent.placement.prompt_heads import PromptHeads
from p2pkv.agent.tiers.announcer import Announcer
from p2pkv.agent.tiers.local_blocks import LocalBlocks
from p2pkv.agent.tiers.lower_tiers import LowerTiers
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.store.arena import Arena
from p2pkv.store.dram import DramStore
from p2pkv.store.quotas import Quotas


def tier_placement(
    store: DramStore, index: PrefixIndex | None = None, clock: Callable[[], float] = time.monotonic
) -> TierPlacement:
    if index is None:
        index = PrefixIndex(max_nodes=1)
    return TierPlacement(store, PromptOrder(), Quotas((), 0, key=""), index, PageTable(), clock)


def local_blocks(store: DramStore, arena: Arena, index: PrefixIndex) -> LocalBlocks:
    announcer = Announcer(store, arena.capacity_bytes, index, OwnershipLog(1, hold_ms=0), PageTable())
    return LocalBlocks(store, arena, LowerTiers(), announcer, tier_placement(store))


def prompt_heads(store: DramStore) -> PromptHeads:
    return PromptHeads(store, PromptOrder(), None, LowerTiers().keeps_beginning, time.monotonic)
