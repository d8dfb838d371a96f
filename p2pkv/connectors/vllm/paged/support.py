"""Startup checks for the vLLM configurations that ``P2PKVConnector`` does not support. The checks run in the workers
as well as in the scheduler, because vLLM creates the workers first.
"""

from __future__ import annotations

import os
from typing import Any, Final

from vllm.config import VllmConfig
from vllm.v1.executor.abstract import Executor
from vllm.v1.kv_cache_interface import KVCacheConfig

from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.vllm.common.layout import require_shareable
from p2pkv.connectors.vllm.common.unsupported import EngineSettings, unsupported
from p2pkv.connectors.vllm.paged.shards import Parallelism
from p2pkv.errors import ConfigError

USE_OFFLOADING: Final = "Use P2PKVOffloadingConnector instead."
MANAGERS: Final = (
    "FullAttentionManager", "SinkFullAttentionManager", "SlidingWindowManager", "DFlashSlidingWindowManager",
    "ChunkedLocalAttentionManager", "MambaManager", "CircularBufferManager",
)  # fmt: skip
"""Class names of the supported vLLM KV cache managers, which never modify a block once it has the hash of a full block.
Other subclasses are not supported, because they do not guarantee this.
"""
KINDS: Final = {"CrossAttentionManager": "cross-attention", "RSWAManager": "reference sliding-window attention"}


def parallelism_of(config: VllmConfig) -> Parallelism:
    """Return the sizes of the kinds of parallelism that split a layer's KV cache."""
    parallel = config.parallel_config
    return Parallelism(
        parallel.tensor_parallel_size, parallel.prefill_context_parallel_size, parallel.decode_context_parallel_size
    )


def engine_settings(config: VllmConfig) -> EngineSettings:
    """Return the settings of a running engine that decide whether it shares."""
    has_pipeline = config.parallel_config.pipeline_parallel_size > 1
    uses_ray = has_pipeline and config.parallel_config.use_ray
    return EngineSettings(
        has_prefix_caching=config.cache_config.enable_prefix_caching,
        hash_algorithm=config.cache_config.prefix_caching_hash_algo,
        has_offloading_size=config.cache_config.kv_offloading_size is not None,
        has_hisparse=config.attention_config.hisparse_config is not None,
        has_pipeline_on_first_ray_executor=uses_ray and Executor.get_class(config).__name__ == "RayDistributedExecutor",
        has_sleep_mode=config.model_config.enable_sleep_mode,
        has_cumem_allocator=config.model_config.enable_cumem_allocator,
        environ=os.environ,
    )


def require_supported(config: VllmConfig, cache: KVCacheConfig) -> None:
    """Check that the connector supports the engine's flags and KV-cache groups.

    Raises:
        ConfigError: the engine's KV cache cannot be shared. The error gives the reason and suggests an alternative.
        CheckFailed: the model uses a KV cache manager that p2pkv does not know.
    """
    require_shareable(config, cache)
    reasons = unsupported(engine_settings(config))
    if reasons:
        raise ConfigError(reasons[0].reason, hint=reasons[0].hint)
    groups = cache.kv_cache_groups
    if not cache.prefix_cacheable_group_ids:
        raise ConfigError("this model has no KV cache to share", hint="Run it without p2pkv.")
    unknown = {_manager_name(each) for each in groups if each.layer_names} - set(MANAGERS)
    kinds = {KINDS[name] for name in unknown if name in KINDS}
    if len(cache.transfer_group_ids) < len(groups) and not kinds:
        kinds = {"layers that vLLM excludes from KV transfers"}
    if kinds:
        what = " and ".join(sorted(kinds))
        raise ConfigError(f"P2PKVConnector does not support models with {what}", hint=USE_OFFLOADING)
    if unknown:
        raise CheckFailed("cache_managers", f"p2pkv does not know when {' and '.join(sorted(unknown))} rewrites a page")


def require_recompute_policy(config: VllmConfig) -> None:
    """Check that a ``MultiConnector`` is configured to recompute the blocks that fail to load.

    p2pkv's plugin selects that policy. A child of the ``MultiConnector`` can change only a copy of the configuration.

    Raises:
        ConfigError: vLLM would fail a request when its load fails.
    """
    transfer = config.kv_transfer_config
    if "connectors" in transfer.kv_connector_extra_config and transfer.kv_load_failure_policy != "recompute":
        raise ConfigError(
            "in a MultiConnector, P2PKVConnector requires kv_load_failure_policy=recompute; otherwise a block evicted "
            "during a load fails its request",
            hint='Add "kv_load_failure_policy": "recompute" at the top level of --kv-transfer-config.',
        )


def _manager_name(group: Any) -> str:
    if hasattr(group, "manager_cls"):  # from vLLM 0.35 on
        return str(group.manager_cls.__name__)
    from vllm.v1.kv_cache_spec_registry import KVCacheSpecRegistry

    spec = group.kv_cache_spec
    spec = next(iter(getattr(spec, "kv_cache_specs", {}).values()), spec)  # a worker has one for each layer
    return str((KVCacheSpecRegistry.get_manager_class(spec, group.role) or type(spec)).__name__)
