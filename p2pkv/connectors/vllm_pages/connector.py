"""What vLLM calls: one instance in its scheduler, and one in each worker."""

from __future__ import annotations

import contextlib
from typing import Any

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

from p2pkv.connectors._vllm_options import ConnectorOptions
from p2pkv.connectors._vllm_versions import check_version
from p2pkv.connectors.options import options_of
from p2pkv.connectors.vllm_pages.metrics import Metrics, State
from p2pkv.connectors.vllm_pages.scheduler import SchedulerSide
from p2pkv.connectors.vllm_pages.steps import Report, Step
from p2pkv.connectors.vllm_pages.support import require_supported
from p2pkv.connectors.vllm_pages.worker import WorkerSide


def _may_load(request: Any) -> bool:
    """A request that another replica has prefilled is left to the connector that fetches it from there."""
    prefilled = (request.kv_transfer_params or {}).get("do_remote_prefill")
    renamed = hasattr(request, "skip_reading_external_kv")  # 0.34
    return not (prefilled or (request.skip_reading_external_kv if renamed else request.skip_reading_prefix_cache))


class P2PKVConnector(KVConnectorBase_V1, SupportsHMA):  # type: ignore[misc]
    """Shares this engine's KV pages with the fleet. Options: :class:`~p2pkv.connectors._vllm_options.ConnectorOptions`.

    Raises:
        ConfigError: an option is wrong, or this engine's pages cannot be shared; says why.
    """

    requires_kv_delivery = False
    supports_transfer_polling = True  # vLLM 0.35 then collects finished loads during a step, not only after it
    p2pkv_worker: WorkerSide
    _scheduler: SchedulerSide

    def __init__(self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        check_version(type(self))
        self._options = options_of(ConnectorOptions, self._kv_transfer_config.kv_connector_extra_config, "connector")
        require_supported(vllm_config, kv_cache_config, self._options)

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config: VllmConfig) -> str | None:
        """Head by head, so that tensor parallelism may differ. vLLM's NIXL connector asks for the same."""
        model = vllm_config.model_config
        return None if model is None or model.use_mla else "LBHNC"

    @classmethod
    def kv_cache_access(cls, kv_transfer_config: Any) -> Any:
        """Asked from vLLM 0.34 on."""
        return kv_transfer.KVCacheAccess.REGISTERS

    @classmethod
    def build_prom_metrics(cls, *arguments: Any) -> Metrics:
        """In vLLM's front-end process."""
        return Metrics(*arguments)

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> State:
        """Likewise."""
        return State(data or {})

    def get_kv_connector_stats(self) -> State | None:
        """After every step."""
        return self._scheduler.news() if hasattr(self, "_scheduler") else None

    def shutdown(self) -> None:
        """Leave the agent."""
        if hasattr(self, "p2pkv_worker"):
            self.p2pkv_worker.close()
        if hasattr(self, "_scheduler"):
            self._scheduler.pool.close()

    # --- in the scheduler

    def bind_kv_cache_manager(self, kv_cache_manager: Any) -> None:
        """The workers have their pages by now."""
        super().bind_kv_cache_manager(kv_cache_manager)
        self._scheduler = SchedulerSide(self._vllm_config, self._kv_cache_config, self._options, kv_cache_manager)

    def may_load_async(self, request: Any) -> bool:
        """Return whether the request may load its prefix, which vLLM 0.35 can start while its batch is full."""
        return _may_load(request) and self._scheduler.pool.connection is not None

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int | None, bool]:
        """Return how many further tokens can be loaded (None: ask again), and whether the load is asynchronous."""
        if not _may_load(request) or not self._scheduler.knows_weights():
            return 0, False
        tokens = self._scheduler.requests.loadable(request, num_computed_tokens)
        return tokens, bool(tokens)

    def get_external_cache_hit_sources(self, request: Any, num_external_tokens: int) -> dict[CacheHitSource, int]:
        """For vLLM's own metrics."""
        pulled = num_external_tokens and self._scheduler.requests.from_peers(request, num_external_tokens)
        sources = {CacheHitSource.P2P: pulled, CacheHitSource.HOST: num_external_tokens - pulled}
        return {source: tokens for source, tokens in sources.items() if tokens}

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        """The load begins with the next step."""
        self._scheduler.requests.allocated(request, blocks.blocks, num_external_tokens)

    def build_connector_meta(self, scheduler_output: Any) -> Step:
        """For the workers."""
        return self._scheduler.step(scheduler_output)

    def update_connector_output(self, connector_output: Any) -> None:
        """From the workers."""
        self._scheduler.stepped(connector_output)

    def has_pending_push_work(self) -> bool:
        """An engine that has gone idle makes a step or two more, to hear that its last pages are written."""
        return self._scheduler.watch.waits

    def request_finished(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        """Its pages are free at once."""
        self._scheduler.requests.finished(request.request_id)
        return False, None

    request_finished_all_groups = request_finished

    def reset_cache(self) -> bool:
        """What the fleet has stays right: other weights have another namespace."""
        return True

    # --- in each worker

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        """Attach to the agent."""
        self.p2pkv_worker = WorkerSide(self._vllm_config, self._kv_cache_config, self._options, kv_caches)

    def handle_preemptions(self, kv_connector_metadata: Step) -> None:
        """The first call of a step: loads that begin here run beside its forward pass."""
        self.p2pkv_worker.begin(kv_connector_metadata)

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        """Where they have not begun yet."""
        self.p2pkv_worker.begin(self._get_connector_metadata())

    def wait_for_layer_load(self, layer_name: str) -> None:
        """A request runs only when all its layers are there and proven."""

    def save_kv_layer(self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: Any, **kwargs: Any) -> None:
        """Whole pages are saved, after the step."""

    def wait_for_save(self) -> None:
        """Never waits."""
        self.p2pkv_worker.launched()

    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:
        """The loads that have ended."""
        return self.p2pkv_worker.results()

    def build_connector_worker_meta(self) -> Report:
        """For the scheduler."""
        return self.p2pkv_worker.report()


# MultiConnector finds the class of a child's metrics by its name alone, and the server ends where it cannot.
with contextlib.suppress(ValueError):  # it is registered already
    KVConnectorFactory.register_connector(P2PKVConnector.__name__, __name__, P2PKVConnector.__name__)
