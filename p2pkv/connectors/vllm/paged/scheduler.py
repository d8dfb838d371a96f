"""The scheduler side of ``P2PKVConnector``, which builds the engine's KV cache layouts and exchanges messages with the
workers.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import Any, Final, NamedTuple

from vllm.config import VllmConfig
from vllm.v1.kv_cache_interface import KVCacheConfig

from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.vllm.common.introspection import find_executor, find_scheduler
from p2pkv.connectors.vllm.common.layout import checked, common_fields, device_format, window_tokens, with_weights
from p2pkv.connectors.vllm.common.options import ConnectorOptions
from p2pkv.connectors.vllm.common.prefill_rate import PrefillPace
from p2pkv.connectors.vllm.common.retention import AgentSession, Chains, RetentionHints
from p2pkv.connectors.vllm.common.workers import EngineWorkers
from p2pkv.connectors.vllm.paged import rpc
from p2pkv.connectors.vllm.paged.block_pool import GroupRules, PoolWatch
from p2pkv.connectors.vllm.paged.checkpoints import Checkpoints
from p2pkv.connectors.vllm.paged.lookup import Requests, keys_of
from p2pkv.connectors.vllm.paged.metadata import PoolUpdate, Step, WorkerReport
from p2pkv.connectors.vllm.paged.metrics import ConnectorStats
from p2pkv.connectors.vllm.paged.relay import RelayedPool, ShardAgents
from p2pkv.connectors.vllm.paged.shards import Shard, shards_of
from p2pkv.connectors.vllm.paged.support import (
    USE_OFFLOADING,
    parallelism_of,
    require_recompute_policy,
    require_reports_from_all_stages,
)
from p2pkv.connectors.vllm.paged.tensors import BlockShape
from p2pkv.connectors.vllm.paged.worker import host_id
from p2pkv.errors import ConfigError
from p2pkv.types import Layout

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


def _attach_workers(config: VllmConfig, workers: EngineWorkers) -> tuple[list[Shard], list[dict[int, BlockShape]]]:
    """Connect each worker to its node's agent. Return the shards, and each one's block shapes by KV cache group."""
    described = workers.call(rpc.describe)
    if sorted(each.rank for each in described) != list(range(config.parallel_config.world_size)):
        raise ConfigError("P2PKVConnector cannot reach all of this engine's workers", hint=USE_OFFLOADING)
    shards = shards_of(described, parallelism_of(config))
    if shards[0].workers[0].host != host_id():
        raise ConfigError(
            "P2PKVConnector requires vLLM's scheduler and its first worker to run in the same container",
            hint="Start the server on the node that has the first GPU.",
        )
    shapes = dict(workers.call(rpc.attach, shards))
    if any(shapes[rank] != shapes[shard.ranks[0]] for shard in shards for rank in shard.ranks):
        raise ConfigError(
            "P2PKVConnector requires the same KV page shapes in all workers of a pipeline stage", hint=USE_OFFLOADING
        )
    return shards, [shapes[shard.ranks[0]] for shard in shards]


def _group_rules(config: VllmConfig, layout: Layout) -> GroupRules:
    """Return the conditions for sharing the pages of a KV cache group."""
    if layout.window_tokens != 1:
        return GroupRules(layout.block_tokens)
    # A pipeline stage commits recurrent state when the sampled tokens reach it, one step per stage later. If the
    # request has ended by then, the stage skips the commit and leaves rejected draft tokens in the state.
    stages = config.parallel_config.pipeline_parallel_size
    return GroupRules(layout.block_tokens, stages, prompt_only=stages > 1 and config.speculative_config is not None)


class SchedulerSide:
    """The scheduler-side state of ``P2PKVConnector``. ``manager`` is vLLM's ``KVCacheManager``.

    Raises:
        ConfigError, LayoutMismatch, InvalidArgument: the engine's KV cache cannot be shared.
    """

    def __init__(self, config: VllmConfig, cache: KVCacheConfig, options: ConnectorOptions, manager: Any) -> None:
        executor, groups, pool = find_executor(), manager.coordinator.single_type_managers, manager.block_pool
        if executor is None:
            raise ConfigError("P2PKVConnector cannot find this engine's workers", hint=USE_OFFLOADING)
        require_recompute_policy(executor.vllm_config)  # a child of MultiConnector gets only its own configuration
        require_reports_from_all_stages(config, executor)
        self._workers = EngineWorkers(executor, weights_change=options.new_weights_on_reset)
        common = common_fields(config, options.model, options.revision, options.tenant)
        self.checkpoints = Checkpoints(manager.coordinator, common["hash_lookahead_tokens"])
        self._manager, self._scheduler = manager, find_scheduler(manager)
        shards, shapes = _attach_workers(config, self._workers)
        dtype = config.cache_config.cache_dtype
        self._layouts = [
            checked(
                Layout(
                    engine="vllm-pages",
                    kv_dtype=str(config.model_config.dtype if dtype == "auto" else dtype).removeprefix("torch."),
                    block_tokens=groups[number].block_size,
                    block_bytes=shape.block_bytes,
                    order=f"{shape.order}/{device_format()}",
                    hash_block_tokens=pool.hash_block_size,
                    window_tokens=window_tokens(cache, number),
                    group=number,
                    rank=shard.number,
                    world=len(shards),
                    **common,
                )
            )
            for shard in shards
            for number, shape in shapes[shard.number].items()
        ]
        self._weights_name = ""  # identifies the weights after an in-place update
        name = f"vllm {config.kv_transfer_config.engine_id}"
        self._agents = ShardAgents(shards) if len(shards) > 1 else None
        self._workers.call(rpc.mirror_pool, self._layouts)
        self.pool = (SharedPool if self._agents is None else RelayedPool)(
            options.socket, name, self._layouts, shards[0].names, pages=cache.num_blocks, save=options.save
        )
        rules = {layout.group: _group_rules(config, layout) for layout in self._layouts}
        self.watch = PoolWatch(pool, self.pool, rules, self._before_reset, self._on_reset)
        self._pace = PrefillPace()
        unneeded = [group.get_num_skipped_tokens for group in groups]
        self.requests = Requests(
            self.pool, options, self._pace, unneeded, self._agents, manager.coordinator.scheduler_block_size
        )
        self.retention = RetentionHints(self._agent_session)
        self._reported_nodes: list[int] = []
        self._step = 0
        self._done_by_rank = dict.fromkeys(range(config.parallel_config.world_size), 0)
        self._slow_copies: Counter[str] = Counter()
        self._prefills: deque[_Prefill] = deque(maxlen=STEPS_MAX)

    @property
    def has_pending_work(self) -> bool:
        """Whether further steps are needed to finish loads, or to confirm and publish written pages."""
        relaying = isinstance(self.pool, RelayedPool) and self.pool.has_update
        return relaying or self.watch.has_unwritten_pages or self.requests.loading

    def sync_weights(self) -> bool:
        """Switch to a new cache namespace if the model weights have changed. Return False if the current weights have
        not been verified yet.
        """
        name = self._workers.weights.use()
        if name is not None and name != self._weights_name:
            self._weights_name = name
            self.pool.rename([with_weights(layout, name) if name else layout for layout in self._layouts])
        return name is not None

    def cancel_reservation(self, request: Any) -> None:
        """Stop vLLM from reserving pages for a request that holds none.

        vLLM keeps the reservation of a failed load, and counts it against the retry. If these private attributes are
        missing, the retry may end in a recompute.
        """
        getattr(self._scheduler, "_inflight_prefills", set()).discard(request)
        if release := getattr(self._scheduler, "_unreserve_parked", None):  # vLLM 0.35
            release(request)

    def on_new_request(self, request: Any) -> None:
        """Apply a request's retention hints."""
        self.retention.on_new_request(request.request_id, request.kv_hints, lambda: self._chains(request))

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
        self.checkpoints.scheduled(planned.num_scheduled_tokens)
        if prompts := {name: n for name, n in planned.num_scheduled_tokens.items() if n >= PREFILL_TOKENS_MIN}:
            running, tokens = planned.scheduled_cached_reqs, sum(prompts.values())
            starts = dict(zip(running.req_ids, running.num_computed_tokens, strict=True))
            starts |= {new.req_id: new.num_computed_tokens for new in planned.scheduled_new_reqs}
            position = sum((starts[name] + n / 2) * n for name, n in prompts.items()) / tokens
            self._prefills.append(_Prefill(self._step, tokens, position))
        tracked = self.watch.scheduled(self._step, planned.preempted_req_ids or ())
        new_loads = self.requests.take_loads(computes=bool(planned.num_scheduled_tokens))
        loads = [load._replace(busy_pages=self.watch.busy(load.pages)) for load in new_loads]
        return Step(
            self._step,
            loads,
            tracked or bool(prompts),
            timed=bool(prompts),
            fills_pages=self.watch.has_unwritten_pages,
            pool_update=self._take_pool_update(),
            lookups=[] if self._agents is None else self._agents.take_lookups(),
        )

    def stepped(self, output: Any) -> None:
        """Process vLLM's ``KVConnectorOutput``: complete the finished loads, publish the newly written KV cache pages,
        and update the measured prefill rate.
        """
        self.requests.loaded(output.finished_recving or (), output.failed_recving or ())
        if output.invalid_block_ids:  # another connector's load failed, so the model ran on invalid KV
            self.watch.discard_unwritten()
        if not isinstance(report := output.kv_connector_worker_meta, WorkerReport):
            return
        self.watch.quarantine(report)
        if self._agents is not None:
            self._agents.record(report.node_by_rank)
        self._slow_copies += report.slow_copies
        report.done_by_rank = self._done_by_rank = self._done_by_rank | report.done_by_rank
        if (filled := self.watch.written(report.done)) and self.sync_weights():
            self.pool.fill(filled)
        size = self._layouts[0].hash_block_tokens
        while self._prefills and self._prefills[0].step <= max(report.step_s, default=0):
            step, tokens, position = self._prefills.popleft()
            if step in report.step_s:
                self._pace.sample(position / size, report.step_s[step] * size / tokens, tokens / size)

    def take_stats(self) -> ConnectorStats | None:
        """Return the statistics for metrics if anything has changed since the last call, and None otherwise."""
        connection, layout = self.pool.connection, self._layouts[0]
        node = 0 if connection is None else connection.ready.node
        failed, self.requests.failed_blocks = self.requests.failed_blocks, 0
        unanswered = dict(+self.requests.unanswered_blocks)
        self.requests.unanswered_blocks.clear()
        slow, self._slow_copies = dict(self._slow_copies), Counter()
        shard_nodes = [] if self._agents is None else self._agents.nodes
        if [node, *shard_nodes] == self._reported_nodes and not (failed or unanswered or slow):
            return None
        self._reported_nodes = [node, *shard_nodes]
        agent = [f"{node:016x}", layout.model, layout.tenant] if node else []
        shards = [f"{each:016x}" if each else "" for each in shard_nodes]
        return ConnectorStats(
            {"agent": agent, "shards": shards, "failed": failed, "unanswered": unanswered, "slow": slow}
        )

    def _take_pool_update(self) -> PoolUpdate | None:
        return self.pool.take_update() if isinstance(self.pool, RelayedPool) else None

    def _before_reset(self) -> None:
        """Prepare a reset of vLLM's prefix cache, and give the agents time to save and announce the newest pages."""
        # vLLM preempts only running requests. Those that have loaded a prefix and are still waiting would make a pause
        # that keeps its requests fail, so their pages are freed as after a failed load.
        for request in self.requests.take_loaded():
            request.num_computed_tokens = 0
            self._manager.free(request)
            self.cancel_reservation(request)
        if not self._manager.usage:  # otherwise the reset will fail
            saved = self.pool.flush()
            self._workers.call(rpc.flush_saves)
            if saved and isinstance(self.pool, RelayedPool):
                self.pool.wait_until_indexed()

    def _on_reset(self) -> None:
        """Handle a reset of vLLM's prefix cache. vLLM always resets the cache before it sleeps."""
        self._workers.call(rpc.release_pages, self._take_pool_update())
        self._workers.weights.reset(emptied=True)
