"""p2pkv's connectors for vLLM 0.32 to 0.35, and the secondary tier behind ``P2PKVOffloadingConnector``.

    --kv-transfer-config '{"kv_connector": "P2PKVOffloadingConnector", "kv_role": "kv_both",
        "kv_connector_module_path": "p2pkv.connectors.vllm"}'

vLLM copies finished blocks from the accelerator into its primary tier, a region of shared memory, and offers them here;
the tier hands the region's descriptors to the node's agent once, and from then on passes block hashes and slot numbers
only: the agent moves the bytes between the region, its own memory and its peers.

What holds (all of it runs on the scheduler's thread, except the session's opening; beside a tier that vLLM also polls
between steps it may be another thread, one at a time):

* No call waits for anybody, but the constructor (once, for the client's deadline) and :meth:`P2PKVTier.drain_jobs`; and
  a step's lookups may wait for a millisecond in all (``lookup_wait_ms``), since to be answered a step later costs far
  more. After a call that may have changed the weights, the next use waits for the workers' checksum of them.
* A request is asked for with one message per KV-cache group, a very long one with one more in each step. Until the
  answer is there its keys are RETRY, after the deadline MISS.
* Whatever fails (no agent, queue full, job lost, block gone) becomes a MISS that vLLM computes, or a block not stored.
* Open jobs and questions are bounded; with none open, the tier asks for no scheduler steps.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from p2pkv.connectors._vllm_hints import wants_prefetch
from p2pkv.connectors._vllm_lookup import Answer, LookupTable
from p2pkv.connectors._vllm_options import TierOptions
from p2pkv.connectors._vllm_pace import PrefillPace
from p2pkv.connectors._vllm_region import region_files
from p2pkv.connectors._vllm_session import AgentWatch, Session, SessionKeeper, connect
from p2pkv.connectors.options import options_of
from p2pkv.errors import AgentUnavailable, Busy, ConfigError, P2PKVError
from p2pkv.types import Layout, Status
from p2pkv.wire.engine_types import Pace
from p2pkv.wire.limits import KEYS_MAX

try:
    from vllm.distributed.kv_transfer.kv_connector.v1.offloading.metrics import OffloadingConnectorStats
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
    from vllm.v1.metrics.cache_hit_source import CacheHitSource

    from p2pkv.connectors import _vllm_metrics as metrics
    from p2pkv.connectors import _vllm_versions as versions
    from p2pkv.connectors._vllm_engine import (
        accelerator_was_reset,
        find_executor,
        find_kv_cache_config,
        find_vllm_config,
        positions_in,
    )
    from p2pkv.connectors._vllm_layout import layouts_of, with_weights
    from p2pkv.connectors._vllm_offloading import P2PKVOffloadingConnector
    from p2pkv.connectors._vllm_transfers import Transfers
    from p2pkv.connectors._vllm_workers import OWN, WeightsWatch, Workers
    from p2pkv.connectors.vllm_pages.connector import P2PKVConnector
except ImportError as error:
    raise ConfigError(
        f"this vLLM has no place for p2pkv's tier: {error}", hint="Run vLLM 0.32 to 0.35, or a newer p2pkv."
    ) from error

if TYPE_CHECKING:
    from p2pkv.client import AgentClient, Cache, JobResult

__all__ = ["P2PKVConnector", "P2PKVOffloadingConnector", "P2PKVTier"]

DRAIN_POLL_S: Final = 0.001
SHUTDOWN_DRAIN_S: Final = 2.0
"""How long a leaving engine waits for its last stores. They are worth little more than that."""

POLL_S: Final = 0.05
"""vLLM polls its tiers once per step, and a step that scans a long prompt can outlast the lookup deadline."""

WAITS_MAX: Final = 8
WAIT_S_MIN: Final = 0.00005
"""Of one step's waits, however little time passed: a clock that stands still must not make it wait for ever."""

PREFETCHES_MAX: Final = 8
PREFETCH_MS: Final = 30_000
"""Of what routers want to be on this host: more of it at once is not asked for."""

_SOURCES: Final = {Answer.LOCAL: CacheHitSource.HOST, Answer.PEER: CacheHitSource.P2P}


class P2PKVTier(SecondaryTierManager):  # type: ignore[misc]
    """Shares this engine's KV blocks with the fleet through the node's p2pkv agent.

    Args:
        offloading_spec: vLLM's offloading spec, ``TieringOffloadingSpec`` or a subclass of it.
        primary_kv_view: the primary tier's memory, shape (chunks, bytes per chunk); vLLM's.
        tier_type: this class's name, as in the configuration.
        backpressure_detector: vLLM's, if one was configured.
        access_mode: vLLM's option (from 0.35 on): "read" loads only, "write" stores only, "readwrite".
        client: stands in for the connection to the agent in tests; owned by the tier from then on.
        layouts: stands in for the layouts found from vLLM's configuration, in tests.
        options: see :class:`~p2pkv.connectors._vllm_options.TierOptions`.

    Raises:
        ConfigError: an option is wrong, or the engine's KV cache cannot be shared; says why.
        LayoutMismatch: the agent has this model's cache under a layout that conflicts.
    """

    # One source per class is what vLLM asks for; it reads the attribute right after each hit, so lookup() sets it to
    # where that block is, and vLLM's own metrics tell a peer's blocks from the local agent's.
    cache_hit_source = CacheHitSource.P2P

    def __init__(
        self,
        offloading_spec: OffloadingSpec,
        primary_kv_view: memoryview,
        tier_type: str,
        backpressure_detector: Any = None,
        *,
        access_mode: Any = None,
        client: AgentClient | None = None,
        layouts: dict[int, Layout] | None = None,
        **options: Any,
    ) -> None:
        versions.check_version(type(self))
        if access_mode is not None and not versions.HAS_ACCESS_MODE:
            raise ConfigError("this vLLM has no access_mode", hint="Leave it out, or run vLLM 0.35.")
        modes = {} if access_mode is None else {"access_mode": access_mode}
        super().__init__(offloading_spec, primary_kv_view, tier_type, backpressure_detector, **modes)
        self._options = options_of(TierOptions, options, "tier")
        executor = find_executor()
        weights_change = self._options.new_weights_on_reset
        self._workers = workers = Workers(executor, weights_change=weights_change) if executor is not None else None
        self._weights = workers.weights if workers else WeightsWatch(lambda: None, told=not weights_change)
        self._weights_name = ""  # of what they were changed to in place
        self._layouts = layouts or layouts_of(
            offloading_spec,
            find_vllm_config(),
            find_kv_cache_config(),
            workers,
            block_bytes=self.block_size_bytes,
            model=self._options.model,
            revision=self._options.revision,
            tenant=self._options.tenant,
        )
        self._pace = PrefillPace()
        # The pace is in this group's chunks: windowed groups have other sizes, and store only a few of theirs.
        self._paced = min(self._layouts, key=lambda group: bool(self._layouts[group].window_tokens))
        self._wait_left_s = self._options.lookup_wait_ms / 1000
        self._lookups = LookupTable(
            deadline_s=self._options.lookup_deadline_ms / 1000,
            promised_max=len(primary_kv_view),
            turn_s=self._options.load_deadline_ms / 1000,
        )
        self._polled_at = time.monotonic()
        self._postponed: set[tuple[str, int]] = set()  # requests and groups that ask no more in this step
        self._hinted: dict[int, tuple[Cache, list[bytes]]] = {}  # questions about blocks that a router wants here
        self._prefetches: set[int] = set()
        self._stats = metrics.TierStats(next(iter(self._layouts.values())).model, self._options.tenant)
        self._transfers = Transfers(
            self._options, self._stats, block_bytes=self.block_size_bytes, on_loaded=self._loaded
        )
        self._client = client or connect(self._options.socket, offloading_spec.config.engine_id)
        try:
            with region_files(primary_kv_view) as files:
                self._session = SessionKeeper(self._client, files=files, slot_bytes=self.block_size_bytes)
            try:
                self._session.start(self._layouts)
            except P2PKVError:
                self._session.close()
                raise
        except P2PKVError:
            self._client.close()
            raise
        self._agent_watch = AgentWatch(self._client)

    # --- requests ---

    def on_new_request(self, req_context: ReqContext) -> RequestOffloadingContext:
        """Nothing is known of a request before its first lookup."""
        return versions.RequestContext()

    def lookup(self, key: OffloadKey, req_context: ReqContext) -> LookupResult:
        """HIT if the agent has the block or knows a live peer that has it; RETRY while it has not answered yet."""
        now = time.monotonic()
        if now - self._polled_at > POLL_S:
            self._take_updates()
        answer = self._lookups.check(req_context.req_id, key, now)
        if answer is Answer.UNKNOWN:
            if (req_context.req_id, get_offload_group_idx(key)) in self._postponed:
                return LookupResult.RETRY
            if not self._ask(key, req_context, now):
                return LookupResult.RETRY
            answer = self._await_answer(req_context.req_id, key, now)
        if self._lookups.timeouts:
            self._stats.count(metrics.LOOKUP_FAILURES, self._lookups.timeouts, "timeout")
            self._lookups.timeouts = 0
        if answer is Answer.PENDING or (answer.is_hit and not self._lookups.has_room(req_context.req_id, now)):
            return LookupResult.RETRY
        if not answer.is_hit or not self._lookups.promise(req_context.req_id, key):
            return LookupResult.MISS
        self.cache_hit_source = _SOURCES[answer]
        return LookupResult.HIT

    def on_schedule_end(self, context: ScheduleEndContext) -> None:
        """What was known of a request is out of date once it is scheduled or preempted."""
        now = time.monotonic()
        self._wait_left_s = self._options.lookup_wait_ms / 1000
        self._postponed.clear()
        self._pace.stepped(now)
        if self._workers is not None:
            self._lookups.running(self._workers.running)  # in the step before: this one has only been planned
        for request_id in context.new_req_ids:
            self._lookups.scheduled(request_id)
            self._pace.scheduled(request_id, now)
        for request_id in context.preempted_req_ids:
            self._lookups.scheduled(request_id)
            self._pace.finished(request_id)

    def on_request_finished(self, req_context: ReqContext) -> None:
        """Forget the request. Its jobs in flight go on to their end."""
        self._lookups.finished(req_context.req_id)
        self._pace.finished(req_context.req_id)

    def _ask(self, key: OffloadKey, req_context: ReqContext, now: float) -> bool:
        """Ask for a key and those that vLLM will look up next. Returns False if that has to wait for the next step."""
        request_id, group, suffix = req_context.req_id, get_offload_group_idx(key), key[-4:]
        positions = {k: position for k, position in positions_in(req_context).items() if k.endswith(suffix)}
        if positions and group == self._paced:
            self._pace.asked(request_id, len(positions))
        windowed = bool(self._layouts[group].window_tokens)
        keys = self._lookups.to_ask(request_id, key, positions, group, windowed=windowed)
        is_chain = keys[0] == key and not windowed
        if len(keys) > KEYS_MAX:
            keys = keys[:KEYS_MAX] if is_chain else keys[-KEYS_MAX:]
            self._postponed.add((request_id, group))
        session, first = self._session_of_own_weights(), self._position_of(keys[0], positions)
        hashes = [get_offload_block_hash(k) for k in keys]
        try:
            if session is None:
                raise AgentUnavailable("no session with the agent")
            if self._lookups.silent(now):
                raise Busy("the agent has not answered an earlier question")
            pace = self._pace_from(key, positions) if is_chain else Pace()
            before = _before(key, positions, first) if is_chain else []
            question = session.caches[group].submit_match(hashes, pace=pace, first=first, before=before)
        except P2PKVError as error:
            if isinstance(error, Busy) and self._lookups.expects_answer(now):  # earlier questions fill the socket
                self._postponed.add((request_id, group))
                return False
            self._stats.count(metrics.LOOKUP_FAILURES, len(keys), self._stats.refusal(error))
            self._lookups.refused(request_id, keys)
        else:
            worth_s = self._pace.seconds(first, len(keys)) if is_chain else self._prefill_s(positions.get(keys[-1], 0))
            self._lookups.asked(request_id, keys, question, now, worth_s)
            if wants_prefetch(req_context.kv_hints):
                self._hinted[question] = (session.caches[group], hashes)
        return True

    def _await_answer(self, request_id: str, key: OffloadKey, now: float) -> Answer:
        """Give an answer that is on its way the moment that it takes, as far as this step may still wait."""
        answer = self._lookups.check(request_id, key, now)
        for _ in range(WAITS_MAX):  # what comes first may be another's
            if answer is not Answer.PENDING or self._wait_left_s <= 0.0:
                break
            self._take_updates(self._wait_left_s * 1000)
            until = time.monotonic()
            self._wait_left_s -= max(until - now, WAIT_S_MIN)
            now = until
            answer = self._lookups.check(request_id, key, now)
        return answer

    def _prefill_s(self, tokens: int) -> float:
        """Return the time that computing a prompt of this length would take."""
        return self._pace.seconds(0, max(1, tokens // self._layouts[self._paced].block_tokens))

    def _pace_from(self, key: OffloadKey, positions: Mapping[OffloadKey, int]) -> Pace:
        """What computing takes from a block on; unknown, too, where costs are not to decide."""
        return self._pace.of(self._position_of(key, positions)) if self._options.cost_aware else Pace()

    def _position_of(self, key: OffloadKey, positions: Mapping[OffloadKey, int]) -> int:
        """A block's place in its chain, as far as vLLM tells."""
        return max(0, positions.get(key, 0) // self._layouts[get_offload_group_idx(key)].block_tokens - 1)

    # --- jobs ---

    def submit_store(self, job_metadata: TransferJob) -> None:
        """Have the agent copy the slots' blocks. If it cannot take them now, the job ends at once, as not stored."""
        self._note_computed(job_metadata)
        self._lookups.running([job_metadata.req_context.req_id])
        self._transfers.submit(job_metadata, self._session_of_own_weights(), None)

    def _note_computed(self, metadata: TransferJob) -> None:
        """Record how long a request's new blocks took to compute."""
        known = positions_in(metadata.req_context)
        positions = [
            self._position_of(key, known) for key in metadata.keys if get_offload_group_idx(key) == self._paced
        ]
        if not positions:
            return
        self._pace.computed(metadata.req_context.req_id, min(positions), len(positions), time.monotonic())

    def submit_load(self, job_metadata: TransferJob) -> None:
        """Have the agent bring blocks into the slots. If it cannot start now, the job ends at once, as failed."""
        self._lookups.loading(job_metadata.req_context.req_id)
        positions = positions_in(job_metadata.req_context)
        session = self._session_of_own_weights()
        self._transfers.submit(job_metadata, session, lambda key: self._pace_from(key, positions))

    def _loaded(self, request_id: str, done: list[OffloadKey], failed: list[OffloadKey]) -> None:
        self._pace.loaded(request_id, time.monotonic())
        self._lookups.loaded(request_id, done)
        self._lookups.load_failed(request_id, failed)

    def get_finished_jobs(self) -> Iterable[TierJobResult]:
        """The jobs that ended since the last call; also takes in the answers to lookups."""
        self._take_updates()
        finished, self._transfers.finished = self._transfers.finished, []
        return finished

    def has_pending_work(self) -> bool:
        """Only jobs need steps: a request whose lookup is open waits in vLLM's queue, which makes the steps itself."""
        return bool(self._transfers or self._transfers.finished)

    def drain_jobs(self) -> None:
        """Block until no job is open (vLLM calls this to reset its cache), then see which weights there are now."""
        self._drain(until=None)
        self._weights.reset(emptied=accelerator_was_reset())

    def _session_of_own_weights(self) -> Session | None:
        """To ask for blocks, load or store them: with whom, follows from the weights that there are now."""
        name = self._weights.use()
        if name is None:
            return None
        if name != self._weights_name:
            self._weights_name = name
            self._session.restart(
                {group: with_weights(layout, name) if name else layout for group, layout in self._layouts.items()},
                shared=not name.startswith(OWN),
            )
        return self._session.current

    def shutdown(self) -> None:
        """Let the last stores end for a moment, then leave the agent. The agent drops what is still open."""
        self._drain(until=time.monotonic() + SHUTDOWN_DRAIN_S)
        self._agent_watch.close()
        self._session.close()
        self._client.close()

    def _drain(self, *, until: float | None) -> None:
        while self._transfers and (until is None or time.monotonic() < until):
            self._take_updates()
            if self._transfers:
                time.sleep(DRAIN_POLL_S)

    def _take_updates(self, timeout_ms: float = 0) -> None:
        updates = self._client.poll(timeout_ms)
        self._polled_at = now = time.monotonic()
        for update in updates:
            if update.kind == "match":
                self._answered(update, now)
            elif update.kind == "prefetch":
                self._prefetches.discard(update.job_id)
            else:
                self._stats.agent_answers(not update.lost, self._client.node)
                self._transfers.progressed(update, now)
        if self._transfers:
            self._transfers.look_for_late(now)

    def _prefetch(self, update: JobResult) -> None:
        """Have the agent pull what peers have of the blocks that a router wants here, behind all that is waited for."""
        cache, hashes = self._hinted.pop(update.job_id)
        if update.lost:
            return
        at_peers = [
            key
            for key, source, status in zip(hashes, update.sources, update.statuses, strict=True)
            if source == "peer" or status == Status.RECOMPUTE
        ]
        if at_peers and len(self._prefetches) < PREFETCHES_MAX:
            with contextlib.suppress(P2PKVError):  # it was a hint
                self._prefetches.add(cache.submit_prefetch(at_peers, deadline_ms=PREFETCH_MS))

    def _answered(self, update: JobResult, now: float) -> None:
        self._stats.agent_answers(not update.lost, self._client.node)
        if update.job_id in self._hinted:
            self._prefetch(update)
        if update.lost:
            self._stats.count(metrics.LOOKUP_FAILURES, self._lookups.lost(update.job_id), "lost")
            return
        # "present" is what counts; where is only known of blocks that are.
        sources = [source if ok else None for ok, source in zip(update.ok, update.sources, strict=True)]
        waited_s = self._lookups.answered(update.job_id, sources, now)
        if waited_s is not None:
            self._stats.observe(metrics.LOOKUP_SECONDS, waited_s)
            recompute = update.statuses.count(Status.RECOMPUTE)
            answers = {"local": sources.count("local"), "peer": sources.count("peer"), "recompute": recompute}
            for result, blocks in {**answers, "miss": len(sources) - sum(answers.values())}.items():
                self._stats.count(metrics.LOOKUP_BLOCKS, blocks, result)

    # --- metrics ---

    @classmethod
    def build_metric_definitions(cls, extra_config: dict[str, Any]) -> dict[str, OffloadingMetricMetadata]:
        """The tier's metrics, for vLLM's ``/metrics``."""
        return metrics.definitions()

    def get_stats(self) -> OffloadingConnectorStats | None:
        """What was observed since the last call."""
        return self._stats.take()


def _before(key: OffloadKey, positions: Mapping[OffloadKey, int], count: int) -> list[bytes]:
    """The hashes of so many blocks before a block, for the agent's eviction policy; none: not all are known."""
    if not 0 < count <= KEYS_MAX:
        return []
    end = positions.get(key, 0)
    hashes = [get_offload_block_hash(k) for k, position in positions.items() if position < end]
    return hashes if len(hashes) == count else []
