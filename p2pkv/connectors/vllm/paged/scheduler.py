"""The scheduler side of ``P2PKVConnector``, which tracks requests and exchanges messages with the workers."""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from itertools import compress, repeat
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from vllm.config import VllmConfig
from vllm.v1.kv_cache_interface import KVCacheConfig

from p2pkv.connectors.link.agent_metric import reported_layout
from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.link.notice import EagerSavesNotice, MissingEventsNotice, SharingNotice
from p2pkv.connectors.link.prefill_rate import PrefillPace
from p2pkv.connectors.link.verify_reports import VerifyReports, is_from_verify
from p2pkv.connectors.pages.groups import as_one_cache
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.vllm.common.admission import AdapterAdmission, LoadAdmission, cancel_reservation
from p2pkv.connectors.vllm.common.block_identity import BlockIdentity
from p2pkv.connectors.vllm.common.deleted_pages import DeletedPages
from p2pkv.connectors.vllm.common.doubt import Doubt
from p2pkv.connectors.vllm.common.known_faults import correct_page_copies, guard_cache_manager, guard_known_faults
from p2pkv.connectors.vllm.common.layout import CommonFields, with_weights
from p2pkv.connectors.vllm.common.options import ConnectorOptions
from p2pkv.connectors.vllm.common.prompt_sources import RemoteKV
from p2pkv.connectors.vllm.common.retention import AgentSession, Chains, RetentionHints
from p2pkv.connectors.vllm.common.workers import EngineWorkers
from p2pkv.connectors.vllm.paged import rpc
from p2pkv.connectors.vllm.paged.answer_windows import AnswerWindows
from p2pkv.connectors.vllm.paged.attach import attach_workers, call_checked, group_layouts, group_rules
from p2pkv.connectors.vllm.paged.block_pool import PoolWatch
from p2pkv.connectors.vllm.paged.checkpoints import Checkpoints
from p2pkv.connectors.vllm.paged.division import pool_groups_of
from p2pkv.connectors.vllm.paged.internals import EngineCore, hook_block_pool, skips_loads
from p2pkv.connectors.vllm.paged.late_saves import LateSaves
from p2pkv.connectors.vllm.paged.limits import Limits, limits_of
from p2pkv.connectors.vllm.paged.lookup import Lookups, keys_of
from p2pkv.connectors.vllm.paged.metadata import PoolUpdate, Step, WorkerReport
from p2pkv.connectors.vllm.paged.metrics import ConnectorStats
from p2pkv.connectors.vllm.paged.outcomes import Outcomes
from p2pkv.connectors.vllm.paged.partial_hits import PartialHits, has_partial_hits
from p2pkv.connectors.vllm.paged.relay import RelayedPool, RelayedWatch, ShardAgents
from p2pkv.connectors.vllm.paged.remote_pages import RemotePages
from p2pkv.connectors.vllm.paged.requests import Requests
from p2pkv.connectors.vllm.paged.shard_stop import finish_all_shards
from p2pkv.connectors.vllm.paged.stale_pages import StalePages
from p2pkv.connectors.vllm.paged.startup_checks import check_free_queue, check_scheduler
from p2pkv.connectors.vllm.paged.support import require_recompute_policy
from p2pkv.connectors.vllm.paged.tails import TailReports
from p2pkv.types import Layout

if TYPE_CHECKING:
    from p2pkv.connectors.vllm.paged.events.service import NodeEvents

PREFILL_TOKENS_MIN: Final = 64
"""Minimum number of tokens that a request must compute in one step to count toward the measured prefill rate. A request
with fewer tokens may be decoding.
"""
STEPS_MAX: Final = 16
"""Maximum number of prefill steps that are tracked until the workers report their GPU execution time. The limit is
ample, because vLLM has about one step in flight per pipeline stage.
"""


class _Prefill(NamedTuple):
    """The number of prompt tokens computed in one step, and their mean position."""

    step: int
    tokens: int
    position: float


def _can_save_late(manager: Any, notice: EagerSavesNotice) -> bool:
    """Return whether the connector can tell which pages an engine will reuse next."""
    try:
        check_free_queue(manager)
    except CheckFailed as failure:
        notice.report(str(failure))
        return False
    return True


class SchedulerSide:
    """The scheduler-side state of ``P2PKVConnector``. ``head_slices`` is the result of ``EqualRanks.prove``.

    Raises:
        ConfigError, InvalidArgument: the engine's KV cache cannot be shared.
        CheckFailed: vLLM or a device does not behave as the connector assumes.
    """

    def __init__(
        self,
        config: VllmConfig,
        cache: KVCacheConfig,
        options: ConnectorOptions,
        core: EngineCore,
        notice: SharingNotice,
        head_slices: Mapping[str, int],
    ) -> None:
        manager = core.scheduler.kv_cache_manager
        self._core = core
        self._manager = manager
        self._notice = notice
        executor = self._core.executor
        require_recompute_policy(executor.vllm_config)  # a child of MultiConnector gets only its own configuration
        check_scheduler(self._core, manager)
        guard_known_faults(self._core.scheduler, config, cache)
        guard_cache_manager(manager, config)
        self._adapter_admission = AdapterAdmission(config)
        self._admission = LoadAdmission(manager, config.scheduler_config)
        self._workers = EngineWorkers(executor, weights_change=options.new_weights_on_reset)
        self._eager_saves = EagerSavesNotice(options.socket, f"vllm {config.kv_transfer_config.engine_id}")
        try:
            correct_page_copies(cache, self._workers.call)
            self._start_sharing(config, cache, options, head_slices)
        except BaseException:
            self._eager_saves.close()
            self._workers.call(rpc.checked, rpc.detach)
            raise
        self._missing_events = MissingEventsNotice(options.socket, f"vllm {config.kv_transfer_config.engine_id}")
        self.events = self._start_events(config, options.socket, cache.num_blocks)
        self.retention = RetentionHints(self._agent_session)
        self._unfinished: dict[str, Any] = {}  # requests by ID
        self._verify_reports = VerifyReports()
        self._reported: object = None
        self._step = 0
        self._done_by_rank = dict.fromkeys(range(config.parallel_config.world_size), 0)
        self._slow_copies: Counter[str] = Counter()
        self._prefills: deque[_Prefill] = deque(maxlen=STEPS_MAX)
        self._steps_alone = config.parallel_config.data_parallel_size == 1
        self._awaits_load = False
        if self._steps_alone:
            self._core.skip_pauses(self._take_awaits_load)

    def _start_sharing(
        self, config: VllmConfig, cache: KVCacheConfig, options: ConnectorOptions, head_slices: Mapping[str, int]
    ) -> None:
        """Connect the workers and the block pool to their agents."""
        coordinator, pool = self._manager.coordinator, self._manager.block_pool
        groups = coordinator.single_type_managers
        unneeded = [group.get_num_skipped_tokens for group in groups]
        self._common = CommonFields(config, self._workers, options.model, options.revision, options.tenant)
        common = self._common.fields
        self.checkpoints = Checkpoints(coordinator, common["hash_lookahead_tokens"])
        shards, blocks = attach_workers(config, self._workers, head_slices)
        pool_groups = pool_groups_of(blocks)
        self.copies_reasons = sorted({each.copies_reason for each in blocks if each.copies_reason})
        self._group_layouts = group_layouts(config, cache, self._manager, blocks, common)
        self._layouts = as_one_cache(self._group_layouts)
        rules = {layout.group: group_rules(config, layout) for layout in self._layouts}
        self._identity = BlockIdentity(config, self._workers, self._layouts[0], options.socket)
        self._doubt = Doubt(self._core.scheduler, self._workers, self._identity.make_private)
        self._weights_name = ""  # identifies the weights after an in-place update
        self._stale = StalePages(self._manager)
        self._remote = RemotePages(self._manager, RemoteKV(self._core.executor.vllm_config))
        self._reconnect_s = options.lookup_deadline_ms / 1000
        self._reconnect_deadline = 0.0
        self._released_at_step = 0
        name = f"vllm {config.kv_transfer_config.engine_id}"
        self._agents = ShardAgents(shards, pool_groups) if len(shards) > 1 else None
        can_save_late = options.save and _can_save_late(self._manager, self._eager_saves)
        call_checked(self._workers, rpc.mirror_pool, self._layouts, pool_groups, can_save_late)
        pool_class = SharedPool if self._agents is None else RelayedPool
        self.pool = pool_class(
            options.socket,
            name,
            self._layouts,
            shards[0].names,
            pages=cache.num_blocks,
            groups=pool_groups[0],
            save=options.save,
            can_save_late=can_save_late,
            reuse_order=self._reuse_order,
            pages_in_use=self._pages_in_use,
            has_stop_signal=self._core.has_stop_signal,
        )
        self._has_finished_saves = False
        watch_class = RelayedWatch if can_save_late and self._layouts[0].world > 1 else PoolWatch
        self.watch = watch_class(
            pool,
            self.pool,
            rules,
            share_tokens=lambda request: self._limits(request).share_tokens,
            before_reset=self._before_reset,
            on_reset=self._on_reset,
            on_failure=self._stop_sharing,
        )
        hook_block_pool(pool, self.watch)
        self._deleted_pages = DeletedPages(self._core.scheduler, self._identity.make_private, self._apply_deletions)
        self._deletions = self.pool.follow_deletions(self._deleted_pages.has_any)
        self.late_saves = LateSaves(self._manager, config, self.pool, self.watch, options.load_deadline_ms)
        windowed = {layout.group for layout in self._layouts if layout.window_tokens > 1}
        step_tokens = config.scheduler_config.max_num_batched_tokens
        self._answer_windows = AnswerWindows(coordinator, windowed, self._core.scheduler.requests, step_tokens)
        self._core.observe_stop(begin=self.pool.begin_stop, finish=self._finish_saves)
        self._pace = PrefillPace()
        self._partial_hits = None
        if has_partial_hits(coordinator, self._layouts):
            self._partial_hits = PartialHits(self._core.scheduler, self._manager, self._layouts)
        self.lookups = Lookups(
            self.pool, options, self._pace, unneeded, self._agents, coordinator.scheduler_block_size, self._partial_hits
        )
        self._tails = TailReports(self.pool, coordinator.scheduler_block_size, self.lookups.report)
        self._outcomes = Outcomes(self.pool.report_prefill, self.lookups.measured_prefill_s)
        self.requests = Requests(self.pool, options, self.lookups, self._outcomes)
        self._workers.weights.delegate_stale_results(self._on_weights_changed)
        self._workers.observe(after_call=self._after_call, before_step=self._before_step)
        if config.model_config.enable_sleep_mode:
            self._workers.expect_foreign_sleep(lambda: self._core.is_paused, self._release_pages)
        self._notice.postpone_until(self._common.result)

    def _start_events(self, config: VllmConfig, socket: str | None, pages: int) -> NodeEvents | None:
        """Add the node's blocks to vLLM's KV events, if those are enabled. Sharing continues if that fails."""
        if config.kv_events_config is None or not config.kv_events_config.enable_kv_cache_events:
            return None
        try:
            with checking("kv_events"):
                from p2pkv.connectors.vllm.paged.events.service import NodeEvents

                return NodeEvents(self._core, socket, self._loadable_layouts, pages, self._missing_events)
        except CheckFailed as failure:
            self._missing_events.report(str(failure))
            return None

    def _loadable_layouts(self) -> Sequence[Layout]:
        return () if self.watch.stopped else self.pool.layouts

    @property
    def has_pending_work(self) -> bool:
        """Whether further steps are needed to finish loads, or to confirm and publish written pages."""
        relaying = isinstance(self.pool, RelayedPool) and self.pool.has_update
        return relaying or self.watch.has_unwritten_pages or self.requests.loading

    def sync_weights(self) -> bool:
        """Switch to a new cache namespace if the model weights have changed, or their files have been hashed. Return
        False if the current weights have not been verified yet.
        """
        name = self._workers.weights.use()
        if name is None or self.watch.stopped:
            return name is not None
        try:
            is_newly_identified = self._adopt_identity()
        except CheckFailed as failure:
            self._stop_sharing(failure)
            return True
        if is_newly_identified or name != self._weights_name:
            self._weights_name = name
            if self.pool.connection is not None:
                self._reconnect_deadline = time.monotonic() + self._reconnect_s
            self.pool.rename([with_weights(layout, name) if name else layout for layout in self._layouts])
        problem = self._workers.weights.problem or self._stale.problem
        if problem is not None:
            self._notice.disable(problem.check, problem.detail)
        elif self._notice.check and self._common.is_final:
            self._notice.clear()
        return True

    def _adopt_identity(self) -> bool:
        """Replace the private layouts with which the engine has started, if it can. Return whether it just has."""
        if not self._common.update(may_call_workers=True):
            return False
        self._layouts = as_one_cache([layout.replace(**self._common.fields) for layout in self._group_layouts])
        self.watch.withhold_all()  # or a system prompt that stays on the GPU would never be shared
        return True

    def close(self) -> None:
        """Disconnect from the agent."""
        self._eager_saves.close()
        self._missing_events.close()
        if self.events is not None:
            self.events.close()
        self._identity.close()
        self.pool.close()

    def on_new_request(self, request: Any) -> None:
        """Start tracking a request, and apply its retention hints."""
        self._identity.on_new_request(request)
        self._remote.on_new_request(request)
        self._unfinished[request.request_id] = request
        self._outcomes.on_new_request(request)
        self._answer_windows.on_new_request(request)
        if self.events is not None:
            self.events.on_new_request()
        self.retention.on_new_request(request.request_id, request.kv_hints, lambda: self._chains(request))

    def may_load(self, request: Any) -> bool:
        """Return whether a lookup could give the request a prefix to load."""
        return self.pool.connection is not None and self._limits(request).load_tokens > 0

    def loadable(self, request: Any, have: int) -> int | None:
        """Return the number of tokens that a request loads beyond its first ``have``, or None if it must wait."""
        if cancel_reservation(self._core.scheduler, request) or self.late_saves.is_saturated:
            return None
        if not self._adapter_admission.admits(request):
            return None
        # A request that continues old KV gives the same output as without p2pkv only if it computes the rest from it.
        can_load = self.sync_weights() and not self._stale.is_hit_stale(request, have)
        limits = self._limits(request) if can_load else Limits(0, 0)
        if self.pool.connection is None and time.monotonic() < self._reconnect_deadline:
            return None  # or the rollouts that have queued up during a weight update would all miss
        tokens = self.requests.loadable(request, have, limits)
        if tokens and not self._admission.admits(request, have + tokens):
            return None
        if tokens is None:
            if self.late_saves.is_active and self.requests.awaits_own_lookup(request, have):
                self.late_saves.anticipate(request, have)
            return None
        if self.late_saves.holds(request, have, tokens):
            self.requests.withdraw_offer(request.request_id)
            return None
        if limits.load_tokens:
            self.checkpoints.plan(request, have + tokens, self.lookups.branch_point(request.request_id))
        return tokens

    def hit_sources(self, request: Any, tokens: int) -> dict[Any, int]:
        """Split the tokens that a request loads by vLLM's ``CacheHitSource``."""
        from vllm.v1.metrics.cache_hit_source import CacheHitSource  # vLLM 0.31 neither has it nor calls this

        pulled = tokens and self.lookups.tokens_at_peers(request.request_id, tokens)
        sources = {CacheHitSource.P2P: pulled, CacheHitSource.HOST: tokens - pulled}
        return {source: count for source, count in sources.items() if count}

    def allocated(self, request: Any, blocks: Sequence[Sequence[Any]], tokens: int) -> None:
        """Handle a request's admission, with its pages by KV cache group and the number of tokens to load."""
        if is_from_verify(request):
            reasons = [span.reason for span in self.lookups.explain(request.request_id)]
            self._verify_reports.allocated(request, tokens, reasons)
        self.late_saves.discard(request.request_id)
        self.watch.on_admitted(request, blocks)
        self.requests.allocated(request, blocks, tokens)

    def finished(self, request: Any) -> dict[str, Any] | None:
        """Discard the state of a finished request, and return the ``kv_transfer_params`` of its response, if any."""
        name = request.request_id
        self._answer_windows.on_finished(request)
        self._tails.on_finished(request)
        self._unfinished.pop(name, None)
        self.retention.on_finished(name)
        self.requests.finished(name)
        self.late_saves.discard(name)
        self._outcomes.on_finished(name)
        self.checkpoints.finished(name)
        connection = self.pool.connection
        node = "" if connection is None else f"{connection.ready.node:016x}"
        return self._verify_reports.finished(request, self.pool.layouts, node, self._notice.check)

    def _apply_deletions(self) -> None:
        if self._deletions.blocks:
            self._deleted_pages.remove(self._deletions.take())

    def _limits(self, request: Any) -> Limits:
        if self.watch.stopped or (request.block_hashes and not self._identity.shares(request.block_hashes[0])):
            return Limits(0, 0)
        limits = limits_of(request)
        return limits._replace(load_tokens=0) if skips_loads(request) else limits

    def _stop_sharing(self, failure: CheckFailed) -> None:
        """Withdraw all pages for good. Loads in flight still end normally."""
        if not self.watch.stopped:
            self.watch.stop()
            self._notice.disable(failure.check, failure.detail)

    def _chains(self, request: Any) -> Chains:
        tokens = len(request.block_hashes) * self._layouts[0].hash_block_tokens
        return [(each, keys_of(request, each, range(tokens // each.block_tokens))) for each in self.pool.layouts]

    def _agent_session(self) -> AgentSession | None:
        connection = self.pool.connection
        return None if connection is None else AgentSession(connection, self.pool.layouts)

    def step(self, planned: Any) -> Step:
        """Build the connector metadata that is sent to the workers for one scheduler step, from vLLM's
        ``SchedulerOutput``.
        """
        self._step += 1
        for new in planned.scheduled_new_reqs:
            self.retention.on_scheduled(new.req_id)
        self._outcomes.on_scheduled(planned.num_scheduled_tokens)
        self.lookups.on_scheduled(len(planned.num_scheduled_tokens))
        self.checkpoints.scheduled(planned.num_scheduled_tokens)
        decodes_only = planned.total_num_scheduled_tokens == len(planned.num_scheduled_tokens)
        if prefills := not decodes_only and max(planned.num_scheduled_tokens.values()) >= PREFILL_TOKENS_MIN:
            prompts = {name: n for name, n in planned.num_scheduled_tokens.items() if n >= PREFILL_TOKENS_MIN}
            running, tokens = planned.scheduled_cached_reqs, sum(prompts.values())
            starts = dict(zip(running.req_ids, running.num_computed_tokens, strict=True))
            starts |= {new.req_id: new.num_computed_tokens for new in planned.scheduled_new_reqs}
            position = sum((starts[name] + n / 2) * n for name, n in prompts.items()) / tokens
            self._prefills.append(_Prefill(self._step, tokens, position))
        # These include the states that a kernel checkpoints inside a step, which the pool's hooks do not report.
        for name, states in planned.kv_connector_block_state.boundary_state_offloads.items():
            if name in self._unfinished:
                for _, page, _ in states:  # of several groups
                    self.watch.on_hashed(self._unfinished[name], [self._manager.block_pool.blocks[page]])
        if self._partial_hits is not None:
            self._tails.on_scheduled(new for new in planned.scheduled_new_reqs if new.req_id in self._unfinished)
            for request, block in self._partial_hits.new_pages(planned, self._unfinished):
                if self.watch.on_partial(request, block):
                    self._tails.on_partial(request, block)
        stopped = planned.finished_req_ids or planned.preempted_req_ids or not planned.num_scheduled_tokens
        tracked = self.watch.scheduled(self._step, flush=bool(stopped))
        self.late_saves.end_step(planned, self._core.scheduler.requests)
        new_loads = self.requests.take_loads(computes=bool(planned.num_scheduled_tokens))
        # With several requests, one whose load has ended would wait for another's.
        may_wait = self._steps_alone and len(self._unfinished) == 1 and not planned.num_scheduled_tokens
        self._awaits_load = may_wait and self.requests.is_loading(next(iter(self._unfinished)))
        loads = [load._replace(busy_pages=self.watch.busy(load.pages)) for load in new_loads]
        return Step(
            self._step,
            loads,
            tracked or prefills,
            timed=prefills,
            fills_pages=self.watch.has_unwritten_pages,
            pool_update=self._take_pool_update(),
            lookups=[] if self._agents is None else self._agents.take_lookups(),
            awaits_load=self._awaits_load,
            report_optional=not stopped and self._agents is None,  # lookups wait for the reports of other shards
            has_saved_late=self.pool.has_saved_late,
        )

    def stepped(self, output: Any) -> None:
        """Process vLLM's ``KVConnectorOutput``: complete the finished loads, publish the newly written KV cache pages,
        and update the measured prefill rate.
        """
        report = output.kv_connector_worker_meta
        for name, declined_from in report.declined if isinstance(report, WorkerReport) else ():
            self.requests.on_declined(name, declined_from)
        self.requests.loaded(output.finished_recving or (), output.failed_recving or ())
        self._doubt.on_step_output(output)
        if not isinstance(report, WorkerReport):
            return
        if report.failure is not None:
            self._stop_sharing(report.failure)
        self.watch.quarantine(report)
        if self._agents is not None:
            self._agents.record(report.node_by_rank)
        if isinstance(self.pool, RelayedPool):
            self.pool.record_saves(report.saves_by_shard, report.unneeded)
        self._slow_copies += report.slow_copies
        report.done_by_rank = self._done_by_rank = self._done_by_rank | report.done_by_rank
        filled = self.watch.written(report.done)
        if filled and self.sync_weights():
            for group, pages, keys in filled:
                fresh = self._stale.without_stale(pages, keys)
                self._publish(group, *self._remote.without_remote(*fresh))
        size = self._layouts[0].hash_block_tokens
        while self._prefills and self._prefills[0].step <= max(report.step_s, default=0):
            step, tokens, position = self._prefills.popleft()
            if step in report.step_s:
                self._pace.sample(position / size, report.step_s[step] * size / tokens, tokens / size)

    def _publish(self, group: int, pages: list[int], keys: list[bytes]) -> None:
        is_shared = self._identity.shares_each(keys)
        self.pool.fill(compress(zip(pages, repeat(group), keys), is_shared))
        if self.events is not None:
            self.events.on_shared(group, compress(keys, is_shared))
        self.late_saves.on_published(pages)

    def take_stats(self) -> ConnectorStats | None:
        """Return the statistics for metrics if anything has changed since the last call, and None otherwise."""
        connection, layout = self.pool.connection, self._layouts[0]
        lacks_other_agent = self._agents is not None and self._agents.lacks_other_agent
        node = 0 if connection is None or lacks_other_agent else connection.ready.node
        counters = {
            "found": self.lookups.answered_blocks,
            "loaded": self.requests.loaded_blocks,
            "lost": self.requests.lost_blocks,
            "unanswered": self.lookups.unanswered_blocks,
            "slow": self._slow_copies,
        }
        shard_nodes = [] if self._agents is None else self._agents.storing_nodes
        state = (node, *shard_nodes, self._notice.check, self._weights_name)
        if state == self._reported and not any(counters.values()):
            return None
        self._reported = state
        counts = {key: dict(+counter) for key, counter in counters.items()}
        for counter in counters.values():
            counter.clear()
        agent = [f"{node:016x}", layout.model, layout.tenant] if node else []
        shards = [f"{each:016x}" if each else "" for each in shard_nodes]
        layout_id = 0 if self.watch.stopped else reported_layout(self.pool.layouts)
        return ConnectorStats(
            {"agent": agent, "shards": shards, "layout": layout_id, "disabled": self._notice.check, **counts}
        )

    def _take_awaits_load(self) -> bool:
        """Return whether a step that waits for a load was scheduled since the last call."""
        awaits_load = self._awaits_load
        self._awaits_load = False
        return awaits_load

    def _take_pool_update(self) -> PoolUpdate | None:
        uses = self.watch.take_uses() if isinstance(self.watch, RelayedWatch) else []
        return self.pool.take_update(uses) if isinstance(self.pool, RelayedPool) else None

    def _reuse_order(self) -> list[int]:
        return self.watch.reuse_order()

    def _pages_in_use(self) -> set[int]:
        return self.watch.pages_in_use()

    def _finish_saves(self) -> None:
        if self._has_finished_saves:
            return
        self._has_finished_saves = True
        if isinstance(self.pool, RelayedPool):
            finish_all_shards(self.pool, self._core, self._workers)
        else:
            self.pool.finish_saves(has_lost_workers=lambda: self._core.has_failed)

    def _on_weights_changed(self) -> None:
        self._stale.on_weights_changed(self._core.cached_media())

    def _after_call(self, method: Any) -> None:
        if method == "reset_encoder_cache":
            self._stale.on_encoder_reset()
        elif method == "handle_ft_command":
            # A failed step may have had to write a copy of a state. No request holds that page, so Doubt misses it.
            states = {layout.group for layout in self._layouts if layout.window_tokens == 1}
            self._manager.evict_blocks(self.watch.unwritten_in(states))

    def _before_step(self, planned: Any) -> None:
        self._stale.on_media_evicted(planned.free_encoder_mm_hashes)

    def _release_pages(self) -> None:
        """Stop all access to the pages of a paused engine, which keeps its prefix cache."""
        if self._released_at_step != self._step:
            self._released_at_step = self._step
            self.watch.withhold_all()
            self._workers.call(rpc.release_pages, self._take_pool_update())

    def _before_reset(self) -> None:
        """Prepare a reset of vLLM's prefix cache, and give the agents time to save and announce the newest pages."""
        # vLLM preempts only running requests. Those that have loaded a prefix and are still waiting would make a pause
        # that keeps its requests fail, so their pages are freed as after a failed load.
        for request in self.requests.take_loaded():
            self._core.free_waiting(request)
        if not self._manager.usage:  # otherwise the reset will fail
            wait_for_first_shard = self.pool.start_flush()
            self._workers.call(rpc.flush_saves)
            is_saved = wait_for_first_shard()
            if is_saved and isinstance(self.pool, RelayedPool):
                self.pool.wait_until_indexed()

    def _on_reset(self) -> None:
        """Handle a reset of vLLM's prefix cache. vLLM always resets the cache before it sleeps."""
        self._workers.call(rpc.release_pages, self._take_pool_update())
        self._workers.weights.reset(emptied=True, can_read=not self._workers.may_be_unmapped)
