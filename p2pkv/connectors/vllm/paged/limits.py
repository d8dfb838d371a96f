"""Reads a request's opt-outs from ``kv_transfer_params``, with the meaning that vLLM's own offloading gives them."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from vllm.logger import init_logger

logger = init_logger("vllm.p2pkv")

UNLIMITED: Final = sys.maxsize


class Limits(NamedTuple):
    """How much of one request p2pkv may load and share."""

    load_tokens: int = UNLIMITED
    """The number of tokens that may be loaded, after the prefix that the engine has."""
    share_tokens: int = UNLIMITED
    """The number of leading tokens whose blocks may be saved and offered to peers."""
    arena_only: bool = False
    """Whether only blocks in this node's arena may be loaded."""


_NO_LIMITS: Final = Limits()


def limits_of(request: Any) -> Limits:
    """Return a request's limits. As in vLLM, an invalid value is logged and ignored."""
    if not (params := request.kv_transfer_params):
        return _NO_LIMITS
    tiers = params.get("kv_load_tiers")
    if tiers is not None and not (isinstance(tiers, list) and all(isinstance(each, dict) for each in tiers)):
        logger.warning_once("p2pkv: a request's kv_load_tiers is ignored, because it is not a list of objects")
        tiers = None
    # The connector for disaggregation loads the KV of a request that is prefilled remotely.
    loads = tiers != [] and not params.get("do_remote_prefill")
    return Limits(
        _tokens(params, "max_load_tokens") if loads else 0,
        _tokens(params, "max_offload_tokens"),
        tiers is not None and all(str(each.get("locality")).upper() == "LOCAL" for each in tiers),
    )


def _tokens(params: Mapping[str, Any], name: str) -> int:
    if type(value := params.get(name)) is int and value >= 0:
        return value
    if value is not None:
        logger.warning_once("p2pkv: a request's %s is ignored, because it is not a non-negative integer", name)
    return UNLIMITED
