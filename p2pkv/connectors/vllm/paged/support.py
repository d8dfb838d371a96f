"""Startup checks that reject vLLM configurations that ``P2PKVConnector`` does not support. The checks run in the
workers as well as in the scheduler, because vLLM creates the workers first.
"""

from __future__ import annotations

import os
from typing import Any, Final

from vllm.config import VllmConfig, get_current_vllm_config_or_none
from vllm.v1.kv_cache_interface import KVCacheConfig

from p2pkv.connectors.vllm.common.checks import CheckFailed
from p2pkv.connectors.vllm.common.layout import require_shareable
from p2pkv.connectors.vllm.common.options import ConnectorOptions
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
KINDS: Final = {
    "CrossAttentionManager": "cross-attention",
    "RSWAManager": "reference sliding-window attention",
    **dict.fromkeys(("HiSparseSourceManager", "HiSparseHotManager", "HiSparseResidentManager"), "HiSparse"),
    **dict.fromkeys(("HiSparseHostManager", "HiSparseDeviceManager"), "HiSparse"),  # from vLLM 0.36 on
}


def parallelism_of(config: VllmConfig) -> Parallelism:
    """Return the sizes of the kinds of parallelism that split a layer's KV cache."""
    parallel = config.parallel_config
    return Parallelism(
        parallel.tensor_parallel_size, parallel.prefill_context_parallel_size, parallel.decode_context_parallel_size
    )


def require_supported(config: VllmConfig, cache: KVCacheConfig, options: ConnectorOptions) -> None:
    """Check that the connector supports the engine's flags and KV-cache groups.

    Raises:
        ConfigError: the engine's KV cache cannot be shared. The error gives the reason and suggests an alternative.
        CheckFailed: the model uses a KV cache manager that p2pkv does not know.
    """
    require_shareable(config, cache)
    if (whole := get_current_vllm_config_or_none()) is not None and whole.kv_transfer_config is not None:
        require_recompute_policy(whole)  # in a worker; the scheduler checks it once it has found its executor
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
    if not config.cache_config.enable_prefix_caching:
        raise ConfigError(
            "P2PKVConnector does not work with --no-enable-prefix-caching",
            hint="Remove that, or use P2PKVOffloadingConnector.",
        )
    if options.direct and _pages_may_move(config):
        raise ConfigError(
            "P2PKVConnector does not work with PyTorch's expandable_segments:True",
            hint='Remove that, add --enable-cumem-allocator, or set "direct": false in the connector\'s options.',
        )
    if unknown:
        raise CheckFailed("cache_managers", f"p2pkv does not know when {' and '.join(sorted(unknown))} rewrites a page")


def require_recompute_policy(config: VllmConfig) -> None:
    """Check that a ``MultiConnector`` is configured to recompute the blocks that fail to load.

    On its own, the connector selects that policy itself. Here the policy also governs the other connectors' loads.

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


def require_reports_from_all_stages(config: VllmConfig, executor: object) -> None:
    """Check that vLLM's executor returns the connector output of every pipeline stage.

    Raises:
        ConfigError: it returns only the last stage's output, so no load or step would ever be complete.
    """
    if config.parallel_config.pipeline_parallel_size > 1 and type(executor).__name__ == "RayDistributedExecutor":
        raise ConfigError(
            "P2PKVConnector does not work with pipeline parallelism on vLLM's first Ray executor",
            hint="Set VLLM_USE_RAY_V2_EXECUTOR_BACKEND=1, or use --nnodes.",
        )


def _manager_name(group: Any) -> str:
    if hasattr(group, "manager_cls"):  # from vLLM 0.35 on
        return str(group.manager_cls.__name__)
    from vllm.v1.kv_cache_spec_registry import KVCacheSpecRegistry

    spec = group.kv_cache_spec
    spec = next(iter(getattr(spec, "kv_cache_specs", {}).values()), spec)  # a worker has one for each layer
    return str((KVCacheSpecRegistry.get_manager_class(spec, group.role) or type(spec)).__name__)


def _pages_may_move(config: VllmConfig) -> bool:
    """Return whether PyTorch's ``expandable_segments`` option may remap GPU memory that is registered with a NIC.
    vLLM's own check reads only ``PYTORCH_CUDA_ALLOC_CONF``, and misses the other variables that enable the option.
    """
    given = ",".join(os.environ.get(f"PYTORCH_{kind}ALLOC_CONF", "") for kind in ("CUDA_", "HIP_", ""))
    return "expandable_segments:True" in given.replace(" ", "") and not config.model_config.enable_cumem_allocator
