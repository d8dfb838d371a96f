"""Inspects the call stack to find vLLM objects, such as ``VllmConfig``, that vLLM does not pass to an offloading
tier."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from vllm.config import VllmConfig, get_current_vllm_config_or_none
from vllm.v1.kv_cache_interface import KVCacheConfig

if TYPE_CHECKING:  # LMCache and AIBrix also run in vLLM versions that lack this module
    from vllm.v1.kv_offload.base import OffloadKey, ReqContext

FRAMES_MAX: Final = 24
"""Maximum number of stack frames to search. The vLLM engine's constructor is eight frames above the offloading tier's
constructor.
"""


def find_vllm_config() -> VllmConfig | None:
    """Return the current ``VllmConfig``, searching the call stack if necessary. Return None if it is not found."""
    return get_current_vllm_config_or_none() or _find_in_callers("vllm_config", lambda it: isinstance(it, VllmConfig))


def find_kv_cache_config() -> KVCacheConfig | None:
    """Search the call stack for the vLLM scheduler's ``KVCacheConfig``. Return None if it is not found."""
    return _find_in_callers("kv_cache_config", lambda it: isinstance(it, KVCacheConfig))


def find_executor() -> Any | None:
    """Search the call stack for the vLLM engine's model executor. Return None if it is not found."""
    engine = _find_in_callers(
        "self", lambda it: callable(getattr(getattr(it, "model_executor", None), "collective_rpc", None))
    )
    return engine and engine.model_executor


def find_scheduler(kv_cache_manager: Any) -> Any | None:
    """Search the call stack for the vLLM scheduler that owns a ``KVCacheManager``. Return None if it is not found."""
    return _find_in_callers("self", lambda it: getattr(it, "kv_cache_manager", None) is kv_cache_manager)


def find_offloading_scheduler() -> Any | None:
    """Search the call stack for vLLM's ``OffloadingConnectorScheduler``. Return None if it is not found."""
    return _find_in_callers(
        "self", lambda it: any(cls.__name__ == "OffloadingConnectorScheduler" for cls in type(it).__mro__)
    )


def sibling_connectors() -> list[str]:
    """Search the call stack for an enclosing ``MultiConnector``, and return the names of its child connectors.

    Returns an empty list if the connector is not part of a ``MultiConnector``.
    """

    def is_multi(config: Any) -> bool:
        transfer = getattr(config, "kv_transfer_config", None)
        return transfer is not None and transfer.kv_connector == "MultiConnector"

    if (config := _find_in_callers("vllm_config", is_multi)) is None:
        return []
    return [child.get("kv_connector") for child in config.kv_transfer_config.kv_connector_extra_config["connectors"]]


def accelerator_was_reset() -> bool:
    """Return whether the cache reset in progress also cleared vLLM's GPU prefix cache.

    vLLM does not clear the GPU prefix cache while requests are running.
    """
    return _find_in_callers("reset_successful", lambda it: isinstance(it, bool)) is True


def positions_in(context: ReqContext) -> Mapping[OffloadKey, int]:
    """Map each of a request's offload keys to the token position at which its block ends.

    This reads a private vLLM attribute. If the attribute is missing, the result is empty and each key is looked up
    separately, which is slower but correct.
    """
    positions: Mapping[OffloadKey, int] = getattr(context, "_offload_key_positions", {})
    return positions


def _find_in_callers(name: str, accept: Callable[[Any], bool]) -> Any | None:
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
