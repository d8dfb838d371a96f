"""Determines whether a vLLM engine may reuse the KV of a prefix.

vLLM turns its own prefix cache off where reuse gives wrong results, but still asks a KV connector for hits. It does not
record whether it or the user turned the cache off, so its reasons are derived again here.
"""

from __future__ import annotations

import copy
import dataclasses
import os
from typing import Any

from vllm import envs
from vllm.platforms import CpuArchEnum, current_platform

from p2pkv.errors import ConfigError


def require_prefix_reuse(config: Any, cache: Any = None) -> None:
    """Check that the model permits prefix reuse, given vLLM's ``VllmConfig`` and, if known, its ``KVCacheConfig``.

    Raises:
        ConfigError: it does not. The error gives the reason.
    """
    reason = _model_reason(config.model_config, cache)
    if not reason and not config.cache_config.enable_prefix_caching:
        reason = _disabled_reason(config)
    if reason:
        raise ConfigError(f"this engine cannot reuse cached prefixes: {reason}", hint="Run it without p2pkv.")


def _model_reason(model: Any, cache: Any) -> str:
    """Return why reuse is wrong even with ``--enable-prefix-caching``, or ""."""
    if model.is_encoder_decoder:
        return "the KV of an encoder-decoder model depends on the encoder's input"
    specs = [getattr(group, "kv_cache_spec", None) for group in (cache.kv_cache_groups if cache else ())]
    specs += [layer for spec in specs for layer in getattr(spec, "kv_cache_specs", {}).values()]
    if model.attn_type == "encoder_only" or any(getattr(spec, "non_causal", False) for spec in specs):
        return "the model's attention is not causal, so a token's KV depends on later tokens"
    if pooler := model.pooler_config:
        for kind in (pooler.seq_pooling_type, pooler.tok_pooling_type):
            if kind in ("MEAN", "CLS", "STEP"):
                return f"{kind} pooling needs the hidden states of the tokens that a cache hit skips"
    return ""


def _disabled_reason(config: Any) -> str:
    """Return why vLLM turns prefix caching off for this engine, or "" if only the user does."""
    model = config.model_config
    if not model.is_prefix_caching_supported:
        return f"vLLM does not support prefix caching for {model.attn_type} models with the {model.runner_type} runner"
    if getattr(config, "is_mm_encoder_only", False):
        return "it runs only the multimodal encoder"
    if current_platform.is_cpu() and not config.scheduler_config.enable_chunked_prefill:
        if model.use_mla:
            return "vLLM turns prefix caching off for MLA on this CPU"
        if current_platform.get_cpu_architecture() == CpuArchEnum.RISCV:
            return "vLLM turns prefix caching off on RISC-V"
    backend = getattr(config.attention_config.backend, "name", None)  # None if the workers choose it
    # AIBrix runs in vLLM versions whose ``envs`` lacks this variable.
    invariant = getattr(envs, "VLLM_BATCH_INVARIANT", os.environ.get("VLLM_BATCH_INVARIANT", "0") != "0")
    if invariant and backend in (None, "FLASHINFER", "TRITON_MLA"):
        return "with VLLM_BATCH_INVARIANT, vLLM turns prefix caching off for the FlashInfer and Triton MLA backends"
    return _architecture_reason(config)


def _architecture_reason(config: Any) -> str:
    """Apply vLLM's rules for the model's architecture to a copy of the configuration that has prefix caching on."""
    name = config.model_config.architecture
    try:
        from vllm.model_executor.models.config import MODELS_CONFIG_MAP

        if (rules := MODELS_CONFIG_MAP.get(name)) is None:
            return ""
        trial = _copy_of(config)
        trial.cache_config.enable_prefix_caching = True
        rules.verify_and_update_config(trial)
    except Exception as error:  # vLLM may raise any type
        return f"vLLM does not accept prefix caching for {name}: {error}"
    return "" if trial.cache_config.enable_prefix_caching else f"vLLM turns prefix caching off for {name}"


def _copy_of(config: Any, depth: int = 3) -> Any:
    """Copy nested settings. A deep copy would include the model, whose layers a worker's configuration refers to."""
    copied = copy.copy(config)
    for name, value in getattr(config, "__dict__", {}).items():
        if isinstance(value, dict | list | set):
            vars(copied)[name] = copy.copy(value)
        elif depth and not isinstance(value, type) and (dataclasses.is_dataclass(value) or name.endswith("_config")):
            vars(copied)[name] = _copy_of(value, depth - 1)
    return copied
