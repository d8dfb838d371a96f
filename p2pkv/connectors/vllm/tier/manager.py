"""``P2PKVTier``, the secondary offloading tier that ``P2PKVOffloadingConnector`` adds to vLLM.

vLLM copies computed KV blocks from the GPU into its primary tier, which is a shared memory region, and then asks
``P2PKVTier`` to store them. ``P2PKVTier`` passes the region's file descriptors to the node's agent once. Afterwards it
sends only block hashes and the blocks' slot indexes in the region. The agent copies the data between the region, its
own host memory cache and its peers.

Connecting to the agent happens in the background, and all other work runs on the scheduler thread. If vLLM also polls
tiers between steps, calls may come from a second thread, but never concurrently. The tier guarantees the following:

* Calls block in only four cases. The constructor waits once for the agent, up to the client's timeout.
  :meth:`P2PKVTier.drain_jobs` waits for in-flight jobs. The lookups of one step may wait up to ``lookup_wait_ms`` in
  total, because deferring a request to the next step takes far longer. After a possible weight update, the next
  operation waits for the workers to checksum the weights.
* A request needs one lookup query per KV cache group. A very long request needs further queries, which are sent one per
  step. Lookups return RETRY until the response arrives, and MISS after the timeout.
* Only the prefix that is usable in all KV cache groups is loaded, prefetched and counted as hits (see ``planner``).
* Failures, such as a missing agent, a full queue, a lost job or an evicted block, never fail a request. vLLM recomputes
  blocks that cannot be loaded, and blocks that cannot be stored are skipped.
* If a startup check fails, every lookup misses and every store is skipped (see ``self_test``).
* The number of in-flight jobs and queries is bounded. An idle tier does not cause vLLM to run scheduler steps.
"""

from __future__ import annotations

import contextlib
import inspect
import math
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from vllm.distributed.kv_transfer.kv_connector.v1.offloading.metrics import OffloadingConnectorStats
from vllm.logger import init_logger
from vllm.v1.kv_offload.base import (
    LookupResult,
    OffloadingMetricMetadata,
    OffloadingSpec,
    OffloadKey,
    ReqContext,
    RequestOffloadingContext,
    ScheduleEndContext,
    get_offload_block_hash,
    get_offload_group_idx,
)
from vllm.v1.kv_offload.tiering.base import JobResult as TierJobResult
from vllm.v1.kv_offload.tiering.base import SecondaryTierManager, TransferJob

from p2pkv.client import AgentClient, JobResult
from p2pkv.client.tracing import current_trace, in_trace
from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.link.notice import SharingNotice
from p2pkv.connectors.link.options import parse_options
from p2pkv.connectors.link.prefill_rate import PrefillPace
from p2pkv.connectors.link.saved_reports import SavedReports
from p2pkv.connectors.vllm.common import metrics, versions
from p2pkv.connectors.vllm.common.block_identity import BlockIdentity
from p2pkv.connectors.vllm.common.doubt import Doubt
from p2pkv.connectors.vllm.common.introspection import find_executor, find_vllm_config, is_called_by_engine
from p2pkv.connectors.vllm.common.known_faults import correct_page_copies, guard_cache_manager, guard_known_faults
from p2pkv.connectors.vllm.common.layout import CommonFields, build_layouts, require_shareable, with_weights
from p2pkv.connectors.vllm.common.name_check import check_private_names
from p2pkv.connectors.vllm.common.options import TierOptions
from p2pkv.connectors.vllm.common.prompt_sources import RemoteKV, is_prefilled_remotely
from p2pkv.connectors.vllm.common.retention import AgentSession, Chains, RetentionHints
from p2pkv.connectors.vllm.common.weights_watch import WeightsWatch
from p2pkv.connectors.vllm.common.workers import EngineWorkers
from p2pkv.connectors.vllm.tier import internals
from p2pkv.connectors.vllm.tier.deletions import TierDeletions
from p2pkv.connectors.vllm.tier.lookup import LookupState, LookupTable
from p2pkv.connectors.vllm.tier.planner import LoadPlanner, PlannedTier
from p2pkv.connectors.vllm.tier.region import region_files
from p2pkv.connectors.vllm.tier.restore import LostChunks, PooledChunks
from p2pkv.connectors.vllm.tier.self_test import run_self_test
from p2pkv.connectors.vllm.tier.session import SessionOpener, TierSession
from p2pkv.connectors.vllm.tier.transfers import Transfers
from p2pkv.errors import AgentUnavailable, Busy, ConfigError, P2PKVError
from p2pkv.types import PRIVATE_PREFIX, Layout, Status
from p2pkv.wire.engine import MatchKeys
from p2pkv.wire.engine_types import PrefillRate
from p2pkv.wire.limits import KEYS_MAX
from p2pkv.wire.pages import PagesChanged
from p2pkv.wire.token_sources import TokenSource
from p2pkv.wire.trace import TraceContext

logger = init_logger("vllm.p2pkv")

DRAIN_POLL_S: Final = 0.001
SHUTDOWN_DRAIN_S: Final = 2.0
"""Maximum time in seconds that engine shutdown waits for in-flight KV transfers. Saving the last few blocks does not
justify a longer delay.
"""

POLL_S: Final = 0.05
"""Maximum interval in seconds between polls for the agent's responses while vLLM is looking up KV blocks.

vLLM itself polls only once per scheduler step. A step that scans a long prompt can outlast the lookup timeout, so
without extra polls a lookup could time out with its response unread.
"""

WAITS_MAX: Final = 8
WAIT_S_MIN: Final = 0.00005
"""Minimum duration, in seconds, that is counted for each wait for a lookup response. A scheduler step may wait
``lookup_wait_ms`` in total, and this minimum ensures that the limit is reached even if the clock does not advance.
"""

SLOT_WAIT_FACTOR: Final = 2.0
"""Maximum time that a hit waits for room in a stalled CPU pool, as a multiple of its estimated prefill time."""

PREFETCHES_MAX: Final = 8
PREFETCH_MS: Final = 30_000
"""Timeout in milliseconds for a KV block prefetch that is triggered by a router's hint."""


class P2PKVTier(PlannedTier, SecondaryTierManager):  # type: ignore[misc]
    """A vLLM offloading tier that shares the engine's KV blocks with other engines in the cluster through the node's
    p2pkv agent.

    Args:
        arguments: the positional arguments of vLLM's ``SecondaryTierManager``, which differ between versions.
        client: agent client to use instead of creating one, for tests. The tier closes the client on shutdown.
        layouts: KV cache layouts to use instead of those derived from vLLM's configuration, for tests without vLLM's
            scheduler.
        options: the keyword arguments of ``SecondaryTierManager``, and the fields of ``TierOptions``.

    Raises:
        ConfigError: an option is invalid, or the engine's KV cache cannot be shared.
    """

    # vLLM expects one source per class, but reads this attribute right after each hit. lookup() therefore sets it per
    # block, so that vLLM's metrics distinguish hits at peers from hits at the local agent. vLLM 0.36 reads it once
    # per load, and so attributes a load to the source of its last block.
    cache_hit_source = internals.HIT_SOURCES["peer"]

    def __init__(
        self,
        *arguments: Any,
        client: AgentClient | None = None,
        layouts: dict[int, Layout] | None = None,
        **options: Any,
    ) -> None:
        versions.check_version()
        if options.get("access_mode") is None:
            options.pop("access_mode", None)
        elif not internals.HAS_ACCESS_MODE:
            raise ConfigError("this vLLM version does not support access_mode", hint="Remove it, or run vLLM 0.35.")
        signature = inspect.signature(super().__init__)
        inherited = {name: options.pop(name) for name in signature.parameters if name in options}
        super().__init__(*arguments, **inherited)
        given = signature.bind(*arguments, **inherited).arguments
        self._spec: OffloadingSpec = given["offloading_spec"]
        self._options = parse_options(TierOptions, options, "tier")
        self._weights_name = ""  # identifies the weights after an in-place update
        self._prefill_rate = PrefillPace()
        self._wait_left_s = self._options.lookup_wait_ms / 1000
        self._lookups = LookupTable(deadline_s=self._options.lookup_deadline_ms / 1000)
        self._lost = LostChunks(self._options.lookup_deadline_ms / 1000)
        self._polled_at = time.monotonic()
        self._traces: dict[str, TraceContext] = {}  # of the unfinished requests that are sampled
        self.synthetic_requests: set[str] = set()  # the unfinished ones of p2pkv verify
        self._counted_prompts: set[str] = set()  # the unfinished requests that this engine or a prefiller has counted
        self._postponed: set[tuple[str, int]] = set()  # (request, group) that send no more queries in this step
        self._positions: tuple[str, Mapping[OffloadKey, int]] = ("", {})  # of the request that sent the last query
        self._prefetches: set[int] = set()
        self._retention = RetentionHints(self._agent_session)
        self._notice = SharingNotice(self._options.socket, f"vllm {self._spec.config.engine_id}")
        self._client = client or AgentClient(self._options.socket, name=f"vllm {self._spec.config.engine_id}")
        self._saved = SavedReports(self._client)
        self._planner: LoadPlanner | None = None
        self._deletions: TierDeletions | None = None
        self._common: CommonFields | None = None
        self._remote_kv = RemoteKV(getattr(find_executor(), "vllm_config", None))
        self._has_remote_kv = False  # any later chunk may descend from it, because the CPU pool outlives the pages
        self._disabled, cache = False, ""
        try:
            self._start(given, layouts)
            cache = self._layouts[self._rate_group].model
        except CheckFailed as failed:
            self._disabled = True
            self._notice.disable(failed.check, failed.detail)
        except P2PKVError:
            self._client.close()
            raise
        self._needs_step = self._disabled  # vLLM collects metrics only after a step
        self._stats = metrics.TierStats(cache, self._options.tenant)
        self._transfers = Transfers(
            self._options,
            self._stats,
            block_bytes=self.block_size_bytes,
            on_loaded=self._on_loaded,
            shares=lambda key: not self._has_remote_kv and self._shares(key),
        )

    def _start(self, given: Mapping[str, Any], layouts: dict[int, Layout] | None) -> None:
        """Run the startup checks, connect to the agent, and install the planner. ``given`` has vLLM's arguments."""
        check_private_names("offloading")
        with checking("tier_interface"):
            view = given["parent_ctx"].kv_view if "parent_ctx" in given else given["primary_kv_view"]
        config, kv_cache = find_vllm_config(), internals.find_kv_cache_config()
        scheduler, executor = internals.find_offloading_scheduler(), find_executor()
        engine = internals.find_engine_scheduler()
        if (engine is None or executor is None) and is_called_by_engine():  # the guards of stores need both
            raise CheckFailed("engine_core", "vLLM's scheduler or executor is not among the tier's callers")
        if layouts is None:
            if config is None or kv_cache is None or scheduler is None:
                raise CheckFailed("engine_config", "the tier cannot find vLLM's configuration or offloading scheduler")
            with checking("engine_config"):
                require_shareable(config, kv_cache)
            run_self_test(type(scheduler), self._spec, config, kv_cache)
        with checking("engine_config"):
            weights_change = self._options.new_weights_on_reset
            workers = self._workers = (
                EngineWorkers(executor, weights_change=weights_change) if executor is not None else None
            )
            self._weights = workers.weights if workers else WeightsWatch(lambda: None, notified=not weights_change)
            if not layouts:
                layouts, self._common = build_layouts(
                    self._spec,
                    config,
                    kv_cache,
                    workers,
                    block_bytes=self.block_size_bytes,
                    model=self._options.model,
                    revision=self._options.revision,
                    tenant=self._options.tenant,
                )
            self._layouts = layouts
        # The prefill rate is measured in this group's chunks. Windowed groups have other sizes and store few chunks.
        self._rate_group = min(self._layouts, key=lambda group: bool(self._layouts[group].window_tokens))
        with checking("shared_pool"), region_files(view) as files:
            self._session = SessionOpener(self._client, files=files, slot_bytes=self.block_size_bytes)
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self._session.close)
            installed = internals.installed_identity(scheduler)  # the hooks of one tier serve all
            layout = self._layouts[self._rate_group]
            self._identity: BlockIdentity = installed or BlockIdentity(config, workers, layout, self._options.socket)
            on_failure.callback(self._identity.close)
            if installed is None and engine is not None:
                guard_known_faults(engine, config, kv_cache)
                self._guard_before_first_step(engine, config)
                if workers is not None:
                    correct_page_copies(kv_cache, workers.call)
                self._guard_stores(engine, scheduler, workers)
            self._session.start(self._layouts)
            if self._deletions is not None:
                self._deletions.watch.start()
            on_failure.pop_all()
        if scheduler is not None and installed is None:
            internals.install_identity(scheduler, self._identity)
            self._planner = LoadPlanner(scheduler, len(view))
        if self._common is not None:
            self._notice.postpone_until(self._common.result)

    def _guard_before_first_step(self, engine: Any, config: Any) -> None:
        """Correct the scheduler's ``KVCacheManager``, which vLLM creates after the tier."""
        schedule = engine.schedule
        is_guarded = False

        def guard_and_schedule(*arguments: Any, **named: Any) -> Any:
            nonlocal is_guarded
            if not is_guarded:
                is_guarded = True
                try:
                    guard_cache_manager(engine.kv_cache_manager, config)
                except CheckFailed as failure:
                    self._weights.fail(CheckFailed(failure.check, failure.detail))  # without the traceback's frames
            return schedule(*arguments, **named)

        engine.schedule = guard_and_schedule

    def _guard_stores(self, engine: Any, scheduler: Any, workers: EngineWorkers | None) -> None:
        """Keep wrong KV out of the CPU pool, whose chunks the tier shares."""
        with checking("step_order"):
            for failure in filter(None, workers.call(internals.store_before_steps) if workers else ()):
                raise failure
            internals.suspend_loads_after_resets(engine, scheduler)
        with checking("doubtful_pages"):
            internals.skip_reallocated_states(engine, scheduler)
            internals.forget_freed_pages_on_reset(engine, scheduler)
            internals.skip_incomplete_chunks(scheduler)
            doubt = Doubt(engine, workers, self._identity.make_private)
            internals.install_doubt(scheduler, doubt)
            self._deletions = TierDeletions(
                engine,
                scheduler,
                doubt,
                self._identity.make_private,
                socket=self._options.socket,
                name=f"vllm {self._spec.config.engine_id}",
                layouts=lambda: self._session.wanted_layouts,
                has_transfers=lambda: bool(self._transfers),
            )
            self._client.prepare_connections(self._deletions.watch.catch_up)

    @property
    def layouts(self) -> list[Layout]:
        """The layouts under which the engine shares now. Empty without a session."""
        session = None if self._disabled else self._session.current
        return [] if session is None else [cache.layout for cache in session.caches.values()]

    def _shares(self, key: OffloadKey) -> bool:
        if self._disabled or (self._deletions is not None and self._deletions.pool_is_outdated):
            return False
        return self._identity.shares(get_offload_block_hash(key))

    # --- requests ---

    def on_new_request(self, req_context: ReqContext) -> RequestOffloadingContext:
        """Apply a new request's retention hints, and return an empty offloading context."""
        self._retention.on_new_request(req_context.req_id, req_context.kv_hints, lambda: self._chains(req_context))
        if trace := current_trace():
            self._traces[req_context.req_id] = trace
        if is_prefilled_remotely(req_context.kv_transfer_params):
            self._counted_prompts.add(req_context.req_id)
        if not self._has_remote_kv and self._remote_kv.is_named_by(req_context.kv_transfer_params):
            self._has_remote_kv = True
            logger.info("p2pkv: this engine stores no more blocks, because it cannot verify a prefiller's KV")
        return internals.RequestContext()

    def _chains(self, req_context: ReqContext) -> Chains:
        """Return the hashes of a request's full chunks, by layout."""
        if (session := self._current_session()) is None:
            return []
        chains: dict[int, list[bytes]] = {group: [] for group in session.caches}
        for key, end in sorted(internals.positions_in(req_context).items(), key=lambda item: item[1]):
            group = get_offload_group_idx(key)
            if group in chains and end % self._layouts[group].block_tokens == 0:
                chains[group].append(get_offload_block_hash(key))
        return [(session.caches[group].layout, hashes) for group, hashes in chains.items()]

    def _agent_session(self) -> AgentSession | None:
        session, connection = self._current_session(), self._client.live
        if session is None or connection is None:
            return None
        return AgentSession(connection, [cache.layout for cache in session.caches.values()])

    def lookup(self, key: OffloadKey, req_context: ReqContext) -> LookupResult:
        """Look up a KV block. Return HIT if the local agent or a live peer has the block, RETRY while the lookup is
        pending, and MISS otherwise. vLLM loads every block for which this returns HIT.
        """
        if (result := self.peek(key, req_context)) is LookupResult.HIT:
            self._lookups.promise(req_context.req_id, key)
            source = self._lookups.check(req_context.req_id, key, self._polled_at).label
            self.cache_hit_source = internals.HIT_SOURCES[source]
        return result

    def peek(self, key: OffloadKey, req_context: ReqContext, *, at_any_cost: bool = False) -> LookupResult:
        """Look up a KV block like :meth:`lookup`, but do not count it as a hit.

        With ``at_any_cost``, a block that is faster to recompute than to fetch is also a hit.
        """
        if not self._shares(key):
            return LookupResult.MISS
        answer = self._answer(key, req_context, time.monotonic())
        if answer.is_hit or (at_any_cost and answer is LookupState.RECOMPUTE):
            return LookupResult.HIT if self._lookups.may_load(req_context.req_id, key) else LookupResult.MISS
        return LookupResult.RETRY if answer is LookupState.PENDING else LookupResult.MISS

    def confirm_misses(self, misses: Mapping[int, Sequence[OffloadKey]], req_context: ReqContext) -> bool:
        """Return whether a request may go on without these chunks. If it has waited, look them up again."""
        request_id, now = req_context.req_id, time.monotonic()
        is_due = self._lookups.recheck_is_due(request_id, now) and not self._skips_lookups()
        if is_due and (session := self._current_session()) is not None:
            with contextlib.suppress(P2PKVError):  # the earlier answers remain
                for group, keys in misses.items():
                    if hashes := [get_offload_block_hash(key) for key in self._lookups.misses(request_id, keys)]:
                        query_id = session.caches[group].submit_match(hashes, counted=False)
                        self._lookups.recheck_sent(request_id, query_id, now)
            now = self._wait_while(lambda _: self._lookups.is_rechecking(request_id), now)
        return self._lookups.confirm_misses(request_id, now)

    def slot_wait_s(self, tokens: int) -> float:
        """Return how long a hit of ``tokens`` tokens may wait for room in a stalled CPU pool."""
        return min(SLOT_WAIT_FACTOR * self._prefill_s(tokens), self._options.load_deadline_ms / 1000)

    def record_no_room(self, chunks: int) -> None:
        """Count cached chunks that are recomputed because the CPU pool had no room for them."""
        self._stats.count(metrics.LOAD_FAILURES, chunks, "busy")

    def prefetch(self, keys: Sequence[OffloadKey], req_context: ReqContext) -> None:
        """Start a low-priority fetch of those ``keys`` that a lookup found on peers. The keys belong to one group."""
        now, remote = time.monotonic(), (LookupState.PEER, LookupState.RECOMPUTE)
        hashes = [get_offload_block_hash(k) for k in keys if self._lookups.check(req_context.req_id, k, now) in remote]
        if not hashes or (session := self._current_session()) is None:
            return
        cache = session.caches[get_offload_group_idx(keys[0])]
        for at in range(0, len(hashes), KEYS_MAX):
            if len(self._prefetches) < PREFETCHES_MAX:
                with contextlib.suppress(P2PKVError):  # hints are best effort
                    self._prefetches.add(cache.submit_prefetch(hashes[at : at + KEYS_MAX], deadline_ms=PREFETCH_MS))

    def loaded_keys(self, req_context: ReqContext) -> set[OffloadKey]:
        """Return the chunks that this tier has loaded for a waiting request."""
        return self._lookups.loaded_keys(req_context.req_id)

    def record_hit(self, start: int, end: int, req_context: ReqContext) -> None:
        """Record that this tier's chunks save a request the prefill of the tokens from ``start`` to ``end``.

        The agent counts the full-attention chunks that it delivers. This reports the remaining tokens, whose attention
        chunks the engine already had, but could not use without a checkpoint, a window or an earlier chunk.
        """
        request_id, group, now = req_context.req_id, self._rate_group, time.monotonic()
        size, loaded = self._layouts[group].block_tokens, self._lookups.loaded_keys(request_id)
        tokens = end - start - size * sum(get_offload_group_idx(key) == group for key in loaded)
        if tokens <= 0 or (session := self._current_session()) is None:
            return
        not_queried = [
            get_offload_block_hash(key)
            for key, position in internals.positions_in(req_context).items()
            if start < position <= end
            and position % size == 0
            and get_offload_group_idx(key) == group
            and self._lookups.check(request_id, key, now) is LookupState.UNKNOWN
        ]
        prefill_s = self._prefill_rate.seconds(start // size, max(1, tokens // size))
        hit = PagesChanged([], [], tokens, round(prefill_s * 1e6) if math.isfinite(prefill_s) else 0)
        try:
            for at in range(0, len(not_queried), KEYS_MAX):  # the hit rate's denominator counts only lookups
                hashes = not_queried[at : at + KEYS_MAX]
                session.caches[group].submit_match(hashes, first=start // size + at, attributed=False)
            self._client.connection_now().submit(hit, lambda response: None)
        except P2PKVError as error:
            logger.debug("p2pkv: cannot report %d saved tokens to the agent: %s", tokens, error)

    def record_saved(self, start: int, end: int, req_context: ReqContext) -> None:
        """Count the tokens from ``start`` to ``end`` as saved, unless ``p2pkv verify`` has sent the request."""
        if req_context.req_id not in self.synthetic_requests:
            size, tokens = self._layouts[self._rate_group].block_tokens, end - start
            chunks = -(-tokens // size)
            self._saved.add(tokens, self._prefill_rate.seconds(start // size, chunks) * tokens / (chunks * size))

    def record_prompt(self, request_id: str, sources: Mapping[TokenSource, int]) -> None:
        """Count a prompt's tokens by source, once. A preemption or streamed input can schedule it as new again."""
        if request_id not in self._counted_prompts and request_id not in self.synthetic_requests:
            self._counted_prompts.add(request_id)
            self._saved.add_prompt(sources)

    def record_own_hit(self, cached_tokens: int, req_context: ReqContext) -> None:
        """Send the agent a new prompt that needed no lookup, for its capacity curve and its hot prefixes."""
        request_id = req_context.req_id
        is_excluded = request_id in self._counted_prompts or request_id in self.synthetic_requests
        if is_excluded or self._lookups.was_queried(request_id):
            return
        session = self._current_session()
        connection = self._client.live
        if session is None or connection is None:
            return
        cache = session.caches[self._rate_group]
        chunk_tokens = cache.layout.block_tokens
        hashes = []
        for key, end in internals.positions_in(req_context).items():
            is_cached_chunk = end <= cached_tokens and end % chunk_tokens == 0
            if is_cached_chunk and get_offload_group_idx(key) == self._rate_group:
                hashes.append(get_offload_block_hash(key))
        if hashes:
            report = MatchKeys(cache.namespace, [], False, before=hashes[:KEYS_MAX], for_peer=True)
            with contextlib.suppress(P2PKVError):  # it affects only statistics
                connection.submit(report, lambda response: None)

    def on_schedule_end(self, context: ScheduleEndContext) -> None:
        """End a scheduler step, and drop the lookup results of requests that were scheduled or preempted."""
        now = time.monotonic()
        self._wait_left_s = self._options.lookup_wait_ms / 1000
        self._postponed.clear()
        self._prefill_rate.stepped(now)
        self._needs_step = False
        if context.new_req_ids and self._notice.check:
            self._current_session()  # clears the notice after a reset, also if no prompt is long enough for a lookup
        if self._planner is not None:
            self._planner.end_step(context.new_req_ids, context.preempted_req_ids)
            self._saved.send()
        for request_id in context.new_req_ids:
            self._lookups.scheduled(request_id)
            self._prefill_rate.scheduled(request_id, now)
            self._retention.on_scheduled(request_id)
        for request_id in context.preempted_req_ids:
            self._lookups.scheduled(request_id)
            self._prefill_rate.finished(request_id)
            self._positions = ("", {})  # the request's output has added keys

    def on_request_finished(self, req_context: ReqContext) -> None:
        """Drop the state of a finished request. The request's in-flight loads and stores run to completion."""
        self._retention.on_finished(req_context.req_id)
        self.synthetic_requests.discard(req_context.req_id)
        self._counted_prompts.discard(req_context.req_id)
        self._traces.pop(req_context.req_id, None)
        if self._planner is not None:
            self._planner.forget(req_context.req_id)
        self._lookups.finished(req_context.req_id)
        self._prefill_rate.finished(req_context.req_id)

    def _answer(self, key: OffloadKey, req_context: ReqContext, now: float) -> LookupState:
        """Return a block's lookup state, after querying the agent if necessary. The result is never UNKNOWN."""
        if now - self._polled_at > POLL_S:
            self._poll_agent()
        answer = self._lookups.check(req_context.req_id, key, now)
        if answer.is_hit:
            return answer
        if answer is LookupState.UNKNOWN:
            if (req_context.req_id, get_offload_group_idx(key)) in self._postponed:
                return LookupState.PENDING
            if not self._send_query(key, req_context, now):
                return LookupState.PENDING
            now = self._wait_while(
                lambda at: self._lookups.check(req_context.req_id, key, at) is LookupState.PENDING, now
            )
            answer = self._lookups.check(req_context.req_id, key, now)
        if self._lookups.timeouts:
            self._stats.count(metrics.LOOKUP_FAILURES, self._lookups.timeouts, "timeout")
            self._lookups.timeouts = 0
        return LookupState.MISS if answer is LookupState.UNKNOWN else answer

    def _send_query(self, key: OffloadKey, req_context: ReqContext, now: float) -> bool:
        """Send the agent a lookup query for ``key`` and for the block keys that vLLM will look up next. Return False if
        the query must be retried in the next scheduler step.
        """
        request_id, group, suffix = req_context.req_id, get_offload_group_idx(key), key[-4:]
        if self._positions[0] != request_id or key not in self._positions[1]:
            self._positions = request_id, internals.positions_in(req_context)
        known, size = self._positions[1], self._layouts[group].block_tokens
        # A partial tail ends inside a chunk. Tails are alternatives, not a chain, and vLLM tries the longest first.
        is_tail = known.get(key, 0) % size > 0
        positions = {k: end for k, end in known.items() if k.endswith(suffix) and (end % size > 0) is is_tail}
        if is_tail:
            positions = dict(sorted(positions.items(), key=lambda item: item[1]))
        elif positions and group == self._rate_group:
            self._prefill_rate.set_prompt_blocks(request_id, len(positions))
        windowed = is_tail or bool(self._layouts[group].window_tokens)
        keys = self._lookups.keys_to_query(request_id, key, positions, group, windowed=windowed)
        is_chain = keys[0] == key and not windowed
        if len(keys) > KEYS_MAX:
            keys = keys[:KEYS_MAX] if is_chain else keys[-KEYS_MAX:]
            self._postponed.add((request_id, group))
        session, first = self._current_session(), self._position_of(keys[0], req_context)
        hashes = [get_offload_block_hash(k) for k in keys]
        try:
            if session is None:
                raise AgentUnavailable("the offloading tier is not connected to the agent")
            if self._skips_lookups():
                raise Busy("the agent has not responded to an earlier lookup")
            if self._planner is not None:
                self._saved.send()
            pace = self._rate_from(key, req_context) if is_chain else PrefillRate()
            before = _preceding_hashes(key, positions, first) if is_chain else []
            counted, synthetic = not self._lookups.repeats(request_id), request_id in self.synthetic_requests
            with in_trace(self._traces.get(request_id) if counted else None):
                query_id = session.caches[group].submit_match(
                    hashes, pace=pace, first=first, before=before, counted=counted, synthetic=synthetic
                )
        except P2PKVError as error:
            if isinstance(error, Busy) and self._lookups.expects_response() and not self._skips_lookups():
                self._postponed.add((request_id, group))  # earlier queries fill the socket
                return False
            self._stats.count(metrics.LOOKUP_FAILURES, len(keys), self._stats.failure_reason(error))
            self._lookups.query_not_sent(request_id, keys)
        else:
            prefill_s = (
                self._prefill_rate.seconds(first, len(keys))
                if is_chain
                else self._prefill_s(positions.get(keys[-1], 0))
            )
            self._lookups.query_sent(request_id, keys, query_id, now, prefill_s)
        return True

    def _skips_lookups(self) -> bool:
        """Return whether the agent has been silent for so long that no further request should wait for it."""
        return self._client.silent_s() > self._options.lookup_deadline_ms / 1000

    def _wait_while(self, is_pending: Callable[[float], bool], now: float) -> float:
        """Wait for the agent's responses while ``is_pending`` holds for the current time, and return that time. The
        wait is limited to what remains of ``lookup_wait_ms`` in this scheduler step.
        """
        for _ in range(WAITS_MAX):  # responses for other requests may arrive first
            if self._wait_left_s <= 0.0 or not is_pending(now):
                break
            self._poll_agent(self._wait_left_s * 1000)
            until = time.monotonic()
            self._wait_left_s -= max(until - now, WAIT_S_MIN)
            now = until
        return now

    def _prefill_s(self, tokens: int) -> float:
        """Return the estimated prefill time in seconds for a prompt of ``tokens`` tokens."""
        return self._prefill_rate.seconds(0, max(1, tokens // self._layouts[self._rate_group].block_tokens))

    def _rate_from(self, key: OffloadKey, req_context: ReqContext) -> PrefillRate:
        """Return the engine's measured prefill rate at the given block's position in the prompt. If the ``cost_aware``
        option is disabled, the rate is reported as unknown.
        """
        return self._prefill_rate.of(self._position_of(key, req_context)) if self._options.cost_aware else PrefillRate()

    def _position_of(self, key: OffloadKey, req_context: ReqContext) -> int:
        """Return the zero-based position of a KV block within its prompt, or 0 if vLLM does not report the position."""
        end: int = req_context.get_offload_key_position(key) or 0
        return max(0, end // self._layouts[get_offload_group_idx(key)].block_tokens - 1)

    # --- jobs ---

    def submit_store(self, job_metadata: TransferJob) -> None:
        """Submit a store job, in which the agent copies KV blocks out of vLLM's primary (CPU) tier. A job that cannot
        be started fails immediately.
        """
        if self._disabled:
            self._transfers.finished.append(TierJobResult(job_metadata.job_id, success=False))
            return
        keys, context = job_metadata.keys, job_metadata.req_context
        reused = self._planner.divert_reused(keys, context, self) if self._planner is not None else set()
        self._record_prefill([key for key in keys if key not in reused], context)
        self._transfers.submit(job_metadata, self._current_session(), None, skipped=reused)

    def restore(self, chunks: PooledChunks) -> None:
        """Look up chunks of the CPU pool, so that a later step stores those that the cell has lost."""
        writable = not internals.HAS_ACCESS_MODE or (self.access_mode.can_write and self._spec.access_mode.can_write)
        if writable and (session := self._current_session()) is not None:
            self._lost.look_up(session.caches[get_offload_group_idx(chunks.keys[0])], chunks, time.monotonic())

    def serve_external_requests(self, parent: Any) -> None:
        """Store the chunks that the cell has lost. vLLM calls this once per step."""
        for keys, context in self._lost.take():
            self._transfers.submit(internals.make_store_job(parent, keys, context), self._current_session(), None)

    def _record_prefill(self, keys: Iterable[OffloadKey], req_context: ReqContext) -> None:
        """Record how long a request's new blocks took to compute."""
        positions = [
            self._position_of(key, req_context) for key in keys if get_offload_group_idx(key) == self._rate_group
        ]
        if not positions:
            return
        self._prefill_rate.computed(req_context.req_id, min(positions), len(positions), time.monotonic())

    def submit_load(self, job_metadata: TransferJob) -> None:
        """Submit a load job, in which the agent copies KV blocks into vLLM's primary (CPU) tier. A job that cannot be
        started fails immediately.
        """
        req_context = job_metadata.req_context
        if not internals.allocate_slots(job_metadata):
            self._transfers.finished.append(TierJobResult(job_metadata.job_id, success=True))  # as vLLM requires
            return
        self._lookups.loading(req_context.req_id)
        if self._planner is not None:
            self._saved.send()
        session = self._current_session()
        trace = self._traces.get(req_context.req_id)
        self._transfers.submit(job_metadata, session, lambda key: self._rate_from(key, req_context), trace=trace)

    def _on_loaded(self, request_id: str, done: list[OffloadKey], failed: list[OffloadKey]) -> None:
        self._prefill_rate.loaded(request_id, time.monotonic())
        self._lookups.loaded(request_id, done)
        self._lookups.load_failed(request_id, failed)

    def get_finished_jobs(self) -> Iterable[TierJobResult]:
        """Process the agent's pending job results and lookup responses, and return the load and store jobs that have
        finished since the last call.
        """
        self._poll_agent()
        finished, self._transfers.finished = self._transfers.finished, []
        return finished

    def has_pending_work(self) -> bool:
        """Return whether any load or store job is in flight or has an uncollected result. If True, vLLM must keep
        running scheduler steps. The lookups of waiting requests are not counted, because those already keep the
        scheduler running.
        """
        in_flight = bool(self._transfers or self._transfers.finished)
        return in_flight or self._needs_step or self._lost.is_pending(time.monotonic())

    def drain_jobs(self) -> None:
        """Block until all load and store jobs have finished, then check whether the model weights have changed. vLLM
        calls this when it resets its prefix cache.
        """
        if self._disabled:
            return
        self._drain(until=None)
        if self._planner is not None:
            self._planner.reset()
        if self._deletions is None or not self._deletions.is_resetting:
            self._weights.reset(emptied=internals.accelerator_was_reset())

    def _current_session(self) -> TierSession | None:
        """Return the agent session for the current model weights, or None if the session is not ready. If the weights
        have changed, or their files have been hashed, a new session is opened in the background.
        """
        name = None if self._disabled else self._weights.use()
        if name is None:
            return None
        is_newly_identified = self._adopt_identity()
        if is_newly_identified or name != self._weights_name:
            self._weights_name = name
            is_identified = self._common is None or self._common.is_final
            problem = self._weights.problem
            if problem is not None:
                self._notice.disable(problem.check, problem.detail)
            elif is_identified:
                self._notice.clear()
            self._session.restart(
                {group: with_weights(layout, name) if name else layout for group, layout in self._layouts.items()},
                shared=is_identified and not name.startswith(PRIVATE_PREFIX),
            )
        return self._session.current

    def _adopt_identity(self) -> bool:
        """Replace the private layouts with which the engine has started, if it can. Return whether it just has."""
        common = self._common
        if common is None or common.is_final or (common.result.done() and common.result.exception()):
            return False  # the notice reports a failure, and the layouts stay private
        is_engine_thread = threading.get_ident() == self._weights.engine_thread
        with contextlib.suppress(CheckFailed):
            if common.update(may_call_workers=is_engine_thread):
                self._layouts = {group: layout.replace(**common.fields) for group, layout in self._layouts.items()}
        return common.is_final

    def shutdown(self) -> None:
        """Wait briefly for in-flight KV transfers to finish, then disconnect from the agent. The agent drops any
        unfinished jobs.
        """
        self._drain(until=time.monotonic() + SHUTDOWN_DRAIN_S)
        self._notice.close()
        if self._deletions is not None:
            self._deletions.watch.close()
        if not self._disabled:
            self._identity.close()
            self._session.close()
        self._client.close()

    def _drain(self, *, until: float | None) -> None:
        while self._transfers and (until is None or time.monotonic() < until):
            self._poll_agent()
            if self._transfers:
                time.sleep(DRAIN_POLL_S)

    def _poll_agent(self, timeout_ms: float = 0) -> None:
        updates = self._client.poll(timeout_ms)
        self._polled_at = now = time.monotonic()
        for update in updates:
            if self._lost.on_response(update):
                continue
            if update.kind == "match":
                self._on_lookup_response(update, now)
            elif update.kind == "prefetch":
                self._prefetches.discard(update.job_id)
            else:
                self._stats.record_agent_state(not update.lost, self._client.node)
                self._transfers.on_job_result(update, now)
        if self._transfers:
            self._transfers.fail_overdue_loads(self._client, now)

    def _on_lookup_response(self, update: JobResult, now: float) -> None:
        self._stats.record_agent_state(not update.lost, self._client.node)
        if update.lost:
            self._stats.count(metrics.LOOKUP_FAILURES, self._lookups.lost(update.job_id), "lost")
            return
        # A block's source is meaningful only if the block is present.
        sources: list[str | None] = [
            source if ok else "recompute" if status == Status.RECOMPUTE else None
            for ok, source, status in zip(update.ok, update.sources, update.statuses, strict=True)
        ]
        waited_s = self._lookups.record_response(update.job_id, sources, now)
        if waited_s is not None:
            self._stats.observe(metrics.LOOKUP_SECONDS, waited_s)

    # --- metrics ---

    @classmethod
    def build_metric_definitions(cls, extra_config: dict[str, Any]) -> dict[str, OffloadingMetricMetadata]:
        """Return the definitions of the tier's metrics, for vLLM's ``/metrics``."""
        return metrics.definitions()

    def get_stats(self) -> OffloadingConnectorStats | None:
        """Return the metrics observed since the last call."""
        for result, blocks in self._lookups.found.items():
            self._stats.count(metrics.LOOKUP_BLOCKS, blocks, result)
        self._lookups.found.clear()
        self._stats.count(metrics.LOAD_FAILURES, self._lookups.evicted, "evicted")
        self._lookups.evicted = 0
        self._stats.record_layouts(self.layouts)
        self._stats.record_failed_check(self._notice.check)
        return self._stats.take()


# A new abstract method in vLLM then fails the check tier_interface, instead of stopping the engine.
P2PKVTier.__abstractmethods__ = frozenset()


def _preceding_hashes(key: OffloadKey, positions: Mapping[OffloadKey, int], count: int) -> list[bytes]:
    """Return the hashes of the ``count`` KV blocks that precede the block ``key`` in its prompt, or an empty list if
    the hashes are unknown. The hashes are sent to the agent as input to its eviction policy.
    """
    if not 0 < count <= KEYS_MAX:
        return []
    end = positions.get(key, 0)
    hashes = [get_offload_block_hash(k) for k, position in positions.items() if position < end]
    return hashes if len(hashes) == count else []
