"""Identifies the model, weights and settings that produced a KV cache.

Most engines' cache keys hash only the tokens, so the keys alone cannot distinguish models.
"""

from __future__ import annotations

import hashlib
import sys
from types import SimpleNamespace
from typing import Any

from p2pkv.connectors.options import StoreOptions
from p2pkv.connectors.weights import weights_identity
from p2pkv.errors import ConfigError


def digest(value: object) -> str:
    """Return a short hash of a value's ``repr``. The caller must ensure that the ``repr`` is identical in every
    process.
    """
    return hashlib.blake2b(repr(value).encode(), digest_size=8).hexdigest()


def model_fields_from_files(options: StoreOptions, model: str, revision: str | None, loading: Any) -> dict[str, Any]:
    """Return the ``model``, ``revision`` and ``tenant`` fields of a KV cache layout, given a model's directory or its
    name on the Hugging Face Hub.

    Args:
        loading: the engine's weight loading configuration. It must have the attributes ``load_format`` and
            ``download_dir``.

    Raises:
        ConfigError: the weights cannot be identified.
    """
    try:
        named = SimpleNamespace(model=model, revision=revision)
        name, weights = weights_identity(named, loading, need_revision=not options.revision)
    except ConfigError as error:
        raise ConfigError(error.message, hint='Set the p2pkv option "revision" to identify the weights.') from error
    return {"model": options.model or name, "revision": options.revision or weights, "tenant": options.tenant}


def model_fields_from_engine(options: StoreOptions, library: str, model: str = "") -> dict[str, Any]:
    """Return the fields of a KV cache layout that identify the model, for a cache library such as LMCache or AIBrix.

    If the library runs inside vLLM, the fields are derived from vLLM's configuration. Otherwise they come from the
    connector options.

    Raises:
        ConfigError: the model cannot be identified, or vLLM uses a feature that the library's cache keys do not account
            for, such as LoRA adapters.
    """
    if "vllm.config" in sys.modules:
        from p2pkv.connectors.vllm.common.config_fields import kv_affecting_settings
        from p2pkv.connectors.vllm.common.introspection import find_vllm_config
        from p2pkv.connectors.vllm.common.prefix_reuse import require_prefix_reuse

        if (config := find_vllm_config()) is not None:
            require_prefix_reuse(config)
            _check_keys(config, library)
            fields = model_fields_from_files(
                options, config.model_config.model, config.model_config.revision, config.load_config
            )
            return fields | {"engine_format": f"in-vllm/{digest(kv_affecting_settings(config))}"}
    if not options.revision or not (options.model or model):
        raise ConfigError(
            f"cannot determine which weights the KV cache belongs to: {library} does not report them",
            hint='Set the p2pkv options "model" and "revision". Use equal values only for replicas with equal KV.',
        )
    return {"model": options.model or model, "revision": options.revision, "tenant": options.tenant}


def _check_keys(config: Any, library: str) -> None:
    """Reject settings that change KV without changing the library's keys. The vLLM may be as old as 0.14."""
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
