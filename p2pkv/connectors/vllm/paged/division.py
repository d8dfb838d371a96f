"""Divides the bytes that several ranks or hosts hold among them, so that each is stored once. Performs no I/O.

* Equal ranks of one shard each save a part of every block.
* A shard that holds the same bytes as an earlier one in all KV cache groups stores nothing, and loads that shard's
  blocks. The engine then has the layouts of one with fewer hosts, and shares with it.
* Shards that are equal only in some groups each store a byte range of those groups' blocks, and load all ranges. Every
  shard so keeps attention blocks, without which its agent could not tell which checkpoints are worth keeping.
* Shards whose common bytes cannot be divided each keep their copy, and state the reason.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from p2pkv.connectors.pages.groups import PoolGroups
from p2pkv.connectors.vllm.paged.shards import Parallelism, Shard
from p2pkv.wire.pages import GROUPS_MAX, PagePart

if TYPE_CHECKING:
    import torch

ALIGNMENT_BYTES: Final = 256
"""Bytes are divided at multiples of this, which keeps the copies as aligned as CUDA's allocations are."""

_Slices = tuple[tuple[tuple[int, int], ...], ...]
"""The result of :meth:`Parallelism.slices_held` for one KV cache group."""


class BlockShape(NamedTuple):
    """The size and memory layout of one KV-cache group's blocks. All workers of a shard have identical values."""

    block_bytes: int
    order: str


class GroupParts(NamedTuple):
    """The byte ranges of a KV block that one worker holds, for one KV cache group.

    For each of ``parts``, ``head_slices`` has the argument of :meth:`Parallelism.slice_of`, and ``layers`` has the
    tensor, indexed by page.
    """

    shape: BlockShape
    parts: list[PagePart]
    head_slices: list[int | None]
    layers: list[torch.Tensor]


class ShardBlocks(NamedTuple):
    """The blocks that a shard stores and loads. All its workers have identical values.

    Attributes:
        stored: the shape of its own blocks, by KV cache group. Empty if an earlier shard stores the same bytes.
        loaded: the KV cache group and the storing shard's number, for each kind of block that it loads.
        copies_reason: why another shard stores some of the same bytes again, or "" if none does.
    """

    stored: dict[int, BlockShape]
    loaded: list[tuple[int, int]]
    copies_reason: str = ""


class WorkerBlocks(NamedTuple):
    """The byte ranges that one worker loads and saves, for each entry of ``shard.loaded``."""

    shard: ShardBlocks
    parts: list[list[PagePart]]
    saved: list[list[PagePart]]


def divide(
    groups: Mapping[int, GroupParts], rank: int, shard: Shard, shards: Sequence[Shard], parallelism: Parallelism
) -> WorkerBlocks:
    """Return what the worker ``rank`` of ``shard`` loads and saves. ``shards`` are those of the whole engine."""
    storing_by_group, copies_reason = _storing_shards(groups, shard, shards, parallelism)
    blocks = WorkerBlocks(ShardBlocks({}, [], copies_reason), [], [])
    for number, storing in storing_by_group.items():
        group = groups[number]
        for position, source in enumerate(storing):
            span = _share(group.shape.block_bytes, position, len(storing))
            blocks.shard.loaded.append((number, source))
            blocks.parts.append(_within(group.parts, span))
            if source != shard.number:
                blocks.saved.append([])
                continue
            suffix = f"/bytes:{span.start}-{span.stop}" if len(storing) > 1 else ""
            blocks.shard.stored[number] = BlockShape(len(span), group.shape.order + suffix)
            blocks.saved.append(_saved_parts(group, span, rank, shard, parallelism))
    return blocks


def pool_groups_of(shards: Sequence[ShardBlocks]) -> list[PoolGroups]:
    """Return the layouts that each shard uses. Only the shards that store blocks count in the layouts' ``rank``."""
    storing = [number for number, shard in enumerate(shards) if shard.stored]
    ranks = {number: rank for rank, number in enumerate(storing)}
    return [
        PoolGroups([(group, ranks[source]) for group, source in shard.loaded], ranks.get(number))
        for number, shard in enumerate(shards)
    ]


def _storing_shards(
    groups: Mapping[int, GroupParts], shard: Shard, shards: Sequence[Shard], parallelism: Parallelism
) -> tuple[dict[int, list[int]], str]:
    """Return the shards that together store a shard's blocks, by KV cache group, and why any bytes are stored twice."""

    def contents_of(other: Shard) -> tuple[_Slices, ...]:
        return tuple(parallelism.slices_held(other.ranks, group.head_slices) for group in groups.values())

    stage = shard.ranks[0] // parallelism.stage_ranks
    first_by_contents: dict[tuple[_Slices, ...], int] = {}
    for other in shards:
        if other.ranks[0] // parallelism.stage_ranks == stage:
            first_by_contents.setdefault(contents_of(other), other.number)
    own = contents_of(shard)
    undivided = {number: [first_by_contents[own]] for number in groups}
    storing = dict(undivided)
    reason = ""
    for at, (number, group) in enumerate(groups.items()):
        equal = [first for contents, first in first_by_contents.items() if contents[at] == own[at]]
        # A direct read finds a peer's ranges by their position, so all shards must have equally many in each group.
        is_uniform = len(set(Counter(contents[at] for contents in first_by_contents).values())) == 1
        is_divisible = sum(part.length for part in group.parts) >= ALIGNMENT_BYTES * len(equal)
        if is_uniform and is_divisible:
            storing[number] = equal
        has_undivided_copies = bool(group.parts) and storing[number] != equal
        if any(_overlap_partly(contents[at], own[at]) for contents in first_by_contents):
            reason = f"its hosts have only some layers or heads of KV cache group {number} in common"
        elif has_undivided_copies and not is_uniform:
            reason = f"the heads of KV cache group {number} are on unequal numbers of hosts"
        elif has_undivided_copies:
            reason = f"the blocks of KV cache group {number} are too small to divide among its hosts"
    if sum(map(len, storing.values())) > GROUPS_MAX and storing != undivided:
        return undivided, f"dividing its blocks among its hosts would take more than {GROUPS_MAX} byte ranges"
    return storing, reason


def _overlap_partly(first: _Slices, second: _Slices) -> bool:
    """Return whether two shards' blocks of a KV cache group differ, but have a slice of some layer in common."""
    return first != second and any(set(one) & set(other) for one, other in zip(first, second, strict=True))


def _saved_parts(group: GroupParts, span: range, rank: int, shard: Shard, parallelism: Parallelism) -> list[PagePart]:
    """Return the worker's share of the bytes in a range of the block. It is contiguous, so that copies stay large."""
    by_holders: defaultdict[tuple[int, ...], list[PagePart]] = defaultdict(list)
    for part, head_slices in zip(group.parts, group.head_slices, strict=True):
        own = parallelism.slice_of(rank, head_slices)
        holders = tuple(each for each in shard.ranks if parallelism.slice_of(each, head_slices) == own)
        by_holders[holders] += _within([part], span)
    saved = []
    for holders, parts in by_holders.items():
        share = _share(sum(part.length for part in parts), holders.index(rank), len(holders))
        passed_bytes = 0
        for part in parts:
            start = max(0, share.start - passed_bytes)
            stop = min(part.length, share.stop - passed_bytes)
            if start < stop:
                saved.append(PagePart(part.offset + start, stop - start, part.address + start, part.stride))
            passed_bytes += part.length
    return saved


def _share(size_bytes: int, position: int, count: int) -> range:
    """Return one of ``count`` consecutive byte ranges of about equal length."""
    start, stop = (size_bytes * at // count // ALIGNMENT_BYTES * ALIGNMENT_BYTES for at in (position, position + 1))
    return range(start, size_bytes if position == count - 1 else stop)


def _within(parts: Sequence[PagePart], span: range) -> list[PagePart]:
    """Cut parts to a byte range of their block. The resulting offsets count from the start of that range."""
    found = []
    for part in parts:
        start = max(part.offset, span.start)
        stop = min(part.offset + part.length, span.stop)
        if start < stop:
            found.append(PagePart(start - span.start, stop - start, part.address + start - part.offset, part.stride))
    return found
