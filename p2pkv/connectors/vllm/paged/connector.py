"""``P2PKVConnector``, which implements vLLM's KV connector interface in the scheduler and in each worker."""

from __future__ import annotations

import contextlib
from typing import Any

import msgspec
import torch
from vllm.config import VllmConfig, kv_transfer
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorRole,
    KVConnectorTransferResults,
    SupportsHMA,
)
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.metrics.cache_hit_source import CacheHitSource

from p2pkv.connectors.options import parse_options
from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.vllm.common.options import ConnectorOptions
from p2pkv.connectors.vllm.common.versions import check_version
from p2pkv.connectors.vllm.paged.metadata import Step, WorkerReport
from p2pkv.connectors.vllm.paged.metrics import ConnectorMetrics, ConnectorStats
from p2pkv.connectors.vllm.paged.scheduler import SchedulerSide
from p2pkv.connectors.vllm.paged.support import require_supported
from p2pkv.connectors.vllm.paged.worker import WorkerSide


def _may_load(request: Any) -> bool:
    """Return whether a request may load KV blocks from p2pkv. Requests that are prefilled remotely may not, because the
    prefill/decode disaggregation connector loads their KV cache.
    """
    prefilled = (request.kv_transfer_params or {}).get("do_remote_prefill")
    renamed = hasattr(request, "skip_reading_external_kv")  # 0.34
    return not (prefilled or (request.skip_reading_external_kv if renamed else request.skip_reading_prefix_cache))


class P2PKVConnector(KVConnectorBase_V1, SupportsHMA):  # type: ignore[misc]
    """A vLLM KV connector that shares the engine's GPU KV pages with peer engines. See ``ConnectorOptions`` for its
    options.

    Raises:
        ConfigError: an option is invalid, or this engine's KV pages cannot be shared.
    """

    requires_kv_delivery = False
    supports_transfer_polling = True  # vLLM 0.35 then collects finished loads during a step, not only after it
    p2pkv_worker: WorkerSide
    _scheduler: SchedulerSide

    def __init__(self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        check_version(type(self))
        self._options = parse_options(ConnectorOptions, self._kv_transfer_config.kv_connector_extra_config, "connector")
        if self._options.direct and vllm_config.model_config.enable_sleep_mode:
            # Memory that is registered with a NIC is not freed by sleep, and peers would keep reading it afterwards.
            self._options = msgspec.structs.replace(self._options, direct=False)
            if role == KVConnectorRole.SCHEDULER:
                log.info("p2pkv: sleep mode is enabled, so blocks go through the arena instead of GPU to GPU")
        require_supported(vllm_config, kv_cache_config, self._options)

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config: VllmConfig) -> str | None:
        """Return the KV cache tensor layout that vLLM should use, or None for MLA models.

        Like vLLM's NIXL connector, this connector requests a head-major layout. That layout lets replicas with
        different tensor-parallel sizes share KV blocks.
        """
        model = vllm_config.model_config
        return None if model is None or model.use_mla else "LBHNC"

    @classmethod
    def kv_cache_access(cls, kv_transfer_config: Any) -> Any:
        """Declare that the connector registers the KV cache's memory. Called by vLLM 0.34 and later."""
        return kv_transfer.KVCacheAccess.REGISTERS

    @classmethod
    def build_prom_metrics(cls, *arguments: Any) -> ConnectorMetrics:
        """Create the connector's Prometheus metrics, in vLLM's front-end process."""
        return ConnectorMetrics(*arguments)

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> ConnectorStats:
        """Rebuild the connector's statistics from serialized data, in vLLM's front-end process."""
        return ConnectorStats(data or {})

    def get_kv_connector_stats(self) -> ConnectorStats | None:
        """Return the statistics that changed since the last call, if any. vLLM calls this after every step."""
        return self._scheduler.take_stats() if hasattr(self, "_scheduler") else None

    def shutdown(self) -> None:
        """Disconnect from the agent."""
        if hasattr(self, "p2pkv_worker"):
            self.p2pkv_worker.close()
        if hasattr(self, "_scheduler"):
            self._scheduler.pool.close()

    # --- in the scheduler

    def bind_kv_cache_manager(self, kv_cache_manager: Any) -> None:
        """Set up the scheduler side of the connector. vLLM calls this after the workers have registered their KV
        caches.
        """
        super().bind_kv_cache_manager(kv_cache_manager)
        self._scheduler = SchedulerSide(self._vllm_config, self._kv_cache_config, self._options, kv_cache_manager)

    def on_new_request(self, request: Any) -> None:
        """Apply the retention hints of a request that the scheduler has just received."""
        self._scheduler.on_new_request(request)

    def may_load_async(self, request: Any) -> bool:
        """Return whether the request may load its prefix asynchronously.

        vLLM 0.35 uses this to start loads even while the running batch is full.
        """
        return _may_load(request) and self._scheduler.pool.connection is not None

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int | None, bool]:
        """Return the number of tokens that can be loaded beyond ``num_computed_tokens``, and whether the load is
        asynchronous.

        The count is None if it is not known yet, in which case vLLM retries in a later step.
        """
        self._scheduler.cancel_reservation(request)
        if not _may_load(request) or not self._scheduler.sync_weights():
            return 0, False
        tokens = self._scheduler.requests.loadable(request, num_computed_tokens)
        if tokens is not None:
            branch_point = self._scheduler.requests.branch_point(request)
            self._scheduler.checkpoints.plan(request, num_computed_tokens + tokens, branch_point)
        return tokens, bool(tokens)

    def get_external_cache_hit_sources(self, request: Any, num_external_tokens: int) -> dict[CacheHitSource, int]:
        """Return the number of loaded tokens by source (host or peer), for vLLM's cache hit metrics."""
        pulled = num_external_tokens and self._scheduler.requests.from_peers(request, num_external_tokens)
        sources = {CacheHitSource.P2P: pulled, CacheHitSource.HOST: num_external_tokens - pulled}
        return {source: tokens for source, tokens in sources.items() if tokens}

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        """Queue a request's KV load after vLLM has allocated its GPU pages. The workers start the load in the next
        step.
        """
        self._scheduler.requests.allocated(request, blocks.blocks, num_external_tokens)

    def build_connector_meta(self, scheduler_output: Any) -> Step:
        """Build the connector metadata that the scheduler sends to the workers for this step."""
        return self._scheduler.step(scheduler_output)

    def update_connector_output(self, connector_output: Any) -> None:
        """Process the connector output that the workers returned for a scheduler step."""
        self._scheduler.stepped(connector_output)

    def has_pending_push_work(self) -> bool:
        """Return whether an idle or paused engine must keep stepping, to finish loads or to share its pages."""
        return self._scheduler.has_pending_work

    def request_finished(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        """Discard the state of a finished request, and let vLLM free its KV pages immediately."""
        self._scheduler.retention.on_finished(request.request_id)
        self._scheduler.requests.finished(request.request_id)
        self._scheduler.checkpoints.finished(request.request_id)
        return False, None

    request_finished_all_groups = request_finished

    def reset_cache(self) -> bool:
        """Do nothing and report success. Shared KV blocks need not be invalidated on a cache reset, because blocks
        computed with different weights are stored in different cache namespaces.
        """
        return True

    # --- in each worker

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        """Set up the worker side of the connector. It connects to its agent once the scheduler has started."""
        self.p2pkv_worker = WorkerSide(self._vllm_config, self._kv_cache_config, self._options, kv_caches)

    def unregister_kv_caches(self) -> None:
        """Deregister the KV cache before vLLM releases its memory, for example to lend it to a weight update."""
        if hasattr(self, "p2pkv_worker"):
            self.p2pkv_worker.unregister_pages()

    def handle_preemptions(self, kv_connector_metadata: Step) -> None:
        """Start the KV loads of the current step. vLLM calls this hook at the very beginning of a step, so the loads
        overlap with the forward pass.
        """
        self.p2pkv_worker.begin(kv_connector_metadata)

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        """Start this step's loads, unless :meth:`handle_preemptions` has already started them."""
        self.p2pkv_worker.begin(self._get_connector_metadata())

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Do nothing: a request is scheduled only after all its layers are loaded and verified."""

    def save_kv_layer(self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: Any, **kwargs: Any) -> None:
        """Do nothing: whole pages are saved after the step."""

    def wait_for_save(self) -> None:
        """Mark the end of this step's forward pass on the model's CUDA stream, so that its completion can be detected.
        Never blocks.
        """
        self.p2pkv_worker.launched()

    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:
        """Return the loads that have finished since the last call."""
        return self.p2pkv_worker.results()

    def build_connector_worker_meta(self) -> WorkerReport:
        """Return this worker's progress report for the scheduler."""
        return self.p2pkv_worker.report()


# MultiConnector looks up a child's class by name to build its metrics, and the server exits if that fails.
with contextlib.suppress(ValueError):  # it is registered already
    KVConnectorFactory.register_connector(P2PKVConnector.__name__, __name__, P2PKVConnector.__name__)
