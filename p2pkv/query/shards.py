"""Assembles the KV cache of a sharded replica from the layouts that its nodes advertise. This module performs no I/O.

A *shard* is the part of every block that some of a replica's workers store: a host and pipeline stage with
``P2PKVConnector``, or one rank with SGLang and TensorRT-LLM. Its layouts have the shard's number in ``rank``, and the
number of shards in ``world``. All shards use the same block hashes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from p2pkv.query.kv_groups import PAGED_ENGINE, Groups, stored_layout
from p2pkv.types import Layout

SHARDS_MAX: Final = 256
"""Maximum number of shards per replica that are told apart. The limit bounds the cost of a query."""


def in_order(layouts: Iterable[Layout]) -> Groups:
    """Sort the layouts of one cache by shard and KV cache group."""
    return tuple(sorted(layouts, key=lambda layout: (layout.rank, layout.group)))


def join_shards(parts: Sequence[Groups]) -> list[Groups]:
    """Join the parts of caches that single nodes advertise into caches with all shards.

    The parts must be of one model, revision, tenant and engine. Parts that contradict each other, such as those of a
    tensor-parallel and a pipeline-parallel replica, end up in different caches.
    """
    caches: list[Groups] = []
    parts = sorted(parts, key=lambda part: (part[0].rank, -len(part)))
    for first in parts:
        if any(set(first).issubset(cache) for cache in caches):
            continue
        joined = set(first)
        # If two parts could supply a shard, the one with the same block format is of the same kind of replica.
        formats = {(layout.order, layout.block_bytes) for layout in first}
        for part in sorted(parts, key=lambda part: (part[0].order, part[0].block_bytes) not in formats):
            if _compatible(joined, part):
                joined.update(part)
        caches.append(_with_missing_shards(in_order(joined)))
    return caches


def _compatible(cache: Collection[Layout], part: Groups) -> bool:
    """Return whether two sets of layouts can belong to one replica."""

    def shape(layout: Layout) -> tuple[object, ...]:
        return layout.world, layout.engine_format, layout.kv_dtype, layout.block_tokens, layout.window_tokens

    layouts = {(each.rank, each.group): each for each in cache}
    shapes = {each.group: shape(each) for each in cache}
    return all(
        layouts.get((each.rank, each.group), each) == each and shapes.get(each.group) in (None, shape(each))
        for each in part
    )


def _with_missing_shards(cache: Groups) -> Groups:
    """Add layouts for the shards that no live node advertises, by copying those of another shard.

    If the shards have the same format, the copies find blocks that remain in shared storage. Otherwise they match no
    block, and the cache has no hits.
    """
    added: list[Layout] = []
    for world in {each.world for each in cache}:
        known = [each for each in cache if each.world == world]
        missing = set(range(min(world, SHARDS_MAX))).difference(each.rank for each in known)
        added += [each.replace(rank=rank) for each in known if each.rank == known[0].rank for rank in missing]
    return in_order([*cache, *added])


def shard_positions(groups: Sequence[Layout]) -> list[list[int]]:
    """Return, for each shard of a cache, the positions of its layouts in ``groups``.

    A layout with a smaller ``world`` belongs to several adjacent shards. SGLang uses one for a pool that is identical
    on all tensor-parallel ranks.
    """
    world = max(1, *(layout.world for layout in groups))
    shards: list[list[int]] = [[] for _ in range(min(world, SHARDS_MAX))]
    for position, layout in enumerate(groups):
        width = world // max(1, layout.world)
        for shard in shards[layout.rank * width : (layout.rank + 1) * width]:
            shard.append(position)
    return shards


def served_shards(
    groups: Sequence[Layout],
    shards: Sequence[Sequence[int]],
    opened: Iterable[Layout],
    has_blocks: Callable[[int], bool],
) -> list[int]:
    """Return the shards that engines load through one node.

    The scheduler of ``P2PKVConnector`` opens the layouts of all shards for its lookups. Its node is taken to serve the
    shards of which it has blocks, or else shard 0.

    Args:
        shards: the result of :func:`shard_positions`.
        opened: the node's layouts.
        has_blocks: returns whether the node has blocks of the layout at a position in ``groups``.
    """
    known = set(opened)
    served = [n for n, shard in enumerate(shards) if all(stored_layout(groups[at]) in known for at in shard)]
    if groups[0].engine == PAGED_ENGINE and len(served) == len(shards):
        return [n for n in served if any(map(has_blocks, shards[n]))] or [0]
    return served


def lookup_only(opened: Collection[Layout], peers: Iterable[Sequence[Layout]]) -> set[Layout]:
    """Return the layouts that a ``P2PKVConnector`` scheduler has opened on this node for shards on other nodes.

    The scheduler runs beside shard 0. A shard is taken to run elsewhere if a peer has its layout without all those of
    shard 0. Such a peer may have some of them, to load bytes that both shards hold.
    """
    first = {each for each in opened if each.engine == PAGED_ENGINE and each.world > 1 and not each.rank}
    apart: set[Layout] = set()
    for layouts in peers:
        lacking = {(each.model, each.engine_format) for each in first.difference(layouts)}
        apart.update(each for each in layouts if (each.model, each.engine_format) in lacking)
    return {each for each in opened if each.engine == PAGED_ENGINE and each.rank and each in apart}
