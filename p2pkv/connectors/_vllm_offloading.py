"""vLLM's ``OffloadingConnector`` with p2pkv's tier attached and every size derived from the planned KV cache."""

from __future__ import annotations

import contextlib
import copy
import glob
import os
import shutil
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any, Final

from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import build_offloading_config
from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector
from vllm.logger import init_logger
from vllm.platforms import current_platform
from vllm.v1.kv_cache_interface import KVCacheConfig

from p2pkv.connectors import _vllm_sizes as sizes
from p2pkv.connectors._vllm_layout import block_bytes_of, require_shareable, window_tokens
from p2pkv.connectors._vllm_options import TierOptions
from p2pkv.connectors._vllm_scan import ScanLimiter
from p2pkv.connectors.options import options_of
from p2pkv.errors import ConfigError

logger = init_logger("vllm.p2pkv")

SHM: Final = "/dev/shm"
TIER: Final = {"type": "P2PKVTier", "module_path": "p2pkv.connectors.vllm"}
CPU_SPEC: Final = {"spec_name": "CpuTieringOffloadingSpec", "spec_module_path": "p2pkv.connectors.vllm_cpu"}
VLLM_SETTINGS: Final = (
    "access_mode", "async_init", "async_init_pin_pace", "backpressure", "block_size", "blocks_per_chunk",
    "cache_policy_module_path", "canonical_layout", "cpu_bytes_to_use", "eviction_policy", "max_tracker_size",
    "offload_prompt_only", "secondary_tiers", "self_describing_kv_events", "spec_module_path", "spec_name",
    "store_threshold", "sync_load_budget_bytes", "tier_poll_interval_s",
)  # fmt: skip
"""Passed on to vLLM. vLLM ignores unknown names, so a misspelled ``tenant`` would otherwise go unnoticed."""


class P2PKVOffloadingConnector(OffloadingConnector):  # type: ignore[misc]
    """Offloads KV blocks to the node's p2pkv agent, with one command line for every model.

    ``kv_connector_extra_config`` is optional. It takes the tier's options
    (:class:`~p2pkv.connectors._vllm_options.TierOptions`) and vLLM's offloading settings, which override derived ones.

    Raises:
        ConfigError: an option is wrong, this engine's KV cache cannot be shared, or ``/dev/shm`` is too small.
    """

    def __init__(self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        require_shareable(vllm_config)
        vllm_config = _with_tier(vllm_config)
        summary = _derive_sizes(vllm_config, kv_cache_config)
        if role == KVConnectorRole.SCHEDULER:
            logger.info("p2pkv: %s", summary)
        super().__init__(vllm_config, role, kv_cache_config)
        self._scans = ScanLimiter(self.connector_scheduler)

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int | None, bool]:
        """Return how many further tokens can be loaded (None: ask again), and whether the load is asynchronous."""
        self._scans.begin()
        matched: tuple[int | None, bool] = super().get_num_new_matched_tokens(request, num_computed_tokens)
        return matched

    @classmethod
    def build_prom_metrics(cls, vllm_config: VllmConfig, *arguments: Any, **named: Any) -> Any:
        """Define the metrics in vLLM's front-end process, which finds those of tiers in the configuration."""
        return super().build_prom_metrics(_with_tier(vllm_config), *arguments, **named)


def _with_tier(vllm_config: VllmConfig) -> VllmConfig:
    """Return a copy of the configuration with the settings that attach the tier."""
    config = copy.copy(vllm_config)
    config.kv_transfer_config = copy.copy(vllm_config.kv_transfer_config)
    config.kv_transfer_config.kv_connector_extra_config = _settings(config.kv_transfer_config.kv_connector_extra_config)
    return config


def _settings(given: Mapping[str, Any]) -> dict[str, Any]:
    known = (*TierOptions.__struct_fields__, *VLLM_SETTINGS)
    for name in given:
        if name not in known:
            near = " or ".join(get_close_matches(name, known, n=1) or known)
            raise ConfigError(f"P2PKVOffloadingConnector has no option {name!r}", hint=f"Did you mean {near}?")
    options = {name: value for name, value in given.items() if name not in VLLM_SETTINGS}
    options_of(TierOptions, options, "tier")
    settings = {name: copy.deepcopy(value) for name, value in given.items() if name in VLLM_SETTINGS}
    tiers = settings.setdefault("secondary_tiers", [])
    if not isinstance(tiers, list) or not all(isinstance(tier, dict) for tier in tiers):
        raise ConfigError("secondary_tiers is not a list of objects", hint="Leave it out: p2pkv's tier is implied.")
    if not any(tier.get("type") == TIER["type"] for tier in tiers):
        tiers.insert(0, dict(TIER))
    next(tier for tier in tiers if tier.get("type") == TIER["type"]).update(options)
    if "spec_name" not in settings:
        settings |= CPU_SPEC if current_platform.is_cpu() else {"spec_name": "TieringOffloadingSpec"}
    settings.setdefault("offload_prompt_only", False)  # the next turn of a chat begins with the last answer
    return settings


def _derive_sizes(config: VllmConfig, cache: KVCacheConfig) -> str:
    """Add the chunk and pool sizes that the user left out to the configuration. Returns a line for the log."""
    settings = config.kv_transfer_config.kv_connector_extra_config
    try:
        planned = build_offloading_config(config, cache)
    except (AssertionError, ValueError) as error:  # vLLM checks these settings with both
        raise ConfigError(
            f"vLLM cannot offload this KV cache: {error}",
            hint='Leave out "block_size", "blocks_per_chunk" and --no-enable-prefix-caching, or run this model without '
            "p2pkv.",
        ) from error
    groups = [sizes.GroupSize(each.tokens_per_block, window_tokens(cache, each.group_id)) for each in planned.groups]
    blocks, block_bytes = planned.cache.blocks_per_chunk, block_bytes_of(planned)
    if settings.get("block_size") is None and settings.get("blocks_per_chunk") is None:
        retention_interval = getattr(config.cache_config, "prefix_cache_retention_interval", None)
        blocks = settings["blocks_per_chunk"] = sizes.blocks_per_chunk(groups, retention_interval)
    sizes.require_chunk_fits(block_bytes, blocks)

    chunk_bytes, longest = sizes.chunk_bytes(block_bytes, blocks), config.model_config.max_model_len
    step_tokens = config.scheduler_config.max_num_batched_tokens
    if settings.get("cpu_bytes_to_use") is None:
        chunks = sizes.pool_chunks(groups, blocks, prompt_tokens=longest, step_tokens=step_tokens)
        settings["cpu_bytes_to_use"] = chunks * chunk_bytes
    pool_bytes = int(settings["cpu_bytes_to_use"])
    if pool_bytes < chunk_bytes:
        raise ConfigError(
            f"cpu_bytes_to_use={pool_bytes} is less than one chunk of {chunk_bytes} bytes",
            hint="Leave it out, and it is derived.",
        )
    _require_shared_memory(planned.engine_id, pool_bytes, longest)
    enough = pool_bytes >= chunk_bytes * sizes.pool_chunks(groups, blocks, prompt_tokens=longest, step_tokens=0)
    return (
        f"blocks_per_chunk={blocks} ({blocks * max(group.block_tokens for group in groups)} tokens, "
        f"{chunk_bytes / 2**20:.1f} MiB), cpu_bytes_to_use={pool_bytes} ({pool_bytes / 2**30:.1f} GiB in {SHM}, "
        f"{'enough' if enough else 'too little'} to load a prompt of max_model_len={longest})"
    )


def _require_shared_memory(engine_id: str, pool_bytes: int, longest: int) -> None:
    """Check that the pool fits. The part that other processes of this engine have already allocated counts as free."""
    free = shutil.disk_usage(SHM).free
    for path in glob.glob(glob.escape(f"{SHM}/vllm_offload_{engine_id}.mmap") + "*"):
        with contextlib.suppress(FileNotFoundError):
            free += os.stat(path).st_blocks * 512
    if pool_bytes > free:
        raise ConfigError(
            f"vLLM's offloading pool needs {pool_bytes / 2**30:.1f} GiB in {SHM}, and {free / 2**30:.1f} GiB are free",
            hint=f"Enlarge {SHM} (docker run --shm-size, or the pod's memory volume). Or shrink the pool with a "
            f'--max-model-len below {longest} or with "cpu_bytes_to_use" in kv_connector_extra_config: longer prompts '
            "are then loaded in part.",
        )


# MultiConnector finds the class of a child's metrics by its name alone.
with contextlib.suppress(ValueError):  # it is registered already
    KVConnectorFactory.register_connector("P2PKVOffloadingConnector", __name__, "P2PKVOffloadingConnector")
