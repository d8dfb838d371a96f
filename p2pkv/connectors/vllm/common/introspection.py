"""Inspects the call stack to find vLLM objects, such as ``VllmConfig``, that vLLM does not pass to a connector."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable
from typing import Any, Final

from vllm.config import VllmConfig, get_current_vllm_config_or_none

FRAMES_MAX: Final = 24
"""Maximum number of stack frames to search. The vLLM engine's constructor is eight frames above the offloading tier's
constructor.
"""


def find_vllm_config() -> VllmConfig | None:
    """Return the current ``VllmConfig``, searching the call stack if necessary. Return None if it is not found."""
    return get_current_vllm_config_or_none() or find_in_callers("vllm_config", lambda it: isinstance(it, VllmConfig))


def find_executor() -> Any | None:
    """Search the call stack for the vLLM engine's model executor. Return None if it is not found."""
    engine = find_in_callers(
        "self", lambda it: callable(getattr(getattr(it, "model_executor", None), "collective_rpc", None))
    )
    return engine and engine.model_executor


def find_scheduler(kv_cache_manager: Any) -> Any | None:
    """Search the call stack for the vLLM scheduler that owns a ``KVCacheManager``. Return None if it is not found."""
    return find_in_callers("self", lambda it: getattr(it, "kv_cache_manager", None) is kv_cache_manager)


def is_called_by_engine() -> bool:
    """Return whether vLLM's engine core is on the call stack, at any depth. A failed search is then a fault."""
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(module.startswith("vllm.v1.engine.") for module in modules)


def find_in_callers(name: str, accept: Callable[[Any], bool]) -> Any | None:
    """Search the call stack, innermost frame first, for a local variable called ``name`` whose value satisfies the
    predicate ``accept``. Return the value, or None if there is no match.
    """
    frame = sys._getframe(2)
    for _ in range(FRAMES_MAX):
        value = frame.f_locals.get(name)
        if value is not None and accept(value):
            return value
        if frame.f_back is None:
            break
        frame = frame.f_back
    return None
