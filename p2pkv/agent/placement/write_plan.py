"""Decides which blocks of a prompt are written to a lower tier, and in which order. This module performs no I/O.

Writing whole prompts gains 4 points of hit rate (agentic trace, a disk that can write 70 % of the new blocks).
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import Final, NamedTuple

from p2pkv.agent.placement.reuse_history import ReuseHistory
from p2pkv.agent.placement.write_shares import Share
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import index_keys
from p2pkv.index.key_map import RecentKeys
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.index.prompt_walk import Part, Prompt, PromptWalk
from p2pkv.index.siblings import siblings_of
from p2pkv.ranges import Ranges
from p2pkv.store.base import BlockRange, slot_bytes_for
from p2pkv.store.dram import DramStore
from p2pkv.store.quotas import Quotas
from p2pkv.store.tier import BATCH_BLOCKS_MAX, BATCH_BYTES_MAX, LowerTier
from p2pkv.types import DEFAULT_TENANT, Layout

STRIPE_SHARE: Final = 1 / 64
"""Fraction of the arena by which one rank or KV group may get ahead of the others, if that is less than a batch."""
LOOKBACK_BLOCKS: Final = 8
"""Number of blocks before new ones at which the planner checks whether their prompt's beginning needs attention."""
WHOLE_ENDS_MAX: Final = 1 << 13
BEHIND_HOLES_MAX: Final = 1 << 17
"""Numbers of keys in each generation of the tables that spare a prompt's later blocks another survey of it."""
LARGE_TIER_FACTOR: Final = 2
"""Multiple of the arena's size from which a tier can afford a copy of everything that is in memory."""


class Rules(NamedTuple):
    """How a plan treats a prompt's blocks.

    Attributes:
        duplicates: whether blocks are also written if they are borrowed, or on a peer's disk.
        as_home: whether the plan ends at a block that is only in a peer's memory, which leaves the prompt to that peer.
        expects_more: whether blocks that were never stored are assumed to follow, as they always are in other ranks.
    """

    duplicates: bool = False
    as_home: bool = False
    expects_more: bool = False


class Plan(NamedTuple):
    """The blocks to write in their order, and the tier's space for the prompt, including the copies that it has."""

    ranges: list[BlockRange]
    size_bytes: int
    is_whole: bool


class Slots(NamedTuple):
    """The part of a tier's capacity that can hold blocks, and the least space that one takes."""

    total_bytes: float = math.inf
    bytes_min: int = 0


class _Survey(NamedTuple):
    """A prompt's blocks in one namespace.

    Attributes:
        occupying: those that take space in the tier once the wanted ones are written.
        usable: the fraction of the prompt that precedes their first hole.
    """

    blocks: BlockRange
    wanted: Ranges
    occupying: Ranges
    slot_bytes: int
    usable: float
    hole: Part | None = None

    def beginning(self, share: float) -> Ranges:
        """Return the indices of a fraction of the blocks."""
        return Ranges.span(0, math.floor(share * len(self.blocks) + 1e-6))


class WritePlanner:
    """Plans the writes to one tier. Runs on the event loop thread.

    Args:
        capacity_bytes: the tier's capacity, or 0 for no limit.
        slots: how blocks fill that capacity, if not entirely.
        quotas: the tenants' limits in the tier.
        elsewhere: callback that flags, given index keys, the blocks that a peer has on its disk.
        superseded: callback that returns, given index keys, the indices of the checkpoints that need no write.
    """

    def __init__(
        self,
        store: DramStore,
        tier: LowerTier,
        history: ReuseHistory,
        prompts: PromptOrder,
        *,
        capacity_bytes: int,
        slots: Slots | None = None,
        quotas: Quotas | None,
        elsewhere: Callable[[bytes], bytes] | None,
        superseded: Callable[[bytes], Ranges] = lambda keys: Ranges(),
    ) -> None:
        self._store = store
        self._tier = tier
        self._history = history
        self._prompts = prompts
        self._slots = slots or Slots()
        self._quotas = quotas
        self._elsewhere = elsewhere
        self.superseded = superseded
        self._walk = PromptWalk(prompts, store.layouts)
        self._whole_ends = RecentKeys[bool](WHOLE_ENDS_MAX)  # the last blocks of plans without a hole
        self._hole_before = RecentKeys[Part](BEHIND_HOLES_MAX)
        self.capacity_bytes = capacity_bytes or math.inf
        self.memory_bytes = store.stats().capacity_bytes

    def tenant_capacity(self, namespace: int) -> float:
        """Return the number of bytes that a namespace's tenant may occupy in the tier."""
        layout = self._store.layout(namespace)
        quota = self._quotas.limit(layout.tenant) if self._quotas and layout is not None else None
        return self.capacity_bytes if quota is None else min(quota, self.capacity_bytes)

    def room_bytes(self, namespace: int) -> float:
        """Return the size of the slots that a namespace's tenant may fill."""
        return min(self.tenant_capacity(namespace), self._slots.total_bytes)

    def _slot_bytes(self, namespace: int) -> int:
        return max(self._slots.bytes_min, slot_bytes_for(self._store.block_bytes(namespace) or 1))

    def share(self, namespace: int) -> Share | None:
        """Return the share of a namespace's tenant, or None if it may fill the tier."""
        layout = self._store.layout(namespace)
        quota = self.tenant_capacity(namespace)
        if layout is None or quota >= self.capacity_bytes:
            return None
        return Share(layout.tenant or DEFAULT_TENANT, quota / self.capacity_bytes)

    def is_large(self, namespace: int) -> bool:
        """Return whether the tier can afford a copy of all that a namespace's tenant may have in memory."""
        return self.tenant_capacity(namespace) >= LARGE_TIER_FACTOR * self.memory_bytes

    def on_peer_disks(self, keys: bytes) -> Ranges:
        """Return the indices of the blocks that a peer has on its disk."""
        return Ranges.where(self._elsewhere(keys)) if self._elsewhere and keys else Ranges()

    def split(self, blocks: BlockRange) -> Iterator[BlockRange]:
        """Divide blocks wherever another prompt may begin."""
        return (blocks[run.start : run.stop] for run, _ in self._prompts.runs(blocks.index_keys()))

    def forget_plans(self) -> None:
        """Stop assuming that the blocks of earlier plans are on their way to the tier."""
        if self._whole_ends:
            self._whole_ends = RecentKeys(WHOLE_ENDS_MAX)

    def plans_for(self, blocks: BlockRange, rules: Rules, *, thorough: bool) -> list[Plan]:
        """Plan the prompts that lead to some blocks.

        A beginning whose fate is known is omitted. Otherwise each block of an answer would take time for its whole
        context. With ``thorough``, a block in the tier does not stand for those before it.
        """
        namespace = blocks.namespace
        hashes = blocks.hashes()
        self._walk.restart(len(blocks) + LOOKBACK_BLOCKS)
        prompts = list(self._walk.prompts(namespace, hashes))
        if len(prompts) == 1 and self._follows_hole(prompts[0], namespace, rules):
            return [Plan([], 0, is_whole=False)]
        room_bytes = self.room_bytes(namespace)
        may_be_too_long = any(self._size_bytes_max(prompt.chain) > room_bytes for prompt in prompts)
        if may_be_too_long or len(prompts) != 1 or not self._is_enough(prompts[0].chain, rules, thorough):
            self._walk.restart()
            prompts = list(self._walk.prompts(namespace, hashes))
        return [self.plan(prompt, namespace, rules, room_bytes) for prompt in prompts]

    def _size_bytes_max(self, end: Chain) -> int:
        """Return the space for a whole prompt in all ranks and KV groups, given its last blocks."""
        siblings = siblings_of(end.namespace, self._store.layouts())
        tokens = end.end * siblings.lane_of(end.namespace).block_tokens
        return sum(tokens // lane.block_tokens * sum(map(self._slot_bytes, lane.namespaces)) for lane in siblings.lanes)

    def _follows_hole(self, end: Prompt, namespace: int, rules: Rules) -> bool:
        """Return whether a hole that an earlier plan found before a prompt's end still exists, and remember that."""
        blocks = Chain.of(namespace, dict(end.parts()).get(namespace, []))
        if not blocks or not end.is_ordered:
            return False
        [(_, hole)] = self._hole_before.runs(blocks[:1].keys)
        if hole is None or self._survey(hole, namespace, rules, is_chain=True).hole is None:
            return False
        self._hole_before.assign(blocks.keys, hole)
        return True

    def _is_enough(self, end: Chain, rules: Rules, thorough: bool) -> bool:
        """Return whether the plan for a prompt's end can ignore the blocks before it."""
        if end.predecessor is None or 1 in self._whole_ends.has(end[:LOOKBACK_BLOCKS].keys):
            return True
        if thorough:
            return False
        first = end[:1]
        if 1 in self._tier.present(first.namespace, first.hashes) or self.on_peer_disks(first.keys):
            return True
        return rules.as_home and 0 in self._store.core.owned(first.namespace, first.hashes)

    def plan(self, prompt: Prompt, namespace: int, rules: Rules, room_bytes: float) -> Plan:
        """Plan a prompt up to its first hole in any rank or KV group, and as far as it fits into ``room_bytes``.

        Args:
            namespace: that of the blocks for whose sake the prompt is written.
        """
        if self._store.is_retired(namespace):
            return Plan([], 0, is_whole=True)
        # Blocks that were stored together without a lookup may be unrelated to each other.
        is_chain = prompt.is_ordered and (
            prompt.chain.predecessor is not None or self._prompts.was_looked_up(prompt.chain)
        )
        surveys = {part.namespace: self._survey(part, namespace, rules, is_chain) for part in prompt.parts()}
        shortest = min(surveys.values(), key=lambda survey: survey.usable)
        share = min(shortest.usable, _fitting_share(surveys.values(), room_bytes))
        for sibling, hashes in prompt.parts():
            if share == 1:
                self._whole_ends.assign(index_keys(sibling, hashes[-1:]), True)
            elif shortest.hole is not None and sibling == namespace:
                useless = hashes[math.ceil(shortest.usable * len(hashes)) :]
                self._hole_before.assign(index_keys(sibling, useless), shortest.hole)
        wanted: dict[int, bytes] = {}
        for sibling, survey in surveys.items():
            kept = survey.wanted & survey.beginning(share)
            if kept:
                wanted[sibling] = kept.flags(len(survey.blocks))
        return Plan(list(self._interleave(prompt, surveys, wanted)), _size_bytes(surveys.values(), share), share == 1)

    def _survey(self, part: Part, origin: int, rules: Rules, is_chain: bool) -> _Survey:
        chain = Chain.of(*part)
        blocks = self._store.lookup_range(*part)
        present = self._tier.present(*part)
        superseded = self.superseded(chain.keys)
        lacking = Ranges.where(present, 0) - superseded
        in_memory = Ranges.where(blocks.found)
        writable = in_memory
        if lacking and not rules.duplicates:
            lacking -= self.on_peer_disks(chain.keys)
            writable &= Ranges.where(self._store.core.owned(*part))
        wanted = lacking & writable
        occupying = wanted | (Ranges.where(present) - superseded)
        whole = _Survey(blocks, wanted, occupying, self._slot_bytes(part.namespace), 1.0)
        holes = lacking - (writable if rules.as_home else in_memory)
        if not holes or not is_chain or not _depends_on(self._store.layout(origin), self._store.layout(part.namespace)):
            return whole
        is_origin = part.namespace == origin
        if not (rules.as_home and is_origin):
            holes = holes.at(self._history.missing_in_cell(chain.pick(holes).keys))
        if rules.expects_more or not is_origin:
            holes &= self._history.evicted.among(chain.keys)
        if not holes:
            return whole
        hole = Part(part.namespace, [part.hashes[holes.start]])
        return whole._replace(usable=holes.start / len(chain), hole=hole)

    def _interleave(
        self, prompt: Prompt, surveys: dict[int, _Survey], wanted: dict[int, bytes]
    ) -> Iterator[BlockRange]:
        """Yield the flagged blocks of each namespace, so that the namespaces advance together."""
        if len(wanted) <= 1:
            yield from (surveys[namespace].blocks.select(flags) for namespace, flags in wanted.items())
            return
        stripe_bytes = min(BATCH_BYTES_MAX * len(surveys), STRIPE_SHARE * self.memory_bytes)
        done = Counter[int]()
        for stripe in prompt.stripes(BATCH_BLOCKS_MAX * len(surveys), stripe_bytes):
            for namespace, hashes in stripe:
                indices = slice(done[namespace], done[namespace] + len(hashes))
                done[namespace] = indices.stop
                flags = wanted.get(namespace, b"")[indices]
                if 1 in flags:
                    yield surveys[namespace].blocks[indices].select(flags)


def _size_bytes(surveys: Collection[_Survey], share: float) -> int:
    """Return the tier's space for a fraction of a prompt."""
    return sum(len(survey.occupying & survey.beginning(share)) * survey.slot_bytes for survey in surveys)


def _fitting_share(surveys: Collection[_Survey], room_bytes: float) -> float:
    """Return the largest fraction of a prompt that fits. Writing more would evict the blocks that it depends on."""
    if room_bytes <= 0:
        return 0.0
    if _size_bytes(surveys, 1) <= room_bytes:
        return 1.0
    steps = max(len(survey.blocks) for survey in surveys)
    return bisect_right(range(1, steps), room_bytes, key=lambda step: _size_bytes(surveys, step / steps)) / steps


def _depends_on(layout: Layout | None, sibling: Layout | None) -> bool:
    """Return whether a block of ``layout`` is useless without every earlier block of ``sibling``."""
    if layout is None or sibling is None:
        return False
    # SGLang's further pools may hold windows or states, which their layouts do not tell.
    is_sparse = sibling.window_tokens or (sibling.group and sibling.engine.startswith("sglang"))
    is_same_engine = layout.world == sibling.world and layout.kv_dtype == sibling.kv_dtype
    return is_same_engine and not is_sparse
