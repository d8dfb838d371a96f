"""Finds the pools of an SGLang engine that make up a checkpoint, and the one with its anchor. Performs no I/O.

Unlike vLLM's KV groups, one engine's pools differ in most fields of their layouts. A pool that is equal on all ranks is
stored once, so it has the anchors of several ranks' windows and states.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv.query.engine_prompts import is_sglang, sglang_fields
from p2pkv.types import Layout


def checkpoint_pools(layout: Layout, layouts: Sequence[Layout]) -> list[Layout]:
    """Return a pool with anchors and its windowed pools, if the layout is one of them. Otherwise return it alone."""
    engine = _engine_of(layout)
    pools = [each for each in layouts if is_sglang(each) and _engine_of(each) == engine]
    windowed = [each for each in pools if each.window_tokens]
    # The connectors of p2pkv 1.4 publish no windows, and their layouts outlive them.
    windowed_groups = {each.group for each in windowed}
    full = [each for each in pools if each.group not in windowed_groups]
    anchor = _anchor_of(layout, full) if layout.window_tokens else layout
    if anchor is None:
        return [layout]
    return [anchor, *(each for each in windowed if _anchor_of(each, full) == anchor)]


def is_checkpoint_pool(layout: Layout | None) -> bool:
    """Return whether a layout is that of SGLang's windows or states. Its lookups name whole prompts, but a block does
    not depend on the earlier ones, so storing it is no use of those.
    """
    return layout is not None and layout.window_tokens > 0 and is_sglang(layout)


def _engine_of(pool: Layout) -> tuple[object, ...]:
    """Return the values that are equal in all pools of an engine. The linker's ``order`` is a digest and a layer."""
    is_linked = pool.order.count("/") == 1 and not pool.order.startswith("layer-major")
    return pool.model, is_linked, *sglang_fields(pool)


def _anchor_of(windowed: Layout, full: Sequence[Layout]) -> Layout | None:
    """Return the first full-attention pool of a windowed pool's rank. For DeepSeek-V4, that is a compressed pool."""
    of_rank = [each for each in full if _serves_rank_of(each, windowed)]
    return min(of_rank, key=lambda each: (each.group, -each.world), default=None)


def _serves_rank_of(full: Layout, windowed: Layout) -> bool:
    ranks, remainder = divmod(windowed.world, full.world)
    return not remainder and windowed.rank // ranks == full.rank
