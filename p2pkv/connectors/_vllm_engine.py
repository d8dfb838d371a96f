"""The engine around a tier. vLLM passes a tier neither its configuration nor its workers, but its callers have them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from vllm.config import VllmConfig, get_current_vllm_config_or_none
from vllm.v1.kv_cache_interface import KVCacheConfig

if TYPE_CHECKING:  # cache libraries also run in vLLMs that are too old to have it
    from vllm.v1.kv_offload.base import OffloadKey, ReqContext

FRAMES_MAX: Final = 24
"""How far up an argument is searched: the engine's constructor is eight calls above a tier's."""


def find_vllm_config() -> VllmConfig | None:
    """The engine's configuration, for a tier that is being constructed; None when it cannot be found."""
    return get_current_vllm_config_or_none() or _callers("vllm_config", lambda it: isinstance(it, VllmConfig))


def find_kv_cache_config() -> KVCacheConfig | None:
    """The engine's KV-cache groups as its scheduler has them, for a tier that is being constructed."""
    return _callers("kv_cache_config", lambda it: isinstance(it, KVCacheConfig))


def find_executor() -> Any | None:
    """What the engine calls its workers through, for a tier that is being constructed."""
    engine = _callers("self", lambda it: callable(getattr(getattr(it, "model_executor", None), "collective_rpc", None)))
    return engine and engine.model_executor


def sibling_connectors() -> list[str]:
    """Return the names of all children of the ``MultiConnector`` that is constructing the caller, if there is one."""

    def is_multi(config: Any) -> bool:
        transfer = getattr(config, "kv_transfer_config", None)
        return transfer is not None and transfer.kv_connector == "MultiConnector"

    if (config := _callers("vllm_config", is_multi)) is None:
        return []
    return [child.get("kv_connector") for child in config.kv_transfer_config.kv_connector_extra_config["connectors"]]


def accelerator_was_reset() -> bool:
    """Whether the reset that a tier is being told of emptied the accelerator's cache too: not while requests run."""
    return _callers("reset_successful", lambda it: isinstance(it, bool)) is True


def positions_in(context: ReqContext) -> Mapping[OffloadKey, int]:
    """The end token of each key of a request. Private in vLLM; without it every key is asked for by itself, which is
    slower and as right."""
    positions: Mapping[OffloadKey, int] = getattr(context, "_offload_key_positions", {})
    return positions


def _callers(name: str, accept: Callable[[Any], bool]) -> Any | None:
    """The nearest caller's local variable of this name that is accepted."""
    frame = sys._getframe(2)
    for _ in range(FRAMES_MAX):
        value = frame.f_locals.get(name)
        if value is not None and accept(value):
            return value
        if frame.f_back is None:
            break
        frame = frame.f_back
    return None
