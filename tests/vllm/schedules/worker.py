"""A vLLM worker around the hash model, and the executor that calls it."""

from __future__ import annotations

import copy
import functools
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.v1.executor.uniproc_executor import UniProcExecutor
from vllm.v1.outputs import DraftTokenIds, ModelRunnerOutput

from tests.vllm.adapter_engine import add_lora_manager
from tests.vllm.paged_engine import PREEMPTS_FIRST, make_runner
from tests.vllm.schedules.model import Version
from tests.vllm.schedules.oracle import Oracle, Query
from tests.vllm.schedules.other_connector import Load, OtherConnector
from tests.vllm.schedules.pages import Pages
from tests.vllm.schedules.runner import Chunk, Runner
from tests.vllm.schedules.scenario import Settings


class Plan(NamedTuple):
    """What the worker and the oracle need to know about a step besides vLLM's ``SchedulerOutput``."""

    chunks: list[Chunk]
    allocated: set[int]
    loading: set[int]
    """The allocated pages that a connector is to fill."""
    has_requests: bool

    def copy(self) -> Plan:
        """Return a plan that one worker may change."""
        chunks = [chunk._replace(tokens=list(chunk.tokens)) for chunk in self.chunks]
        return self._replace(chunks=chunks, allocated=set(self.allocated))


def children(connector: Any) -> list[Any]:
    """Return the children of a ``MultiConnector``, or any other connector itself."""
    return list(getattr(connector, "sub_connectors", [connector] if connector else []))


def _heads_of(parallel: Any, settings: Settings) -> list[int]:
    """Return the head that a rank computes in each KV cache group. No two ranks have the same recurrent state."""
    ranks_per_head = parallel.tensor_parallel_size // (settings.heads or parallel.tensor_parallel_size)
    heads = []
    for group, kind in enumerate(settings.kinds):
        is_replicated = kind != "state" and group not in settings.unequal
        heads.append(parallel.rank // ranks_per_head if is_replicated else parallel.rank)
    return heads


class Worker:
    """The methods of vLLM's worker that the engine core and the connectors call."""

    def __init__(
        self, replica: int, settings: Settings, config: Any, cache: Any, oracle: Oracle, queries: dict[str, Query]
    ) -> None:
        self.vllm_config, self._settings, self._oracle, self._queries = config, settings, oracle, queries
        self._model = torch.nn.Module()
        self._model.weight = torch.nn.Parameter(torch.zeros(2), requires_grad=False)
        self.weights = 0
        self._count = cache.num_blocks
        block_tokens = [4 if kind in ("fine", "narrow") else 16 for kind in settings.kinds]
        self.pages = Pages(self._count, settings.kinds, block_tokens, _heads_of(config.parallel_config, settings))
        if settings.heads:
            self._add_attention_modules(cache)
        self._runner = Runner(replica, settings.kinds, self.pages, oracle)
        self.connector = KVConnectorFactory.create_connector(config, KVConnectorRole.WORKER, cache)
        for child in children(self.connector):
            if isinstance(child, OtherConnector):
                child.write = self._write_other_load
        kv_transfer_state._KV_CONNECTOR_AGENT = self.connector
        layers = {each.layer_names[0]: self.pages.layer(n) for n, each in enumerate(cache.kv_cache_groups)}
        self._hooks = make_runner(config, cache, layers)
        self.model_runner = SimpleNamespace(kv_connector=self._hooks, execute_model=self._run_step)
        if settings.adapter_slots:
            add_lora_manager(self, config)
        self.plans: deque[Plan] = deque()
        self.while_step_runs: Callable[[], None] = lambda: None
        self._output: ModelRunnerOutput | None = None
        self._sampled: list[str] = []

    def _add_attention_modules(self, cache: Any) -> None:
        """State the number of KV heads as vLLM's models do: in the module that owns each attention layer."""
        compilation = self.vllm_config.compilation_config = copy.copy(self.vllm_config.compilation_config)
        compilation.static_forward_context = {}
        for number, group in enumerate(cache.kv_cache_groups):
            owner = torch.nn.Module()
            owner.total_num_kv_heads = self._settings.heads
            owner.attn = compilation.static_forward_context[group.layer_names[0]] = torch.nn.Module()
            self._model.add_module(f"self_attn_{number}", owner)

    def adapter_content(self, number: int) -> int:
        """Return the content of a loaded adapter, or 0."""
        loaded = number and self.model_runner.lora_manager._adapter_manager.list_adapters().get(number)
        return int(loaded.loras["k_proj"].lora_a[0, 0]) if loaded else 0

    def get_model(self) -> torch.nn.Module:
        return self._model

    def update_weights(self, weights: int) -> None:
        self._model.weight[0] = self.weights = weights

    reload_weights = update_weights

    def reset_encoder_cache(self) -> None:
        self._runner.encoder_outputs.clear()

    def sleep(self, level: int) -> None:
        self.pages.zero(range(self._count))

    def wake_up(self, tags: Any) -> None: ...
    def reset_mm_cache(self) -> None: ...
    def synchronize_device(self) -> None: ...
    def get_kv_connector_handshake_metadata(self) -> None: ...

    def execute_model(self, planned: Any) -> ModelRunnerOutput | None:
        received = copy.copy(planned)  # a worker process gets a copy of the connector's metadata
        received.kv_connector_metadata = copy.deepcopy(planned.kv_connector_metadata)
        return self.model_runner.execute_model(received)  # which a connector may have patched

    def _run_step(self, planned: Any) -> ModelRunnerOutput | None:
        """Run a step, with the connector's hooks in the order of vLLM's GPU model runner."""
        plan, weights = self.plans.popleft(), self.weights
        if plan.has_requests:
            self._oracle.on_used(weights)
        self._oracle.on_loading(plan.loading, weights)
        if PREEMPTS_FIRST:
            self._hooks.handle_preemptions(planned)
        self._prepare(planned, plan)
        self._hooks.pre_forward(planned)
        copied = {destination for _, destination in planned.kv_cache_block_copies or ()}
        unwritten = plan.allocated.union(planned.new_block_ids_to_zero or ()) - plan.loading - copied
        self.pages.stamp(unwritten, self._oracle.stamp(faulty=True))
        names = [chunk.query.name for chunk in plan.chunks]
        versions = [Version(weights, self.adapter_content(chunk.query.ask.adapter)) for chunk in plan.chunks]
        sampled = list(map(self._runner.forward, plan.chunks, versions))
        self._sampled = [name for name, tokens in zip(names, sampled, strict=True) if tokens]
        index = [{name: n for n, name in enumerate(names)}] * ("req_id_to_index" in ModelRunnerOutput.__annotations__)
        self._output = ModelRunnerOutput(names, *index, sampled_token_ids=sampled)
        self._hooks.finish_forward()
        self.while_step_runs()
        self._output.kv_connector_output = self._hooks.post_forward(planned.finished_req_ids)
        if take_polled_results := getattr(self._hooks, "transfer_results_taker", lambda: None)():  # from 0.35 on
            take_polled_results(self._output)
        return None if names else self._output

    def sample_tokens(self, grammar: Any) -> ModelRunnerOutput | None:
        return self._output

    def take_draft_token_ids(self) -> DraftTokenIds:
        """Return placeholders. The runner decides how many drafts were right when it verifies them."""
        return DraftTokenIds(self._sampled, [[0] * self._settings.drafts for _ in self._sampled])

    def shutdown(self) -> None:
        self.connector.shutdown()

    def _prepare(self, planned: Any, plan: Plan) -> None:
        for identifier in planned.free_encoder_mm_hashes:
            self._runner.encoder_outputs.pop(identifier, None)
        self.pages.zero(planned.new_block_ids_to_zero or ())
        for source, destination in planned.kv_cache_block_copies or ():
            self.pages.copy(source, destination)
            self._oracle.on_copied(source, destination)
        if self._settings.adapter_slots and plan.chunks:
            adapters = {chunk.adapter for chunk in plan.chunks if chunk.adapter}
            self.model_runner.lora_manager.set_active_adapters(adapters, None)
        for name, items in planned.scheduled_encoder_inputs.items():
            for item in items:
                self._runner.encode(self.weights, self._queries[name].images[item].identifier)

    def _write_other_load(self, load: Load) -> None:
        self._runner.write_other_load(load, self._queries[load.name], self.weights)


class _Result(Future):
    """The result of a queued call, which runs once the engine core waits for it."""

    def __init__(self, executor: Executor) -> None:
        super().__init__()
        self._executor = executor

    def result(self, timeout: float | None = None) -> Any:
        while not self.done():
            self._executor.run_next()
        return super().result()


class Executor(UniProcExecutor):
    """An executor whose workers run its calls in order, either at once or as late as possible.

    Args:
        plan: returns the plan of a step that has just been scheduled.
    """

    def __init__(self, config: Any, workers: Sequence[Worker], plan: Callable[[Any], Plan], *, lagging: bool) -> None:
        self.driver_worker = workers[0]
        self._workers = workers
        self._aggregator = KVOutputAggregator(len(workers))
        self._plan = plan
        self._lagging = lagging
        self._queued: deque[tuple[_Result, Any, tuple[Any, ...], dict[str, Any], bool]] = deque()
        super().__init__(config)

    def _init_executor(self) -> None: ...

    def execute_model(self, scheduler_output: Any, non_block: bool = False) -> Any:
        plan = self._plan(scheduler_output)
        for worker in self._workers:
            worker.plans.append(plan.copy())
        sent = copy.copy(scheduler_output)  # the scheduler may change its metadata before a lagging worker reads it
        sent.kv_connector_metadata = copy.deepcopy(scheduler_output.kv_connector_metadata)
        return super().execute_model(sent, non_block)

    def collective_rpc(
        self,
        method: Any,
        timeout: float | None = None,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
        non_block: bool = False,
        single_value: bool = False,
    ) -> Any:
        result = _Result(self)
        self._queued.append((result, method, args, kwargs or {}, single_value))
        if not non_block:
            return result.result()
        if not self._lagging:
            result.result()
        return result

    def catch_up(self) -> None:
        """Run all queued calls."""
        while self._queued:
            self.run_next()

    def run_next(self) -> None:
        """Run the oldest queued call. Its exception goes to the caller, because it ends the scenario anyway."""
        result, method, args, kwargs, single_value = self._queued.popleft()
        values = []
        for worker in self._workers:
            kv_transfer_state._KV_CONNECTOR_AGENT = worker.connector  # all workers share this process
            function = getattr(worker, method) if isinstance(method, str) else functools.partial(method, worker)
            values.append(function(*args, **kwargs))
        if len(values) > 1 and isinstance(values[0], ModelRunnerOutput):
            values = [self._aggregator.aggregate(values)]
        result.set_result(values[0] if single_value else values)
