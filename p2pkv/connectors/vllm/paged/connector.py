"""``P2PKVConnector``, which implements vLLM's KV connector interface in the scheduler and in each worker.

This module imports only that interface. The two sides use more of vLLM, so they are imported under a check, and every
hook also works without them.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final, Self

import msgspec
import torch
from vllm.config import VllmConfig, kv_transfer
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorRole, SupportsHMA

from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.link.notice import KeptCopiesNotice, SharingNotice
from p2pkv.connectors.link.options import parse_options
from p2pkv.connectors.link.verify_reports import report_failed_check
from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.vllm.common.connector_names import register_connectors
from p2pkv.connectors.vllm.common.name_check import check_private_names
from p2pkv.connectors.vllm.common.options import ConnectorOptions
from p2pkv.connectors.vllm.common.unsupported import lacks_direct_reads
from p2pkv.connectors.vllm.common.versions import check_version
from p2pkv.connectors.vllm.paged.metadata import Step, WorkerReport
from p2pkv.connectors.vllm.paged.metrics import ConnectorMetrics, ConnectorStats
from p2pkv.errors import ConfigError, InvalidArgument

if TYPE_CHECKING:
    from vllm.v1.kv_cache_interface import KVCacheConfig

    from p2pkv.connectors.vllm.paged.equal_ranks import EqualRanks
    from p2pkv.connectors.vllm.paged.internals import EngineCore
    from p2pkv.connectors.vllm.paged.scheduler import SchedulerSide
    from p2pkv.connectors.vllm.paged.worker import WorkerSide

REQUIRED_HOOKS: Final = (
    "bind_kv_cache_manager", "on_new_request", "update_connector_output", "has_pending_push_work",
    "register_kv_caches", "handle_preemptions", "wait_for_save", "get_transfer_results", "build_connector_worker_meta",
)  # fmt: skip
"""The hooks that the connector cannot do without. If vLLM renamed one, it would silently call its own default."""


class P2PKVConnector(KVConnectorBase_V1, SupportsHMA):  # type: ignore[misc]
    """A vLLM KV connector that shares the engine's GPU KV pages with peer engines. See ``ConnectorOptions`` for its
    options. If the engine is unsupported, or another startup check fails, it serves without sharing.

    Raises:
        ConfigError: an option is invalid.
    """

    requires_kv_delivery = False
    supports_transfer_polling = True  # vLLM 0.35 then collects finished loads during a step, not only after it
    p2pkv_worker: WorkerSide | None = None
    p2pkv_failure: CheckFailed | None = None
    _scheduler: SchedulerSide | None = None

    def __new__(cls, *arguments: Any, **named: Any) -> Self:
        cls.__abstractmethods__ = frozenset[str]()  # a new abstract method must fail a check, not the engine
        return object.__new__(cls)

    def __init__(self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        check_version()
        # vLLM's default would fail a request because a peer evicted a block. Its scheduler reads the policy next.
        self._kv_transfer_config.kv_load_failure_policy = "recompute"
        self._options = parse_options(ConnectorOptions, self._kv_transfer_config.kv_connector_extra_config, "connector")
        name = f"vllm {self._kv_transfer_config.engine_id}"
        self._notice = SharingNotice(self._options.socket, name)
        self._kept_copies = KeptCopiesNotice(self._options.socket, name)
        self._awaits_trial = False
        self._has_stepped = self._failure_exported = False
        with self._startup_check("connector_interface"):
            self._check_interface()
            check_private_names("paged")
            self._configure(vllm_config, kv_cache_config)

    @contextlib.contextmanager
    def _startup_check(self, name: str) -> Iterator[None]:
        """Record a failed check of the block, and continue. The scheduler also reports the workers' failures."""
        try:
            with checking(name):
                yield
        except CheckFailed as failure:
            self._serve_without_sharing(failure)
        except (ConfigError, InvalidArgument) as error:
            self._serve_without_sharing(CheckFailed("unsupported", str(error)))

    def _serve_without_sharing(self, failure: CheckFailed) -> None:
        self.p2pkv_failure = failure
        if self.role == KVConnectorRole.SCHEDULER:
            self._notice.disable(failure.check, failure.detail)
            self._kept_copies.close()

    def _check_interface(self) -> None:
        own = type(self)
        if added := [name for name in dir(own) if getattr(getattr(own, name, None), "__isabstractmethod__", False)]:
            raise CheckFailed("connector_interface", f"p2pkv does not implement vLLM's {', '.join(added)}")
        if removed := [name for name in REQUIRED_HOOKS if not hasattr(KVConnectorBase_V1, name)]:
            raise CheckFailed("connector_interface", f"vLLM has no hook {', '.join(removed)}")

    def _configure(self, vllm_config: VllmConfig, kv_cache_config: KVCacheConfig) -> None:
        with checking("imports"):
            from p2pkv.connectors.vllm.paged.support import engine_settings, require_supported
        require_supported(vllm_config, kv_cache_config)
        if self._options.canonical_kv:  # a discarded direct read can leave another KV cache group's bytes in a page
            self._options = msgspec.structs.replace(self._options, direct=False)
        reason = lacks_direct_reads(engine_settings(vllm_config))
        if self._options.direct and reason:
            self._options = msgspec.structs.replace(self._options, direct=False)
            if self.role == KVConnectorRole.SCHEDULER:
                log.info("p2pkv: blocks go through the arena instead of GPU to GPU, because %s", reason)

    @classmethod
    def only_restores_canonical_kv(cls, kv_transfer_config: Any) -> bool:
        """Return the option ``canonical_kv``. vLLM asks while it builds the model."""
        return kv_transfer_config.kv_connector_extra_config.get("canonical_kv") is True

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
        if self._scheduler is not None:
            return self._scheduler.take_stats()
        if not self._notice.check or self._failure_exported:
            return None
        self._failure_exported = True
        return ConnectorStats({"agent": [], "disabled": self._notice.check})

    def shutdown(self) -> None:
        """Disconnect from the agent."""
        if self.p2pkv_worker is not None:
            self.p2pkv_worker.close()
        if self._scheduler is not None:
            self._scheduler.close()
        self._notice.close()
        self._kept_copies.close()

    # --- in the scheduler

    def bind_kv_cache_manager(self, kv_cache_manager: Any) -> None:
        """Set up the scheduler side of the connector. vLLM calls this after the workers have registered their KV
        caches.
        """
        if self.p2pkv_failure is not None:
            return
        with self._startup_check("engine_core"):
            with checking("imports"):
                from p2pkv.connectors.vllm.paged.equal_ranks import EqualRanks
                from p2pkv.connectors.vllm.paged.internals import EngineCore
            super().bind_kv_cache_manager(kv_cache_manager)
            core = EngineCore(kv_cache_manager)
            equal_ranks = EqualRanks(self._vllm_config, core)
            if equal_ranks.needs_trial:
                core.once_scheduler_exists(functools.partial(self._start_sharing, core, equal_ranks))
                self._awaits_trial = True
            else:
                self._start_sharing(core, equal_ranks)

    def _start_sharing(self, core: EngineCore, equal_ranks: EqualRanks) -> None:
        self._awaits_trial = False
        with self._startup_check("engine_core"):
            with checking("imports"):
                from p2pkv.connectors.vllm.paged.scheduler import SchedulerSide
            head_slices = equal_ranks.prove()
            self._has_stepped = False  # vLLM exports no metrics for the trial's steps
            self._scheduler = SchedulerSide(
                self._vllm_config, self._kv_cache_config, self._options, core, self._notice, head_slices
            )
            copies_reasons = [*equal_ranks.problems, *self._scheduler.copies_reasons]
            if copies_reasons:
                self._kept_copies.report("; ".join(copies_reasons))

    def on_new_request(self, request: Any) -> None:
        """Start tracking a request that the scheduler has just received."""
        if self._scheduler is not None:
            self._scheduler.on_new_request(request)

    def may_load_async(self, request: Any) -> bool:
        """Return whether the request may load its prefix asynchronously.

        vLLM 0.35 uses this to start loads even while the running batch is full.
        """
        return self._scheduler is not None and self._scheduler.may_load(request)

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int | None, bool]:
        """Return the number of tokens that can be loaded beyond ``num_computed_tokens``, and whether the load is
        asynchronous.

        The count is None if it is not known yet, in which case vLLM retries in a later step.
        """
        tokens = 0 if self._scheduler is None else self._scheduler.loadable(request, num_computed_tokens)
        return tokens, bool(tokens)

    def get_external_cache_hit_sources(self, request: Any, num_external_tokens: int) -> dict[Any, int]:
        """Return the number of loaded tokens by source (host or peer), for vLLM's cache hit metrics."""
        return {} if self._scheduler is None else self._scheduler.hit_sources(request, num_external_tokens)

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        """Queue a request's KV load after vLLM has allocated its GPU pages. The workers start the load in the next
        step.
        """
        if self._scheduler is not None:
            self._scheduler.allocated(request, blocks.blocks, num_external_tokens)

    def build_connector_meta(self, scheduler_output: Any) -> Step:
        """Build the connector metadata that the scheduler sends to the workers for this step."""
        if self._awaits_trial:
            self._awaits_trial = False
            self._serve_without_sharing(CheckFailed("engine_core", "vLLM has started without its workers' handshake"))
        self._has_stepped = True
        return Step(0, [], False) if self._scheduler is None else self._scheduler.step(scheduler_output)

    def update_connector_output(self, connector_output: Any) -> None:
        """Process the connector output that the workers returned for a scheduler step."""
        if self._scheduler is not None:
            self._scheduler.stepped(connector_output)

    def take_events(self) -> list[Any]:
        """Return KV events for the blocks in this node's memory and on its disk. Never waits for the agent."""
        if self._scheduler is None or self._scheduler.events is None:
            return []
        return self._scheduler.events.outbox.take()

    def has_pending_push_work(self) -> bool:
        """Return whether an idle or paused engine must keep stepping, to finish loads or to share its pages."""
        if self._scheduler is not None and self._scheduler.events is not None:
            self._scheduler.events.outbox.on_idle()  # vLLM asks only between steps, and only if it has no requests
        # vLLM exports metrics only after a step. Until they name the agent, a router sends the engine no cached prompt.
        return not self._has_stepped or (self._scheduler is not None and self._scheduler.has_pending_work)

    def request_finished(self, request: Any, block_ids: Any) -> tuple[bool, dict[str, Any] | None]:
        """Discard the state of a finished request, and let vLLM free its KV pages immediately."""
        if self._scheduler is None:
            return False, report_failed_check(request, self._notice.check)
        return False, self._scheduler.finished(request)

    request_finished_all_groups = request_finished

    def reset_cache(self) -> bool:
        """Do nothing and report success. Shared KV blocks need not be invalidated on a cache reset, because blocks
        computed with different weights are stored in different cache namespaces.
        """
        return True

    # --- in each worker

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        """Set up the worker side of the connector. It connects to its agent once the scheduler has started."""
        if self.p2pkv_failure is not None:
            return
        with self._startup_check("kv_tensors"):
            with checking("imports"):
                from p2pkv.connectors.vllm.paged.worker import WorkerSide
            self.p2pkv_worker = WorkerSide(self._vllm_config, self._kv_cache_config, self._options, kv_caches)

    def unregister_kv_caches(self) -> None:
        """Deregister the KV cache before vLLM releases its memory, for example to lend it to a weight update."""
        if self.p2pkv_worker is not None:
            self.p2pkv_worker.unregister_pages()

    def handle_preemptions(self, kv_connector_metadata: Step) -> None:
        """Start the KV loads of the current step. vLLM calls this hook at the very beginning of a step, so the loads
        overlap with the forward pass.
        """
        if self.p2pkv_worker is not None:
            self.p2pkv_worker.prepare(kv_connector_metadata)

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        """Start the loads of this step that :meth:`handle_preemptions` has not started."""
        if self.p2pkv_worker is not None:
            self.p2pkv_worker.begin(self._get_connector_metadata())

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Do nothing: a request is scheduled only after all its layers are loaded and verified."""

    def save_kv_layer(self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: Any, **kwargs: Any) -> None:
        """Do nothing: whole pages are saved after the step."""

    def wait_for_save(self) -> None:
        """Mark the end of this step's forward pass on the model's CUDA stream, so that its completion can be detected.
        Never blocks.
        """
        if self.p2pkv_worker is not None:
            self.p2pkv_worker.launched()

    def get_transfer_results(self, finished_req_ids: set[str]) -> Any:
        """Return the loads that have finished since the last call."""
        if self.p2pkv_worker is None:
            return super().get_transfer_results(finished_req_ids)
        return self.p2pkv_worker.results()

    def build_connector_worker_meta(self) -> WorkerReport | None:
        """Return this worker's progress report for the scheduler."""
        return None if self.p2pkv_worker is None else self.p2pkv_worker.report()


# MultiConnector looks up a child's class by name to build its metrics, also where vLLM has not loaded the plugin.
register_connectors()
