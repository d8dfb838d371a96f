"""Identifies the model of the engine that runs a cache library, such as LMCache or AIBrix."""

from __future__ import annotations

import os
import sys
from concurrent.futures import Future
from typing import Any

from p2pkv.connectors.identity.files.folder import UnknownFiles
from p2pkv.connectors.identity.format_items import format_items
from p2pkv.connectors.identity.model_identity import ModelIdentity, build_identity, private_identity
from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.link.options import StoreOptions
from p2pkv.errors import ConfigError


def identity_from_engine(options: StoreOptions, library: str, model: str = "") -> ModelIdentity:
    """Identify the model for a cache library such as LMCache or AIBrix.

    If the library runs inside a vLLM worker, the fields describe that worker. Otherwise they come from the connector
    options. A model that cannot be identified gets fields that no other engine has.

    Raises:
        ConfigError: the engine uses a feature that the library does not account for, such as LoRA adapters.
    """
    if "vllm.config" in sys.modules:
        from p2pkv.connectors.vllm.common.engine_identity import Identification
        from p2pkv.connectors.vllm.common.introspection import find_vllm_config
        from p2pkv.connectors.vllm.common.loaded_files import source_of
        from p2pkv.connectors.vllm.common.prefix_reuse import require_prefix_reuse

        if (config := find_vllm_config()) is not None:
            require_prefix_reuse(config)
            _check_keys(config, library)
            record_items = _token_record_items(config, library)
            name = source_of(config.model_config, None).model_name
            version = ".".join(sys.modules["vllm"].__version__.split(".")[:2])
            return build_identity(
                options,
                library,
                name,
                lambda: Identification(config, None, options.revision).result,
                lambda items: format_items(f"in-vllm-{version}", {**items, **record_items}),
            )
    if not options.revision or not (options.model or model):
        failure = UnknownFiles(
            "weights_unknown",
            f"{library} does not report which weights the KV cache belongs to. "
            'Set the p2pkv options "model" and "revision". Use equal values only for replicas with equal KV.',
        )
        return private_identity(options, library, model or "unknown", failure)
    if "sglang.srt.managers.scheduler" in sys.modules:
        return _identity_in_sglang(options, library, model, options.revision)
    return ModelIdentity({"model": options.model or model, "revision": options.revision, "tenant": options.tenant})


def _identity_in_sglang(options: StoreOptions, library: str, model: str, revision: str) -> ModelIdentity:
    """Identify the model for a library inside an SGLang scheduler. The operator's ``revision`` stands for all files."""

    def read() -> Future[Any]:
        # The library may support an SGLang in which this import fails.
        from p2pkv.connectors.sglang.arguments import (
            current_arguments,
            engine_items,
            require_no_hooks,
            slot_record_flags,
        )

        arguments = current_arguments()
        record_flags = slot_record_flags(arguments)
        if record_flags:
            raise _records_error(library, record_flags[0])
        require_no_hooks(arguments)
        identity: Future[Any] = Future()
        identity.set_result((revision, engine_items()))
        return identity

    return build_identity(options, library, model, read, lambda items: format_items("in-sglang", items))


def _token_record_items(config: Any, library: str) -> dict[str, str]:
    """Return the items for vLLM's routed experts. Raise ``ConfigError`` if a hit would lack its own."""
    from p2pkv.connectors.vllm.common.token_records import token_record_items

    error = _records_error(library, "--enable-return-routed-experts")
    if not hasattr(config, "aux_output_config"):  # older versions keep the experts by KV slot
        if getattr(config.model_config, "enable_return_routed_experts", False):
            raise error
        return {}
    try:
        return token_record_items(config)
    except CheckFailed as failure:
        raise error from failure


def _records_error(library: str, flag: str) -> ConfigError:
    return ConfigError(
        f"with {flag}, the engine returns per-token records that {library} does not store with the KV cache",
        hint="Remove that flag, or use p2pkv's own connector for this engine instead.",
    )


def _check_keys(config: Any, library: str) -> None:
    """Reject settings that change KV without changing the library's keys. The vLLM may be as old as 0.14."""
    if "p2pkv" not in os.environ.get("VLLM_PLUGINS", "p2pkv").split(","):
        raise ConfigError(
            f"{library}'s cache keys omit cache_salt, and p2pkv's plugin, which adds it, is not loaded",
            hint="Add p2pkv to VLLM_PLUGINS.",
        )
    if getattr(config.cache_config, "calculate_kv_scales", False):
        raise ConfigError(
            f"each replica calculates its own KV scales, which {library} does not store with the KV cache",
            hint="Remove --calculate-kv-scales.",
        )
    media = config.model_config.multimodal_config
    images = media is not None and not getattr(media, "language_model_only", False)
    if images and library == "LMCache":  # its keys include vLLM's image identifiers, which may be mere counters
        images = media.mm_processor_cache_gb == 0 and not config.cache_config.enable_prefix_caching
    for enabled, what, remedy in (
        (config.lora_config, "LoRA adapters", "Remove --enable-lora"),
        (getattr(config, "weight_transfer_config", None), "updated weights", "Remove --weight-transfer-config"),
        (config.model_config.enable_prompt_embeds, "prompt embeddings", "Remove --enable-prompt-embeds"),
        (images, "images", "Add --language-model-only"),
    ):
        if enabled:
            raise ConfigError(
                f"{library}'s cache keys do not tell {what} apart, so a request could load the wrong KV cache",
                hint=f"{remedy}, or use one of p2pkv's vLLM connectors instead.",
            )
