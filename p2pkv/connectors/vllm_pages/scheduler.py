"""The connector in vLLM's scheduler: which cache this engine has, and its part in every step."""

from __future__ import annotations

from collections import Counter, deque
from typing import Any, Final, NamedTuple

from vllm.config import VllmConfig
from vllm.v1.kv_cache_interface import KVCacheConfig

from p2pkv.connectors._vllm_engine import find_executor
from p2pkv.connectors._vllm_layout import checked, common_fields, device_format, window_tokens, with_weights
from p2pkv.connectors._vllm_options import ConnectorOptions
from p2pkv.connectors._vllm_pace import PrefillPace
from p2pkv.connectors._vllm_workers import Workers
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.vllm_pages.blocks import PoolWatch
from p2pkv.connectors.vllm_pages.metrics import State
from p2pkv.connectors.vllm_pages.requests import Requests
from p2pkv.connectors.vllm_pages.steps import Report, Step
from p2pkv.connectors.vllm_pages.support import USE_OFFLOADING, require_recompute_policy
from p2pkv.connectors.vllm_pages.tensors import Shape
from p2pkv.errors import ConfigError
from p2pkv.types import Layout

PREFILL_TOKENS_MIN: Final = 64
"""Fewer of one request in a step are decoding, or too few to tell the engine's pace."""
STEPS_MAX: Final = 16
"""In flight; vLLM has two."""


class _Prefill(NamedTuple):
    """One step: its tokens of prompts, and their mean position."""

    step: int
    tokens: int
    position: float


def _introduce(worker: object) -> tuple[str, list[Shape]]:
    """Runs in each worker. vLLM's own handshake has room for one child of a ``MultiConnector`` only."""
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    connectors = [get_kv_transfer_group()]
    for each in connectors:
        if (side := getattr(each, "p2pkv_worker", None)) is not None:
            return side.name, side.shapes
        connectors.extend(getattr(each, "_connectors", ()))
    return "", []


class SchedulerSide:
    """``manager``: vLLM's ``KVCacheManager``.

    Raises:
        ConfigError, LayoutMismatch, InvalidArgument: this engine cannot share its pages; says why.
    """

    def __init__(self, config: VllmConfig, cache: KVCacheConfig, options: ConnectorOptions, manager: Any) -> None:
        executor, groups, pool = find_executor(), manager.coordinator.single_type_managers, manager.block_pool
        if executor is None:
            raise ConfigError("this engine's workers were not found", hint=USE_OFFLOADING)
        require_recompute_policy(executor.vllm_config)  # a child of MultiConnector does not see it
        names, shapes = zip(*executor.collective_rpc(_introduce), strict=True)
        if "" in names or len(names) != config.parallel_config.world_size or shapes.count(shapes[0]) < len(shapes):
            raise ConfigError("this engine's workers do not all have the same pages", hint=USE_OFFLOADING)
        self._workers = Workers(executor, weights_change=options.new_weights_on_reset)
        common = common_fields(config, self._workers, options.model, options.revision, options.tenant)
        dtype = config.cache_config.cache_dtype
        self._layouts = [
            checked(
                Layout(
                    engine="vllm-pages",
                    kv_dtype=str(config.model_config.dtype if dtype == "auto" else dtype).removeprefix("torch."),
                    block_tokens=group.block_size,
                    block_bytes=shape.block_bytes,
                    order=f"{shape.order}/{device_format()}",
                    hash_block_tokens=pool.hash_block_size,
                    window_tokens=window_tokens(cache, number),
                    group=number,
                    **common,
                )
            )
            for number, (group, shape) in enumerate(zip(groups, shapes[0], strict=True))
        ]
        self._weights_name = ""  # of what they were changed to in place
        name = f"vllm {config.kv_transfer_config.engine_id}"
        self.pool = SharedPool(options.socket, name, self._layouts, [*names], pages=cache.num_blocks, save=options.save)
        self.watch = PoolWatch(pool, self.pool, lambda: self._workers.weights.reset(emptied=True))
        self._pace = PrefillPace()
        self.requests = Requests(self.pool, options, self._pace, [group.get_num_skipped_tokens for group in groups])
        self._told_node: int | None = None
        self._step = 0
        self._done_by_rank = dict.fromkeys(range(len(names)), 0)
        self._slow_copies: Counter[str] = Counter()
        self._prefills: deque[_Prefill] = deque(maxlen=STEPS_MAX)

    def knows_weights(self) -> bool:
        """Before blocks are looked for or shared: the namespaces follow from the weights that there are now."""
        name = self._workers.weights.use()
        if name is not None and name != self._weights_name:
            self._weights_name = name
            self.pool.rename([with_weights(layout, name) if name else layout for layout in self._layouts])
        return name is not None

    def step(self, planned: Any) -> Step:
        """For vLLM's ``SchedulerOutput``."""
        self._step += 1
        if prompts := {name: n for name, n in planned.num_scheduled_tokens.items() if n >= PREFILL_TOKENS_MIN}:
            running, tokens = planned.scheduled_cached_reqs, sum(prompts.values())
            starts = dict(zip(running.req_ids, running.num_computed_tokens, strict=True))
            starts |= {new.req_id: new.num_computed_tokens for new in planned.scheduled_new_reqs}
            position = sum((starts[name] + n / 2) * n for name, n in prompts.items()) / tokens
            self._prefills.append(_Prefill(self._step, tokens, position))
        tracked = self.watch.scheduled(self._step, planned.preempted_req_ids or ())
        loads = [load._replace(busy_pages=self.watch.busy(load.pages)) for load in self.requests.take_loads()]
        return Step(self._step, loads, tracked or bool(prompts), timed=bool(prompts))

    def stepped(self, output: Any) -> None:
        """For vLLM's ``KVConnectorOutput``."""
        self.requests.loaded(output.finished_recving or (), output.failed_recving or ())
        if output.invalid_block_ids:  # another connector's load failed, and the model ran on whatever was there
            self.watch.distrust()
        if not isinstance(report := output.kv_connector_worker_meta, Report):
            return
        self.watch.quarantine(report)
        self._slow_copies += report.slow_copies
        report.done_by_rank = self._done_by_rank = self._done_by_rank | report.done_by_rank
        if (filled := self.watch.written(report.done)) and self.knows_weights():
            self.pool.fill(filled)
        size = self._layouts[0].hash_block_tokens
        while self._prefills and self._prefills[0].step <= max(report.step_s, default=0):
            step, tokens, position = self._prefills.popleft()
            if step in report.step_s:
                self._pace.sample(position / size, report.step_s[step] * size / tokens, tokens / size)

    def news(self) -> State | None:
        """For metrics, if there are any."""
        connection, layout = self.pool.connection, self._layouts[0]
        node = 0 if connection is None else connection.ready.node
        failed, self.requests.failed_blocks = self.requests.failed_blocks, 0
        unanswered = dict(+self.requests.unanswered_blocks)
        self.requests.unanswered_blocks.clear()
        slow, self._slow_copies = dict(self._slow_copies), Counter()
        if node == self._told_node and not (failed or unanswered or slow):
            return None
        self._told_node = node
        agent = [f"{node:016x}", layout.model, layout.tenant] if node else []
        return State({"agent": agent, "failed": failed, "unanswered": unanswered, "slow": slow})
