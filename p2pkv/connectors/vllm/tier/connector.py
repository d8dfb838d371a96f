"""A subclass of vLLM's ``OffloadingConnector`` that adds p2pkv as an offloading tier, and derives the chunk size and
the CPU pool size from the engine's KV cache configuration.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Mapping
from typing import Any, Final

from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import build_offloading_config
from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector
from vllm.logger import init_logger
from vllm.platforms import current_platform
from vllm.v1.kv_cache_interface import KVCacheConfig

from p2pkv.client import traced
from p2pkv.config import parse_size
from p2pkv.connectors.link.options import parse_options, require_known
from p2pkv.connectors.link.verify_reports import VerifyReports, is_from_verify
from p2pkv.connectors.vllm.common import metrics, sizes
from p2pkv.connectors.vllm.common.admission import AdapterAdmission, LoadAdmission, cancel_reservation
from p2pkv.connectors.vllm.common.introspection import find_scheduler
from p2pkv.connectors.vllm.common.layout import block_bytes_of, require_one_node, require_shareable, window_tokens
from p2pkv.connectors.vllm.common.options import TierOptions
from p2pkv.connectors.vllm.common.versions import check_version
from p2pkv.connectors.vllm.tier.internals import pending_flushes_set_aside, sibling_connectors
from p2pkv.connectors.vllm.tier.pool_files import SHM, PoolFiles
from p2pkv.errors import ConfigError

logger = init_logger("vllm.p2pkv")

TIER: Final = {"type": "P2PKVTier", "module_path": "p2pkv.connectors.vllm"}
CPU_SPEC: Final = {"spec_name": "CpuTieringOffloadingSpec", "spec_module_path": "p2pkv.connectors.vllm_cpu"}
VLLM_SETTINGS: Final = (
    "access_mode", "async_init", "async_init_pin_pace", "backpressure", "block_size", "blocks_per_chunk",
    "cache_policy_module_path", "canonical_layout", "cpu_bytes_to_use", "eviction_policy", "max_tracker_size",
    "offload_prompt_only", "secondary_tiers", "self_describing_kv_events", "spec_module_path", "spec_name",
    "store_threshold", "store_trigger", "sync_load_budget_bytes", "tier_poll_interval_s",
)  # fmt: skip
"""Names of vLLM's own offloading settings, which the connector passes through to vLLM. The connector rejects unknown
names, because vLLM would silently ignore a typo.
"""


class P2PKVOffloadingConnector(OffloadingConnector):  # type: ignore[misc]
    """A vLLM KV connector that offloads KV blocks to the node's p2pkv agent. It needs no model-specific configuration.

    ``kv_connector_extra_config`` is optional. It accepts the fields of ``TierOptions`` and vLLM's own offloading
    settings. Explicit settings override the sizes that the connector derives from the KV cache configuration.

    Raises:
        ConfigError: an option is invalid, the engine's KV cache cannot be shared, or ``/dev/shm`` is too small.
    """

    def __init__(self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        check_version()
        require_one_node(vllm_config)
        require_shareable(vllm_config, kv_cache_config)
        _require_no_other_offloading()
        vllm_config = _with_tier(vllm_config)
        self._reports = VerifyReports()
        self._pool_files = PoolFiles(vllm_config.kv_transfer_config.engine_id)
        try:
            summary = _derive_sizes(vllm_config, kv_cache_config, self._pool_files.available_bytes())
            if role == KVConnectorRole.SCHEDULER:
                logger.info("p2pkv: %s", summary)
            super().__init__(vllm_config, role, kv_cache_config)
        except BaseException:
            self._pool_files.close()
            raise

    def bind_kv_cache_manager(self, kv_cache_manager: Any) -> None:
        """Learn the size of the GPU's KV cache. vLLM calls this in the scheduler, before the first request."""
        super().bind_kv_cache_manager(kv_cache_manager)
        self._engine_scheduler = find_scheduler(kv_cache_manager)
        self._adapter_admission = AdapterAdmission(self._vllm_config)
        self._admission = LoadAdmission(kv_cache_manager, self._vllm_config.scheduler_config)

    def on_new_request(self, request: Any) -> None:
        """Add a request, and pass on its trace context and origin, which vLLM does not give to tiers."""
        with traced(request.trace_headers):
            super().on_new_request(request)
        if is_from_verify(request):
            for tier in getattr(self.connector_scheduler.manager, "secondary_tiers", ()):
                if hasattr(tier, "synthetic_requests"):
                    tier.synthetic_requests.add(request.request_id)

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int | None, bool]:
        """Return vLLM's result, but defer a request whose load could deadlock or crash the engine."""
        if cancel_reservation(self._engine_scheduler, request) or not self._adapter_admission.admits(request):
            return None, False
        tokens, asynchronous = super().get_num_new_matched_tokens(request, num_computed_tokens)
        if tokens and asynchronous and not self._admission.admits(request, num_computed_tokens + tokens):
            return None, False
        return tokens, asynchronous

    def update_state_after_alloc(self, request: Any, *arguments: Any, **named: Any) -> Any:
        """Start a request's copy to the GPU, and record its hit for ``p2pkv verify``."""
        own_tokens = arguments[1] if len(arguments) > 1 else named.get("num_external_tokens", 0)
        self._reports.allocated(request, own_tokens)
        return super().update_state_after_alloc(request, *arguments, **named)

    def request_finished_all_groups(self, request: Any, *arguments: Any, **named: Any) -> tuple[bool, Any]:
        """Finish a request. If ``p2pkv verify`` sent it, add the report to its ``kv_transfer_params``."""
        delay, params = super().request_finished_all_groups(request, *arguments, **named)
        tiers = getattr(self.connector_scheduler.manager, "secondary_tiers", ())  # absent with another spec_name
        report = self._reports.finished(request, (each for tier in tiers for each in getattr(tier, "layouts", ())))
        return delay, params if report is None else (params or {}) | report

    def reset_cache(self) -> Any:
        """Empty the CPU pool."""
        with pending_flushes_set_aside(self.connector_scheduler):
            return super().reset_cache()

    def shutdown(self) -> None:
        """Stop offloading, and release the CPU offloading pool in ``/dev/shm``."""
        try:
            super().shutdown()
        finally:
            self._pool_files.close()

    @classmethod
    def only_restores_canonical_kv(cls, kv_transfer_config: Any) -> bool:
        """Return the option ``canonical_kv``. vLLM asks while it builds the model."""
        return kv_transfer_config.kv_connector_extra_config.get("canonical_kv") is True

    @classmethod
    def build_prom_metrics(cls, vllm_config: VllmConfig, *arguments: Any, **named: Any) -> Any:
        """Create the Prometheus metrics in vLLM's front-end process, including those of p2pkv's tier."""
        exported = super().build_prom_metrics(_with_tier(vllm_config), *arguments, **named)
        for engine in exported.per_engine_labelvalues:
            exported.observe(metrics.zeroed_counters().data, engine)
        return exported


def _require_no_other_offloading() -> None:
    """Raise ``ConfigError`` if the enclosing ``MultiConnector`` contains another offloading connector. Two such
    connectors would register duplicate metrics and store each KV block twice.
    """
    siblings = sibling_connectors()
    with contextlib.suppress(ValueError):
        siblings.remove("P2PKVOffloadingConnector")
    if others := sorted({"OffloadingConnector", "P2PKVOffloadingConnector", "P2PKVConnector"} & set(siblings)):
        raise ConfigError(
            f"P2PKVOffloadingConnector cannot share a MultiConnector with {' or '.join(others)}",
            hint="Keep one of them. P2PKVOffloadingConnector includes vLLM's CPU offloading, and takes further tiers "
            'in "secondary_tiers".',
        )


def _with_tier(vllm_config: VllmConfig) -> VllmConfig:
    """Return a copy of the vLLM configuration in which p2pkv is added as a secondary offloading tier."""
    config = copy.copy(vllm_config)
    config.kv_transfer_config = copy.copy(vllm_config.kv_transfer_config)
    config.kv_transfer_config.kv_connector_extra_config = _settings(config.kv_transfer_config.kv_connector_extra_config)
    return config


def _settings(given: Mapping[str, Any]) -> dict[str, Any]:
    require_known(given, (*TierOptions.__struct_fields__, *VLLM_SETTINGS), "P2PKVOffloadingConnector")
    options = {name: value for name, value in given.items() if name not in VLLM_SETTINGS}
    parse_options(TierOptions, options, "tier")
    settings = {name: copy.deepcopy(value) for name, value in given.items() if name in VLLM_SETTINGS}
    if settings.get("cpu_bytes_to_use") is not None:
        size = settings["cpu_bytes_to_use"]
        settings["cpu_bytes_to_use"] = parse_size(int(size) if type(size) is float else size, key="cpu_bytes_to_use")
    for name in ("blocks_per_chunk", "block_size"):
        if (count := settings.get(name)) is not None:
            if not (digits := str(count).strip().removesuffix(".0")).isdecimal() or not int(digits):
                raise ConfigError(f"{name} is {count!r}, not a positive integer", hint="Omit it to use the default.")
            settings[name] = int(digits)
    tiers = settings.setdefault("secondary_tiers", [])
    if not isinstance(tiers, list) or not all(isinstance(tier, dict) for tier in tiers):
        raise ConfigError("secondary_tiers is not a list of objects", hint="Omit it: p2pkv's tier is added anyway.")
    if not any(tier.get("type") == TIER["type"] for tier in tiers):
        tiers.insert(0, dict(TIER))
    next(tier for tier in tiers if tier.get("type") == TIER["type"]).update(options)
    if "spec_name" not in settings:
        settings |= CPU_SPEC if current_platform.is_cpu() else {"spec_name": "TieringOffloadingSpec"}
    settings.setdefault("offload_prompt_only", False)  # the next turn of a chat begins with the last answer
    return settings


def _derive_sizes(config: VllmConfig, cache: KVCacheConfig, free_bytes: int) -> str:
    """Derive the offloading chunk size and CPU pool size unless the user set them, and write them to the vLLM
    configuration. Return a summary for the log.
    """
    settings = config.kv_transfer_config.kv_connector_extra_config
    try:
        planned = build_offloading_config(config, cache)
    except (AssertionError, ValueError) as error:  # vLLM raises either type for invalid settings
        given = [f'"{name}"' for name in ("block_size", "blocks_per_chunk") if settings.get(name) is not None]
        given += [] if config.cache_config.enable_prefix_caching else ["--no-enable-prefix-caching"]
        raise ConfigError(
            f"vLLM cannot offload this KV cache: {str(error).rstrip('. ')}",
            hint=f"Remove {' and '.join(given)}." if given else "Run this model without p2pkv.",
        ) from error
    groups = [sizes.GroupSize(each.tokens_per_block, window_tokens(cache, each.group_id)) for each in planned.groups]
    blocks, block_bytes = planned.cache.blocks_per_chunk, block_bytes_of(planned)
    if settings.get("block_size") is None and settings.get("blocks_per_chunk") is None:
        retention_interval = getattr(config.cache_config, "prefix_cache_retention_interval", None)
        blocks = settings["blocks_per_chunk"] = sizes.blocks_per_chunk(groups, retention_interval)
    sizes.require_chunk_fits(block_bytes, blocks)

    chunk_bytes, longest = sizes.chunk_bytes(block_bytes, blocks), config.model_config.max_model_len
    chunk_tokens = blocks * max(group.block_tokens for group in groups)
    if chunk_tokens >= longest:
        logger.warning(
            "p2pkv: no prompt can be shared: a chunk has %d tokens, but max_model_len is %d", chunk_tokens, longest
        )
    step_tokens = config.scheduler_config.max_num_batched_tokens
    if settings.get("cpu_bytes_to_use") is None:
        chunks = sizes.pool_chunks(groups, blocks, prompt_tokens=longest, step_tokens=step_tokens)
        settings["cpu_bytes_to_use"] = chunks * chunk_bytes
    pool_bytes = int(settings["cpu_bytes_to_use"])
    if pool_bytes < chunk_bytes:
        raise ConfigError(
            f"cpu_bytes_to_use={pool_bytes} is less than one chunk of {chunk_bytes} bytes",
            hint="Omit cpu_bytes_to_use, and the connector derives it.",
        )
    _require_shared_memory(pool_bytes, free_bytes, longest)
    enough = pool_bytes >= chunk_bytes * sizes.pool_chunks(groups, blocks, prompt_tokens=longest, step_tokens=0)
    return (
        f"blocks_per_chunk={blocks} ({chunk_tokens} tokens, "
        f"{chunk_bytes / 2**20:.1f} MiB), cpu_bytes_to_use={pool_bytes} ({pool_bytes / 2**30:.1f} GiB in {SHM}, "
        f"{'enough' if enough else 'too little'} to load a prompt of max_model_len={longest})"
    )


def _require_shared_memory(pool_bytes: int, free: int, longest: int) -> None:
    if pool_bytes > free:
        raise ConfigError(
            f"vLLM's offloading pool needs {pool_bytes / 2**30:.1f} GiB in {SHM}, and {free / 2**30:.1f} GiB are free",
            hint=f"Enlarge {SHM} (docker run --shm-size, or the pod's memory volume). Or shrink the pool with a "
            f'--max-model-len below {longest} or with "cpu_bytes_to_use" in kv_connector_extra_config: longer prompts '
            "are then only partly loaded.",
        )


# MultiConnector looks up a child's class by name to build its metrics.
with contextlib.suppress(ValueError):  # it is registered already
    KVConnectorFactory.register_connector("P2PKVOffloadingConnector", __name__, "P2PKVOffloadingConnector")
