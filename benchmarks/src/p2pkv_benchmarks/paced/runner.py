"""The part of a paced model runner that does not depend on vLLM's version.

As on a GPU, a step is launched without waiting, runs after the steps before it, and has its output read when it ends.
Connectors are called through the GPU model runner's own class, in that runner's order.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

import msgspec
import numpy as np
import torch
from torch import distributed
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.outputs import AsyncModelRunnerOutput, ModelRunnerOutput

from p2pkv.bench.fleet import pace
from p2pkv.bench.fleet.kv import Context, Words
from p2pkv.bench.fleet.layouts import Layout
from p2pkv_benchmarks.paced import step_log
from p2pkv_benchmarks.paced.pages import Pages

log = logging.getLogger(__name__)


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
class PendingOutput(AsyncModelRunnerOutput):  # type: ignore[misc]
    """The output of a launched step, which can be read once the step ends."""

    output: ModelRunnerOutput
    end: Event
    add_transfer_results: Callable[[ModelRunnerOutput], None] | None = None

    def get_output(self) -> ModelRunnerOutput:
        self.end.synchronize()
        if self.add_transfer_results is not None:
            self.add_transfer_results(self.output)
        return self.output

    def get_kv_connector_output(self) -> Any:
        return self.get_output().kv_connector_output


@dataclass
class Request:
    """A runner's state of one request.

    Attributes:
        pages: the block table of the group with full attention.
        checkpoint_tables: the block tables of the other groups.
    """

    tokens: list[int]
    pages: list[int]
    computed: int
    context: Context
    checkpoint_tables: list[list[int]] = field(default_factory=list)


Batch = list[tuple[Request, int]]
"""The requests of a step, each with the number of its tokens that the step computes."""


class PacedSteps:
    """A mixin that makes a model runner hash instead of compute. The model must have one KV head per rank."""

    kv_caches: Any
    kv_connector: Any
    cache_config: Any
    model_config: Any
    parallel_config: Any

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._requests: dict[str, Request] = {}
        self._idle_at = 0.0
        self._launched: PendingOutput | None = None

    def record_event(self) -> Event:
        """Return an event that completes with the steps launched so far."""
        return Event(max(self._idle_at, time.monotonic()))

    @functools.cached_property
    def _words(self) -> Words:
        (layer,) = self.kv_caches
        words: Words = layer.view(len(layer), self.cache_config.block_size, -1).numpy().view(np.uint64)
        return words

    @functools.cached_property
    def _pages(self) -> Pages:
        head = self.parallel_config.rank // layout_of(self.model_config).ranks_per_head
        return Pages(self._words, head)

    def execute_model(self, step: SchedulerOutput, *_: Any) -> ModelRunnerOutput | None:
        """Launch a step. Return its output only if it computes nothing."""
        connector = self.kv_connector
        self._update_requests(step)
        if not step.total_num_scheduled_tokens:
            return connector.no_forward(step)
        connector.pre_forward(step)
        batch = [(self._requests[name], new) for name, new in step.num_scheduled_tokens.items()]
        if self.parallel_config.rank == 0:
            step_log.append(len(batch), step.total_num_scheduled_tokens)
        if not all(pace.UNPACED in name for name in step.num_scheduled_tokens):
            self._idle_at = self.record_event().at + pace.step_s((request.computed, new) for request, new in batch)
        sampled = self._forward(step, batch)
        connector.finish_forward()
        self._launched = self._output(list(step.num_scheduled_tokens), sampled)
        self._launched.output.kv_connector_output = connector.post_forward(step.finished_req_ids)
        return None

    def sample_tokens(self, _grammar: Any) -> PendingOutput | None:
        """Return the pending output of the step that was just launched."""
        return self._launched

    def _update_requests(self, step: SchedulerOutput) -> None:
        raise NotImplementedError

    def _output(self, names: list[str], sampled: list[list[int]]) -> PendingOutput:
        raise NotImplementedError

    def _forward(self, step: SchedulerOutput, batch: Batch) -> list[list[int]]:
        return [self._compute(request, new) for request, new in batch]

    def _compute(self, request: Request, new: int) -> list[int]:
        if request.context.length != request.computed:
            request.context = self._read_hit(request)
            if self.parallel_config.world_size > 1:
                _compare_ranks(request.context)
        self._pages.write(request.pages, request.context, request.tokens[request.computed : request.computed + new])
        if request.context.length < len(request.tokens):
            return []
        request.tokens.append(request.context.sample())
        return request.tokens[-1:]

    def _read_hit(self, request: Request) -> Context:
        return self._pages.read(request.pages, request.computed)


def layout_of(model_config: Any) -> Layout:
    """Return the layout that a paced model's configuration names."""
    return msgspec.convert(model_config.hf_config.paced_layout, Layout)


def _compare_ranks(context: Context) -> None:
    """Make a request's output wrong unless all ranks have read the same hit. vLLM uses only one rank's output."""
    own = torch.tensor([context.digest], dtype=torch.uint64).view(torch.int64)
    digests = [torch.empty_like(own) for _ in range(distributed.get_world_size())]
    distributed.all_gather(digests, own)
    if not all(torch.equal(digest, own) for digest in digests):
        log.error("wrong KV: the ranks' shards of a hit of %d tokens do not match", context.length)
        context.corrupt()


@contextlib.contextmanager
def one_process_group(world_size: int) -> Iterator[None]:
    """Make the groups of an only rank share one process group. Each further one would poll 100 times a second."""
    if world_size > 1:
        yield
        return
    with patch.object(distributed, "new_group", lambda *_, **__: distributed.group.WORLD):
        yield
    patch.object(distributed, "destroy_process_group").start()
