"""vLLM's own scheduler, block pool and connector calls around a model whose KV is a hash of the tokens before.

Every step checks all KV that its attention would read, so a test fails wherever a request gets a wrong byte. On the
CUDA stand-in the KV cache is on GPUs.
"""

from __future__ import annotations

import contextlib
import copy
import itertools
import time
import zlib
from types import SimpleNamespace
from unittest.mock import patch

import torch
from vllm import SamplingParams
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.utils.hashing import get_hash_fn_by_name
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager
from vllm.v1.worker.gpu.kv_connector import ActiveKVConnector

from p2pkv.connectors.vllm.common.workers import inspect_worker
from tests.cuda import standin
from tests.cuda.gpu_cache import GpuCache
from tests.vllm.engine import BLOCK_TOKENS, HEAD_SIZE, KV_HEADS, LAYERS, PATIENCE_MS, make_config, make_kv_cache

PREEMPTS_FIRST = hasattr(ActiveKVConnector, "handle_preemptions")
"""From 0.36 on, the GPU model runner calls ``handle_preemptions`` first in a step, and no longer in ``pre_forward``."""

_names = (f"request {n}" for n in itertools.count())


def connector(socket, **options):
    return {
        "kv_connector": "P2PKVConnector",
        "kv_connector_module_path": "p2pkv.connectors.vllm",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {"socket": socket, "lookup_deadline_ms": PATIENCE_MS, "cost_aware": False}
        | options,
    }


def make_runner(config, cache, layers):
    """Return the object through which vLLM's GPU model runner calls the worker's connector."""
    if PREEMPTS_FIRST:
        return ActiveKVConnector(config, cache, layers, output_copy_stream=None)
    return ActiveKVConnector(config, layers)


def make_process(runner):
    """Return a stand-in for vLLM's worker object. Its model runner stops before the first write to a page."""
    enter = runner.handle_preemptions if PREEMPTS_FIRST else lambda planned: None
    return SimpleNamespace(model_runner=SimpleNamespace(execute_model=enter, kv_connector=runner))


class HostCache:
    """The KV cache of all ranks in host memory, of shape (ranks, layers, pages, heads, tokens, content)."""

    def __init__(self, shape, by_heads):
        self.ranks = torch.zeros(shape, dtype=torch.int32)  # the groups share it, as in vLLM
        if not by_heads:
            self.ranks = self.ranks.transpose(3, 4).contiguous().transpose(3, 4)

    def on(self, rank):
        return contextlib.nullcontext()

    def attend(self, page, slot, right, new):
        """Write the last ``new`` tokens, and check all. ``right`` is (tokens, ranks, layers, heads, content)."""
        self.ranks[:, :, page[-new:], :, slot[-new:]] = right[-new:]
        assert torch.equal(self.ranks[:, :, page, :, slot], right), "WRONG KV"

    def finish(self):
        pass


class Executor:
    """All workers, in this process. vLLM's GPU model runner calls a connector through ``ActiveKVConnector``."""

    is_sleeping = False

    def __init__(self, config, cache, windows, by_heads):
        self.vllm_config, self.windows, self.weights, self.computed = config, windows, 0, 0
        ranks = config.parallel_config.tensor_parallel_size
        shape = (ranks, LAYERS, cache.num_blocks, KV_HEADS // ranks, BLOCK_TOKENS, 2 * HEAD_SIZE)
        self.kv = (GpuCache if standin.ACTIVE else HostCache)(shape, by_heads)
        self.workers, self.runners, self._aggregator = [], [], KVOutputAggregator(ranks)
        for rank, own in enumerate(self.kv.ranks):
            config.parallel_config.rank = rank
            layers = {name: own[n] for group in cache.kv_cache_groups for n, name in enumerate(group.layer_names)}
            with self.kv.on(rank):
                self.workers.append(KVConnectorFactory.create_connector(config, KVConnectorRole.WORKER, cache))
                with patch.object(kv_transfer_state, "_KV_CONNECTOR_AGENT", self.workers[-1]):
                    self.runners.append(make_runner(config, cache, layers))
        self.processes = [make_process(runner) for runner in self.runners]

    def collective_rpc(self, method, timeout=None, args=()):
        if method is inspect_worker or isinstance(method, str):
            return [(inspect_worker(None, False)[0], str(self.weights))] * len(self.workers)
        answers = []
        for rank, worker in enumerate(self.workers):
            with self.kv.on(rank), patch.object(kv_transfer_state, "_KV_CONNECTOR_AGENT", worker):
                answers.append(method(self.processes[rank], *args))
        return answers

    def enter_step(self, rank, planned):
        """Start a step on one worker, which may then overwrite the step's pages. Return the worker's copy of it."""
        received = _as_sent(planned)
        with self.kv.on(rank):
            self.processes[rank].model_runner.execute_model(received)
        return received

    def execute_model(self, planned, scheduler, wait):
        received = {runner: self.enter_step(rank, planned) for rank, runner in enumerate(self.runners)}
        for source, destination in planned.kv_cache_block_copies or ():
            self.kv.ranks[:, :, destination] = self.kv.ranks[:, :, source]
        self.on_each_rank(lambda runner: runner.pre_forward(received[runner]))
        names = list(planned.num_scheduled_tokens)
        sampled = [
            self._forward(scheduler.requests[name], new, scheduler.kv_cache_manager.get_block_ids(name))
            for name, new in planned.num_scheduled_tokens.items()
        ]
        if wait:
            self.kv.finish()
        index = [{name: n for n, name in enumerate(names)}] * ("req_id_to_index" in ModelRunnerOutput.__annotations__)

        def post_forward(runner):
            runner.finish_forward()
            output = ModelRunnerOutput(names, *index, sampled_token_ids=sampled)
            output.kv_connector_output = runner.post_forward(planned.finished_req_ids)
            self.while_device_runs(runner)
            if take_polled_results := getattr(runner, "transfer_results_taker", lambda: None)():  # from 0.35 on
                take_polled_results(output)
            return output

        return self._aggregator.aggregate(self.on_each_rank(post_forward))

    def while_device_runs(self, runner):
        """Do nothing. Tests replace this to act while the device runs a step."""

    def on_each_rank(self, call):
        results = []
        for rank, runner in enumerate(self.runners):
            with self.kv.on(rank):
                results.append(call(runner))
        return results

    def _forward(self, request, new, pages):
        self.computed += new
        end = request.num_computed_tokens
        sums = itertools.accumulate(
            request.all_token_ids[:end], lambda s, t: zlib.crc32(bytes([t]), s), initial=self.weights
        )
        values = (torch.tensor(list(sums)[1:]) >> 2).int()
        inner = torch.arange(LAYERS * KV_HEADS * 2 * HEAD_SIZE).int().view(LAYERS, len(self.runners), -1, 2 * HEAD_SIZE)
        for group, window in enumerate(self.windows):
            at = torch.arange(max(0, end - new - window + 1) if window else 0, end)
            page, slot = torch.tensor(pages[group])[at // BLOCK_TOKENS], at % BLOCK_TOKENS
            self.kv.attend(page, slot, values[at].view(-1, 1, 1, 1, 1) + inner.transpose(0, 1) + 1000 * group, new)
        return [int(values[-1]) % 100 + 2] if end == request.num_tokens else []


def _as_sent(planned):
    """Each worker process gets a copy of the connector's metadata."""
    received = copy.copy(planned)
    received.kv_connector_metadata = copy.deepcopy(planned.kv_connector_metadata)
    return received


class PagedEngine:
    def __init__(self, model, transfer, *, ranks=1, windows=(None,), blocks=64, by_heads=True, **arguments):
        arguments = {"enable_prefix_caching": True, "async_scheduling": False} | arguments
        config = make_config(model, kv_transfer_config=transfer, tensor_parallel_size=ranks, **arguments)
        config.cache_config.num_gpu_blocks = blocks
        cache = make_kv_cache(windows, blocks=blocks)
        self.model_executor = Executor(config, cache, windows, by_heads)
        self._start_scheduler(config, cache, BLOCK_TOKENS, BLOCK_TOKENS)

    def _start_scheduler(self, config, cache, block_tokens, hash_tokens):
        try:
            self.scheduler = Scheduler(config, cache, StructuredOutputManager(config), block_tokens, hash_tokens)
        except BaseException:
            self.close()
            raise
        self.pool = self.scheduler.kv_cache_manager.block_pool
        kv_cache_utils.init_none_hash(algorithm := get_hash_fn_by_name(config.cache_config.prefix_caching_hash_algo))
        self._hasher = kv_cache_utils.get_request_block_hasher(hash_tokens, algorithm)

    def add(self, prompt, max_tokens=1, kv_hints=None, priority=0, lora_request=None, **sampling):
        params = SamplingParams(max_tokens=max_tokens, ignore_eos=True, **sampling)
        request = Request(
            next(_names), prompt, params, None, block_hasher=self._hasher, priority=priority, lora_request=lora_request
        )
        request.kv_hints = kv_hints
        self.scheduler.add_request(request)
        return request

    def step(self, planned=None, *, wait=False):
        """``wait``: the device finishes the step before the workers report, as a CPU always does."""
        planned = planned or self.scheduler.schedule()
        self.scheduler.update_from_output(planned, self.model_executor.execute_model(planned, self.scheduler, wait))
        if not planned.num_scheduled_tokens:
            time.sleep(0.001)  # as vLLM's own loop does

    def computes(self, *prompts):
        """Run until the engine is idle, and return the number of tokens that it computed."""
        before, deadline = self.model_executor.computed, time.monotonic() + 60
        requests = [self.add(prompt) for prompt in prompts]
        while self.scheduler.has_requests():
            assert time.monotonic() < deadline, "the engine does not go idle"
            self.step()
        self.model_executor.kv.finish()
        assert all(request.num_output_tokens == 1 for request in requests)
        return self.model_executor.computed - before

    def close(self):
        if hasattr(self, "scheduler"):
            self.scheduler.shutdown()
        self.model_executor.on_each_rank(lambda runner: runner.kv_connector.shutdown())
