"""Finds the prompts that a tenant's quota will evict. A quota evicts in LRU order, without the eviction policy."""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import islice
from typing import Final

from p2pkv._native import BlockRange
from p2pkv.agent.placement.admission import PROMPT_SHARE_MAX, Admission
from p2pkv.index.chain import Chain
from p2pkv.index.key_map import KeyMap
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.index.prompt_walk import PromptWalk
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.advisor import EXPECTED_FRACTION
from p2pkv.store.eviction.pooled import PooledAdvisor, Victim
from p2pkv.types import Layout, namespace_of
from p2pkv.wire.pool import Usage

SPARE_BLOCKS_MAX: Final = 8_192
"""Limit on the spare part of a quota. Each move lists that many blocks, in about a millisecond."""


class QuotaRoom:
    """The room that tenants' quotas leave for the pool. Runs on the event loop thread."""

    def __init__(self, store: DramStore, admission: Admission, order: PromptOrder) -> None:
        self._store = store
        self._admission = admission
        self._order = order

    def capacity(self, namespace: int) -> float:
        """Return the number of a namespace's blocks that its quota allows, which is infinite without one."""
        layout = self._store.layout(namespace)
        return math.inf if layout is None else self._admission.quota_bytes(layout.tenant) / _slot_bytes(layout)

    def admits(self, layout: Layout, blocks: int, missing: int) -> bool:
        """Return whether this node may complete a prompt of ``blocks`` blocks, of which it lacks ``missing``."""
        most = PROMPT_SHARE_MAX * self._admission.quota_bytes(layout.tenant) / _slot_bytes(layout)
        return blocks <= most or self._admission.within_quota(layout, missing)

    def displaced(self, advisor: PooledAdvisor, namespace: int, more: int = 0) -> BlockRange:
        """Return the needed blocks that must go for the expected ones, the reserve and ``more``, coldest first."""
        blocks = self._store.core.evictable(namespace, self._shortage(advisor, namespace, more))
        return blocks.select(self._store.core.needed(namespace, blocks.hashes()))

    def price(self, advisor: PooledAdvisor, namespace: int, blocks: int, now: float) -> float:
        """Return the mean value of what the quota would evict for ``blocks`` more blocks."""
        lost = self.displaced(advisor, namespace, blocks)[-blocks:]
        return advisor.value(_usage(lost, blocks, now), blocks) * len(lost) / blocks if lost else 0.0

    def next_victims(
        self, advisor: PooledAdvisor, namespace: int, most: int, now: float, more: int = 0
    ) -> list[Victim]:
        """Return up to ``most`` prompts that the quota is about to shorten, or would for ``more`` further blocks."""
        blocks = self.displaced(advisor, namespace, min(more, SPARE_BLOCKS_MAX))
        prompts = list(islice(self._prompts_of(blocks), most)) if blocks else []
        if not prompts:
            return []
        # A prompt's blocks are adjacent in LRU order, except those that another prompt has used since.
        reach = 2 * max(len(prompt) for _, prompt in prompts)
        cold = KeyMap[bool]()
        cold.assign(self._store.core.evictable(namespace, self._shortage(advisor, namespace, reach)).index_keys(), True)
        victims = []
        for at, prompt in prompts:
            shared = cold.has(prompt.keys).rfind(0) + 1
            if 2 * shared <= len(prompt):
                usage = _usage(blocks[at : at + 1], len(prompt), now)
                victims.append(Victim(prompt.keys, usage, shared, advisor.value(usage, len(prompt)), False))
        return victims

    def _shortage(self, advisor: PooledAdvisor, namespace: int, more: int) -> int:
        if math.isinf(capacity := self.capacity(namespace)) or (layout := self._store.layout(namespace)) is None:
            return 0
        spare = min(SPARE_BLOCKS_MAX, min(advisor.expected, EXPECTED_FRACTION * capacity) + advisor.reserve * capacity)
        free_bytes = self._admission.free_quota(layout.tenant) + self._retired_bytes(layout.tenant)
        return max(0, int(more + spare - free_bytes / _slot_bytes(layout)))

    def _retired_bytes(self, tenant: str) -> int:
        return sum(
            self._store.count(namespace_of(layout)) * _slot_bytes(layout)
            for layout in self._store.layouts()
            if layout.tenant == tenant and self._store.is_retired(namespace_of(layout))
        )

    def _prompts_of(self, blocks: BlockRange) -> Iterator[tuple[int, Chain]]:
        """Yield each known prompt that ends among the blocks, after the index of its last block among them."""
        given = Chain(blocks.namespace, blocks.hashes(), blocks.index_keys())
        # The policy has a history for each sibling, so the forwarder asks for them one by one.
        for walked in PromptWalk(self._order, layouts=tuple).prompts(given.namespace, given.hashes):
            if walked.is_ordered:
                prompt = self._order.complete(walked.chain)
                if not prompt.first:
                    yield given.index(prompt.unpacked[-1]), prompt


def _slot_bytes(layout: Layout) -> int:
    return slot_bytes_for(layout.block_bytes)


def _usage(victims: BlockRange, blocks: int, now: float) -> list[Usage]:
    """Return a history of ``blocks`` blocks that has only the idle time of the first victim."""
    first = victims[0]
    assert first is not None
    return [(blocks, 1, 1, 0, 0.0, max(0.0, now - first.used_at), False)]
