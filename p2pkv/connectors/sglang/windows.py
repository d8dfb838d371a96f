"""Finds the KV pools of which a hit needs only the last pages: sliding windows and recurrent state.

A layout's ``window_tokens`` tells the agent, which then keeps and moves those pages with their prompt, and evicts the
pool's other pages first. A pool that is not recognized is still shared.
"""

from __future__ import annotations

import inspect
import traceback
from typing import Any, Final

from sglang.srt.mem_cache.hicache_storage import PoolName, SidecarPoolSpec
from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache

STATE_TOKENS: Final = 1
"""The ``window_tokens`` of recurrent state."""
WINDOW_SIDECARS: Final = ("deepseek_v4_c4_state", "deepseek_v4_c4_indexer_state", "deepseek_v4_c128_state")
"""The HiCache pools that have a page for each page of the sliding window. SGLang says so only after registering one."""


def linker_windows(params: Any) -> dict[str, int]:
    """Return the window, in tokens, of each pool from which a linker's pools may take their indices."""
    windows: dict[str, int] = {PoolName.MAMBA: STATE_TOKENS}
    if not hasattr(params, "tree_slots"):  # before SGLang 1.0
        return windows | {PoolName.SWA: params.swa_retain_window or 0}
    return windows | {slot.host_pool or PoolName.SWA: slot.window for slot in params.tree_slots or () if slot.window}


def hicache_windows() -> dict[str, int]:
    """Return the window, in tokens, of each host pool that has one. Call this while SGLang registers a pool."""
    # SGLang passes a backend nothing that leads to its radix tree, but the tree is among the callers.
    callers = (frame.f_locals for frame, _ in traceback.walk_stack(inspect.currentframe()))
    variables = next((each for each in callers if isinstance(each.get("self"), UnifiedRadixCache)), None)
    if variables is None:
        return {PoolName.MAMBA: STATE_TOKENS}
    tree = variables["self"]
    components = tree.components.values()
    sliding = {each.pool_name: each.sliding_window_size for each in components if hasattr(each, "sliding_window_size")}
    sidecars = dict.fromkeys(WINDOW_SIDECARS, next(iter(sliding.values()), 0))
    # A drafter's "draft_swa" pool may use the slots of full attention, and a hit then needs all of its pages.
    being_added = [each for each in variables.values() if isinstance(each, SidecarPoolSpec)]
    for spec in (*tree.sidecar_pool_specs, *being_added):
        sidecars[spec.pool_name] = sliding.get(spec.indices_from_pool, 0)
    return {PoolName.MAMBA: STATE_TOKENS} | sidecars | sliding
