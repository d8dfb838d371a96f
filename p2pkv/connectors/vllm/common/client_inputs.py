"""Keeps vLLM from trusting its clients more because it has one of p2pkv's connectors.

vLLM takes an engine with a connector for a decoder behind a trusted proxy. It then accepts multimodal embeddings
without ``--enable-mm-embeds``, and from 0.36 on, token IDs in place of a chat template without
``--enable-prompt-token-ids``. Another ``kv_role`` is no remedy: only for a consumer does vLLM keep freed pages from
being reused while a step still writes them, and loads depend on that.
"""

from __future__ import annotations

import functools
import importlib
import logging
from collections.abc import Iterator, Mapping
from typing import Any, Final

from vllm.config import VllmConfig
from vllm.engine.arg_utils import EngineArgs

from p2pkv.connectors.vllm.common.connector_names import CONNECTORS
from p2pkv.connectors.vllm.common.introspection import find_in_callers

logger = logging.getLogger("vllm.p2pkv")

_PATCHED: Final = "p2pkv_patched"


def install() -> None:
    """Have vLLM decide on embeddings as it would without p2pkv, in every ``VllmConfig`` of this process."""
    resolve = getattr(VllmConfig, "_resolve_mm_embedding_inputs", None)  # other connectors run in older versions
    if resolve is None or _is_installed():
        return

    @functools.wraps(resolve)
    def resolve_without_p2pkv(config: VllmConfig) -> None:
        transfer = config.kv_transfer_config
        if _only_p2pkv_consumes(config):
            config.kv_transfer_config = None
        try:
            resolve(config)
        finally:
            config.kv_transfer_config = transfer

    setattr(resolve_without_p2pkv, _PATCHED, True)
    VllmConfig._resolve_mm_embedding_inputs = resolve_without_p2pkv


def ignore_forwarded_tokens(config: VllmConfig) -> None:
    """Add p2pkv's connectors to those that vLLM's front end knows to be mere caches."""
    if not any(map(_is_p2pkv, _connectors(config))):
        return
    renderer: Any = importlib.import_module("vllm.renderers.online_renderer")
    if hasattr(renderer, "_OFFLOAD_ONLY_CONNECTORS"):  # earlier versions treat all engines alike
        renderer._OFFLOAD_ONLY_CONNECTORS |= frozenset(CONNECTORS)


def repair_without_plugin() -> None:
    """Correct the configuration that vLLM is building, if it has not loaded p2pkv's plugin.

    vLLM imports a connector while it builds the configuration, but may have enabled embeddings by then.
    """
    try:
        if _is_installed():
            return
        config = find_in_callers("self", lambda caller: isinstance(caller, VllmConfig))
        arguments = find_in_callers("self", lambda caller: isinstance(caller, EngineArgs))
        if config is None or arguments is None:
            return
        install()
        if _trusts_clients_for_p2pkv(config):
            config.model_config.multimodal_config.enable_mm_embeds = arguments.enable_mm_embeds
            config._resolve_mm_embedding_inputs()
        ignore_forwarded_tokens(config)
    except Exception as error:  # a changed vLLM may raise any type, and the engine must still start
        logger.warning("p2pkv: cannot keep vLLM from accepting clients' embeddings: %r", error)


def warn_if_clients_are_trusted(config: VllmConfig) -> None:
    """Log a warning if the engine accepts embeddings only because of p2pkv's connector."""
    if _trusts_clients_for_p2pkv(config):
        logger.warning(
            "p2pkv: vLLM accepts multimodal embeddings from all clients, because it has a KV connector. p2pkv's plugin "
            "prevents that. If VLLM_PLUGINS is set, add p2pkv to it; otherwise upgrade p2pkv."
        )


def _is_installed() -> bool:
    return hasattr(VllmConfig._resolve_mm_embedding_inputs, _PATCHED)


def _trusts_clients_for_p2pkv(config: VllmConfig) -> bool:
    multimodal = config.model_config.multimodal_config
    if not getattr(multimodal, "allow_missing_mm_embeddings", False):
        return False
    has_remote_encoder = config.ec_transfer_config is not None and config.ec_transfer_config.is_ec_consumer
    return _only_p2pkv_consumes(config) and not has_remote_encoder


def _only_p2pkv_consumes(config: VllmConfig) -> bool:
    """Return whether the engine uses p2pkv, and no other connector that may receive a prefiller's KV."""
    connectors = list(_connectors(config))
    others = [connector for connector in connectors if not _is_p2pkv(connector)]
    uses_p2pkv = len(others) < len(connectors)
    return uses_p2pkv and all(connector.get("kv_role") == "kv_producer" for connector in others)


def _connectors(config: VllmConfig) -> Iterator[Mapping[str, Any]]:
    """Yield the settings of each connector, with a ``MultiConnector``'s children in its place."""
    pending = [] if config.kv_transfer_config is None else [vars(config.kv_transfer_config)]
    while pending:
        connector = pending.pop()
        children = _options(connector).get("connectors")
        if children:
            pending += children
        else:
            yield connector


def _is_p2pkv(connector: Mapping[str, Any]) -> bool:
    tiers = _options(connector).get("secondary_tiers")
    has_tier = "P2PKVTier" in repr(tiers)  # the connector validates its options later, with a better message
    return has_tier or connector.get("kv_connector") in CONNECTORS


def _options(connector: Mapping[str, Any]) -> Mapping[str, Any]:
    return connector.get("kv_connector_extra_config") or {}
