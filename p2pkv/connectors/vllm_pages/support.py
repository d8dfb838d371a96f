"""What ``P2PKVConnector`` refuses at startup. Workers are constructed before the scheduler, so both check."""

from __future__ import annotations

import os
from typing import Any, Final

from vllm.config import VllmConfig, get_current_vllm_config_or_none
from vllm.v1.kv_cache_interface import KVCacheConfig

from p2pkv.connectors._vllm_layout import require_shareable
from p2pkv.connectors._vllm_options import ConnectorOptions
from p2pkv.errors import ConfigError

USE_OFFLOADING: Final = "Use P2PKVOffloadingConnector, which shares through P2PKVTier."
MANAGERS: Final = ("FullAttentionManager", "SlidingWindowManager", "ChunkedLocalAttentionManager")
"""vLLM's kinds of KV cache whose pages never change once they have a hash. Subclasses have other rules."""
KINDS: Final = {
    "MambaManager": "recurrent state",
    "CircularBufferManager": "a ring buffer",
    "CrossAttentionManager": "cross-attention",
    "DFlashSlidingWindowManager": "a DFlash drafter with a sliding window",
}


def require_supported(config: VllmConfig, cache: KVCacheConfig, options: ConnectorOptions) -> None:
    """Check the engine's flags and its KV-cache groups.

    Raises:
        ConfigError: the connector cannot share this engine's pages. Names the reason and the alternative.
    """
    require_shareable(config)
    if (whole := get_current_vllm_config_or_none()) is not None and whole.kv_transfer_config is not None:
        require_recompute_policy(whole)  # in a worker; the scheduler checks it once it has found its executor
    groups = cache.kv_cache_groups
    if not groups:
        raise ConfigError("this model has no KV cache to share", hint="Run it without p2pkv.")
    kinds = {KINDS.get(name, name) for name in map(_manager_name, groups) if name not in MANAGERS}
    if kinds or len(cache.prefix_cacheable_group_ids) < len(groups):
        what = " and ".join(sorted(kinds)) or "layers that vLLM's prefix cache leaves out"
        raise ConfigError(f"P2PKVConnector does not support models with {what}", hint=USE_OFFLOADING)
    parallel = config.parallel_config
    refused = {
        "--no-enable-prefix-caching": not config.cache_config.enable_prefix_caching,
        "--enable-sleep-mode": config.model_config.enable_sleep_mode,  # unmaps pages that others may be reading
        "PyTorch's expandable_segments:True": options.direct and _pages_may_move(config),
        "--pipeline-parallel-size": parallel.pipeline_parallel_size > 1,
        "--decode-context-parallel-size": parallel.decode_context_parallel_size > 1,
        "--prefill-context-parallel-size": parallel.prefill_context_parallel_size > 1,
    }
    if flags := ", ".join(flag for flag, given in refused.items() if given):
        raise ConfigError(
            f"P2PKVConnector does not work with {flags}", hint="Leave that out, or use P2PKVOffloadingConnector."
        )


def require_recompute_policy(config: VllmConfig) -> None:
    """Check the engine's top-level configuration.

    Raises:
        ConfigError: vLLM would fail a request when its load fails.
    """
    if config.kv_transfer_config.kv_load_failure_policy != "recompute":
        raise ConfigError(
            "vLLM would fail every request whose blocks are evicted while it loads them",
            hint='Add "kv_load_failure_policy": "recompute" at the top of --kv-transfer-config.',
        )


def _manager_name(group: Any) -> str:
    if hasattr(group, "manager_cls"):  # from vLLM 0.35 on
        return str(group.manager_cls.__name__)
    from vllm.v1.kv_cache_spec_registry import KVCacheSpecRegistry

    spec = group.kv_cache_spec
    spec = next(iter(getattr(spec, "kv_cache_specs", {}).values()), spec)  # a worker has one for each layer
    return str((KVCacheSpecRegistry.get_manager_class(spec, group.role) or type(spec)).__name__)


def _pages_may_move(config: VllmConfig) -> bool:
    """A network card keeps reading the memory that was registered. vLLM checks only the first of these variables."""
    given = ",".join(os.environ.get(f"PYTORCH_{kind}ALLOC_CONF", "") for kind in ("CUDA_", "HIP_", ""))
    return "expandable_segments:True" in given.replace(" ", "") and not config.model_config.enable_cumem_allocator
