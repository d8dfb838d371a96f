"""Finds the KV pools of which a hit needs only the last pages: sliding windows and recurrent state.

A layout's ``window_tokens`` tells the agent, which then keeps and moves those pages with their prompt. It affects only
placement, so a pool that is not recognized is still shared.
"""

from __future__ import annotations

import traceback
from typing import Any, Final

from sglang.srt.mem_cache.hicache_storage import PoolName
from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache

STATE_TOKENS: Final = 1
"""The ``window_tokens`` of recurrent state."""
WINDOW_SIDECARS: Final = (
    "draft_swa",
    "deepseek_v4_c4_state",
    "deepseek_v4_c4_indexer_state",
    "deepseek_v4_c128_state",
)
"""The HiCache pools that have a page for each page of the sliding window. SGLang says so only after registering one."""


def linker_windows(params: Any) -> dict[str, int]:
    """Return the window, in tokens, of each pool from which a linker's pools may take their indices."""
    windows: dict[str, int] = {PoolName.MAMBA: STATE_TOKENS}
    if not hasattr(params, "tree_slots"):  # before SGLang 1.0
        return windows | {PoolName.SWA: params.swa_retain_window or 0}
    return windows | {slot.host_pool or PoolName.SWA: slot.window for slot in params.tree_slots or () if slot.window}


def hicache_windows() -> dict[str, int]:
    """Return the window, in tokens, of each host pool that has one. Call this while SGLang creates the backend."""
    # SGLang passes a backend nothing that leads to its radix tree, but the tree is among the callers.
    callers = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(None))
    tree = next((caller for caller in callers if isinstance(caller, UnifiedRadixCache)), None)
    components = () if tree is None else tree.components.values()
    sliding = {each.pool_name: each.sliding_window_size for each in components if hasattr(each, "sliding_window_size")}
    sidecars = dict.fromkeys(WINDOW_SIDECARS, next(iter(sliding.values()), 0))
    return {PoolName.MAMBA: STATE_TOKENS} | sidecars | sliding
