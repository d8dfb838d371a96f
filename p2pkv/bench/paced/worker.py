"""A vLLM worker whose GPU is simulated. Pass ``--worker-cls p2pkv.bench.paced.worker.PacedWorker``.

As on a GPU, a step is launched without waiting, runs after the steps before it, and has its output read when it ends.
Connectors are called through the GPU model runner's own class, in that runner's order.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import numpy as np
from torch import distributed
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.outputs import AsyncModelRunnerOutput, ModelRunnerOutput
from vllm.v1.worker.cpu import standalone_model_runner
from vllm.v1.worker.cpu_worker import CPUWorker
from vllm.v1.worker.gpu.kv_connector import get_kv_connector

from p2pkv.bench.paced import pace, step_log
from p2pkv.bench.paced.kv import Context, Pages
from p2pkv.connectors.vllm.paged import worker as connector_worker


class Event:
    """A CUDA event on the simulated GPU, which completes at a known time."""

    def __init__(self, at: float) -> None:
        self.at = at

    def query(self) -> bool:
        """Return whether the event has completed."""
        return time.monotonic() >= self.at

    def synchronize(self) -> None:
        """Wait until the event has completed."""
        time.sleep(max(0.0, self.at - time.monotonic()))

    def elapsed_time(self, end: Event) -> float:
        """Return the milliseconds until a later event."""
        return (end.at - self.at) * 1000


@dataclass
class _Output(AsyncModelRunnerOutput):  # type: ignore[misc]
    output: ModelRunnerOutput
    end: Event
    add_transfer_results: Callable[[ModelRunnerOutput], None] | None

    def get_output(self) -> ModelRunnerOutput:
        self.end.synchronize()
        if self.add_transfer_results is not None:
            self.add_transfer_results(self.output)
        return self.output

    def get_kv_connector_output(self) -> Any:
        return self.get_output().kv_connector_output


@dataclass
class _Request:
    tokens: list[int]
    pages: list[int]
    computed: int
    context: Context


class PacedRunner(standalone_model_runner.StandaloneCPUModelRunner):  # type: ignore[misc]
    """A model runner that hashes instead of computing. The model must have one layer and one KV head."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._requests: dict[str, _Request] = {}
        self._idle_at = 0.0
        self._launched: _Output | None = None

    def record_event(self) -> Event:
        """Return an event that completes with the steps launched so far."""
        return Event(max(self._idle_at, time.monotonic()))

    def initialize_kv_cache(self, cache: Any, *arguments: Any, **options: Any) -> None:
        """Allocate the pages, and register them with the connector."""

        def as_on_gpu(config: Any, layers: Any) -> Any:
            return get_kv_connector(config, cache, layers, None)

        with patch.object(standalone_model_runner, "get_kv_connector", as_on_gpu):
            super().initialize_kv_cache(cache, *arguments, **options)

    @functools.cached_property
    def _pages(self) -> Pages:
        (layer,) = self.kv_caches
        return Pages(layer.view(len(layer), self.cache_config.block_size, -1).numpy().view(np.uint64))

    def execute_model(self, step: SchedulerOutput, *_: Any) -> ModelRunnerOutput | None:
        """Launch a step. Return its output only if it computes nothing."""
        connector = self.kv_connector
        connector.handle_preemptions(step)
        self._update_requests(step)
        if not step.total_num_scheduled_tokens:
            return connector.no_forward(step)
        connector.pre_forward(step)
        batch = [(self._requests[name], new) for name, new in step.num_scheduled_tokens.items()]
        step_log.append(len(batch), step.total_num_scheduled_tokens)
        if not all(pace.UNPACED in name for name in step.num_scheduled_tokens):
            self._idle_at = self.record_event().at + pace.step_s((request.computed, new) for request, new in batch)
        sampled = [self._compute(request, new) for request, new in batch]
        connector.finish_forward()
        output = ModelRunnerOutput(req_ids=list(step.num_scheduled_tokens), sampled_token_ids=sampled)
        self._launched = _Output(output, self.record_event(), connector.transfer_results_taker())
        output.kv_connector_output = connector.post_forward(step.finished_req_ids)
        return None

    def sample_tokens(self, _grammar: Any) -> _Output | None:
        """Return the pending output of the step that was just launched."""
        return self._launched

    def _update_requests(self, step: SchedulerOutput) -> None:
        for name in (*step.finished_req_ids, *(step.preempted_req_ids or ())):
            self._requests.pop(name, None)
        for new in step.scheduled_new_reqs:
            tokens, pages = list(new.prefill_token_ids), list(new.block_ids[0])
            self._requests[new.req_id] = _Request(tokens, pages, new.num_computed_tokens, Context())
        known = step.scheduled_cached_reqs
        for name, computed, added in zip(known.req_ids, known.num_computed_tokens, known.new_block_ids, strict=True):
            self._requests[name].computed = computed
            self._requests[name].pages += added[0] if added else ()

    def _compute(self, request: _Request, new: int) -> list[int]:
        if request.context.length != request.computed:
            request.context = self._pages.read(request.pages, request.computed)
        self._pages.write(request.pages, request.context, request.tokens[request.computed : request.computed + new])
        if request.context.length < len(request.tokens):
            return []
        request.tokens.append(request.context.sample())
        return request.tokens[-1:]


class PacedWorker(CPUWorker):  # type: ignore[misc]
    """vLLM's CPU worker with a :class:`PacedRunner`."""

    def init_device(self) -> None:
        """Create the runner. ``P2PKVConnector`` then waits for its steps and times them, as it does on a GPU."""
        with (
            patch.object(standalone_model_runner, "StandaloneCPUModelRunner", PacedRunner),
            # There is one rank, and each further group would have a thread that polls 100 times a second.
            patch.object(distributed, "new_group", lambda *_, **__: distributed.group.WORLD),
        ):
            super().init_device()
        patch.object(distributed, "destroy_process_group").start()
        patch.object(connector_worker, "_HostEvent", self.model_runner.record_event).start()
