"""Finds the KV groups that make up a hybrid model's checkpoints, and the group with their anchors. Performs no I/O.

Unlike vLLM's KV groups, the pools of one SGLang engine differ in most fields of their layouts. A pool that is equal on
all ranks is stored once, so it has the anchors of several ranks' windows and states.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from p2pkv.query.engine_prompts import is_sglang, sglang_fields
from p2pkv.query.kv_groups import common_fields, is_one_engine, namespace_of
from p2pkv.types import Layout


def groups_of(layout: Layout, layouts: Sequence[Layout]) -> list[Layout]:
    """Return the KV groups of a layout's engine and shard: first those with full attention, each kind in order."""
    if is_sglang(layout):
        groups = checkpoint_pools(layout, layouts)
    else:
        common = common_fields(layout)
        groups = [each for each in layouts if each.rank == layout.rank and common_fields(each) == common]
    return sorted(
        groups if is_one_engine(groups) else [layout], key=lambda each: (bool(each.window_tokens), each.group)
    )


class HybridModels:
    """Finds the windowed groups that belong to a full-attention group."""

    def __init__(self, layouts: Callable[[], list[Layout]]) -> None:
        self._layouts = layouts
        self._known: list[Layout] = []
        self._groups: dict[int, list[Layout]] = {}

    def groups(self, namespace: int) -> list[Layout]:
        """Return the ``groups_of`` a hybrid model's first full-attention group, and nothing for any other group."""
        layouts = self._layouts()
        if layouts != self._known:
            self._known = layouts
            self._groups = {}
        if namespace not in self._groups:
            layout = next((each for each in layouts if namespace_of(each) == namespace), None)
            if layout is None:
                return []
            groups = groups_of(layout, layouts)
            is_hybrid = groups[-1].window_tokens and not groups[0].window_tokens
            self._groups[namespace] = groups if is_hybrid and groups[0] == layout else []
        return self._groups[namespace]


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
