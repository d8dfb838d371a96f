"""Finds the pools of an SGLang engine that make up a checkpoint, and the one with its anchor. Performs no I/O.

Unlike vLLM's KV groups, one engine's pools differ in most fields of their layouts. A pool that is equal on all ranks is
stored once, so it has the anchors of several ranks' windows and states.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from p2pkv.index.chain import Chain
from p2pkv.index.hashing import pack_keys
from p2pkv.index.key_map import RecentKeys
from p2pkv.query.engine_prompts import is_sglang, sglang_fields
from p2pkv.store.eviction.checkpoints import CheckpointTable
from p2pkv.store.eviction.policy import Key
from p2pkv.types import Layout, namespace_of

ANSWERS_MAX: Final = 1_024
"""Number of answers in each of the two generations whose next store is recognized."""


class Answers:
    """Ties the windows and states at an answer's end to its prompt's checkpoint, so that they go if the next turn omits
    the answer. vLLM's connector reports them (:mod:`.tails`). For SGLang, the stores of attention blocks show them.
    """

    def __init__(self) -> None:
        self._anchor_by_end = RecentKeys[Key](ANSWERS_MAX)

    def on_store(self, table: CheckpointTable, blocks: Chain, groups: Sequence[Layout]) -> None:
        """Handle a store of the pool with the anchors, given its :func:`checkpoint_pools`."""
        previous = blocks.predecessor
        if previous is None:
            return
        checkpoint = table.get(previous)
        if checkpoint is None:  # the blocks may continue an answer
            _, anchor = self._anchor_by_end.runs(pack_keys([previous]))[0]
            checkpoint = None if anchor is None else table.get(anchor)
        if checkpoint is None or checkpoint.branches:  # the blocks after a hit are those of a prompt
            return
        self._anchor_by_end.assign(blocks[-1:].keys, checkpoint.key)
        for pool in groups[1:]:
            window_blocks = -(-pool.window_tokens // pool.block_tokens)
            table.attach_answer(checkpoint.key, Chain.of(namespace_of(pool), blocks.hashes[-window_blocks:]))


def checkpoint_pools(layout: Layout, layouts: Sequence[Layout]) -> list[Layout]:
    """Return a pool with anchors and its windowed pools, if the layout is one of them. Otherwise return it alone."""
    engine = _engine_of(layout)
    pools = [each for each in layouts if is_sglang(each) and _engine_of(each) == engine]
    windowed = [each for each in pools if each.window_tokens]
    # The connectors of p2pkv 1.4 publish no windows, and their layouts outlive them.
    windowed_groups = {each.group for each in windowed}
    full = [each for each in pools if each.group not in windowed_groups]
    anchor = _anchor_of(layout, full, windowed) if layout.window_tokens else layout
    if anchor is None:
        return [layout]
    anchored = [each for each in windowed if _anchor_of(each, full, windowed) == anchor]
    # Engines with different numbers of ranks may share the anchors. Only the newest one's checkpoints are followed.
    newest_worlds = {each.group: each.world for each in anchored}
    found = [anchor, *(each for each in anchored if each.world == newest_worlds[each.group])]
    return found if layout in found else [layout]


def is_checkpoint_pool(layout: Layout | None) -> bool:
    """Return whether a layout is that of SGLang's windows or states. Its lookups name whole prompts, but a block does
    not depend on the earlier ones, so storing it is no use of those.
    """
    return layout is not None and layout.window_tokens > 0 and is_sglang(layout)


def _engine_of(pool: Layout) -> tuple[object, ...]:
    """Return the values that are equal in all pools of an engine. The linker's ``order`` is a digest and a layer."""
    is_linked = pool.order.count("/") == 1 and not pool.order.startswith("layer-major")
    return pool.model, is_linked, *sglang_fields(pool)


def _anchor_of(windowed: Layout, full: Sequence[Layout], all_windowed: Sequence[Layout]) -> Layout | None:
    """Return the first full-attention pool of a windowed pool's rank. For DeepSeek-V4, that is a compressed pool.

    The layouts of stopped engines stay, so the newest of equally good ones is chosen. ``full`` has the oldest first.
    """
    same_pages = (each for each in reversed(full) if each.block_tokens == windowed.block_tokens)
    of_rank = [each for each in same_pages if _serves_rank_of(each, windowed)]
    most_divided = min(of_rank, key=lambda each: (each.group, -each.world), default=None)
    if most_divided is None:
        return None
    worlds = {each.world for each in all_windowed if each.group == windowed.group}

    def may_be_shared_by_ranks(pool: Layout) -> bool:
        # Its pages differ if a drafter has left them for a pool of its own.
        is_of_smaller_engine = pool.world in worlds
        has_same_pages = (pool.block_bytes, pool.order) == (most_divided.block_bytes, most_divided.order)
        return pool.group == most_divided.group and (has_same_pages or not is_of_smaller_engine)

    return next(filter(may_be_shared_by_ranks, of_rank))


def _serves_rank_of(full: Layout, windowed: Layout) -> bool:
    ranks, remainder = divmod(windowed.world, full.world)
    return not remainder and windowed.rank // ranks == full.rank
