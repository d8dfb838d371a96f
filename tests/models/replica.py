"""One vLLM replica in this process: vLLM's own model code, KV-cache planner, scheduler and connector calls.

The workers keep their KV cache in host memory. In place of a forward pass they fill each page with a number derived
from its layer, shard and position, and before a request's first step they check every page that it would read.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import mmap
import time
import zlib
from collections.abc import Collection, Iterator, Sequence
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

import numpy as np
import torch
from vllm import SamplingParams
from vllm.config import VllmConfig, set_current_vllm_config
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.model_loader.utils import initialize_model
from vllm.model_executor.models import registry
from vllm.platforms import current_platform
from vllm.usage.usage_lib import UsageContext
from vllm.utils.argparse_utils import FlexibleArgumentParser
from vllm.utils.hashing import get_hash_fn_by_name
from vllm.utils.torch_utils import set_default_torch_dtype
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.engine.core import EngineCore
from vllm.v1.kv_cache_interface import MambaSpec
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager
from vllm.v1.worker.gpu.attn_utils import get_kv_cache_layer_configs
from vllm.v1.worker.utils import allocate_kv_cache
from vllm.v1.worker.worker_base import WorkerBase

from p2pkv.connectors.vllm.common.workers import inspect_worker
from tests.models import h200

MAP_NORESERVE: Final = 0x4000
DEADLINE_S: Final = 100.0


@functools.cache
def _parser() -> FlexibleArgumentParser:
    return EngineArgs.add_cli_args(FlexibleArgumentParser())


def resolve(arguments: Sequence[str]) -> VllmConfig:
    """Return the configuration of ``vllm serve`` with these arguments."""
    parsed = EngineArgs.from_cli_args(_parser().parse_args(arguments))
    with patch.object(registry, "_run_in_subprocess", lambda inspect: inspect()):  # a new process has no H200
        return parsed.create_engine_config(UsageContext.OPENAI_API_SERVER)


@contextlib.contextmanager
def building(config: VllmConfig) -> Iterator[None]:
    """Enter the context in which a worker runs model code."""
    with (
        h200.first_rank(config.parallel_config.tensor_parallel_size),
        set_current_vllm_config(config),
        set_default_torch_dtype(config.model_config.dtype),
    ):
        yield


class BuiltModel:
    """A model's layers, as vLLM's own code builds them for rank 0."""

    def __init__(self, arguments: Sequence[str]) -> None:
        self._arguments = arguments
        self._config = config = resolve([*arguments, "--enforce-eager"])
        with building(config):
            initialize_model(config)
            if config.speculative_config is not None:
                initialize_model(config, model_config=config.speculative_config.draft_model_config)
            current_platform.update_block_size_for_backend(config)

    def config(self, *more: str) -> VllmConfig:
        """Resolve the configuration with more arguments, as it is once the model is loaded."""
        config = resolve([*self._arguments, *more, "--enforce-eager"])
        config.compilation_config.static_forward_context = self._config.compilation_config.static_forward_context
        config.cache_config = copy.copy(self._config.cache_config)
        config.cache_config.enable_extensible_kv_cache = False  # it needs the CUDA driver
        return config


class Executor:
    """All workers of a replica. ``layers``: the only ones that have a KV cache, if given."""

    is_sleeping = False

    def __init__(self, config: VllmConfig, memory_bytes: int, layers: Collection[str] | None) -> None:
        self.vllm_config = config
        self.workers: list[Any] = []
        self.pages: list[dict[str, np.ndarray]] = []  # by rank and layer: (blocks, words)
        self._ranks = config.parallel_config.tensor_parallel_size
        self._memory_bytes, self._layers = memory_bytes, layers
        self._aggregator = KVOutputAggregator(self._ranks)
        self._memory: list[mmap.mmap] = []
        self._begun: set[str] = set()

    # --- startup, called by vLLM's engine core

    def get_kv_cache_layer_configs(self) -> list[dict[str, Any]]:
        with building(self.vllm_config):
            layers = get_kv_cache_layer_configs(self.vllm_config)
        return [{name: each for name, each in layers.items() if name in (self._layers or layers)}] * self._ranks

    def get_supported_kv_cache_layouts(self) -> list[list[str]]:
        with building(self.vllm_config):
            return [WorkerBase.get_supported_kv_cache_layouts(self)] * self._ranks

    def determine_available_memory(self) -> list[int]:
        return [self._memory_bytes] * self._ranks

    def initialize_from_config(self, caches: Sequence[Any]) -> None:
        self.cache = caches[0]
        for rank, cache in enumerate(caches):
            config = copy.copy(self.vllm_config)
            config.parallel_config = copy.copy(config.parallel_config)
            config.parallel_config.rank = rank
            self.workers.append(KVConnectorFactory.create_connector(config, KVConnectorRole.WORKER, cache))
            layout = config.cache_config.get_resolved_kv_cache_layout()
            tensors = allocate_kv_cache(cache, torch.device("cpu"), layout, allocate=self._allocate)
            specs = {name: spec for group in cache.kv_cache_groups for name, spec in group.kv_cache_specs.items()}
            self.pages.append({name: _words(tensor, specs[name]) for name, tensor in tensors.items()})
            self.workers[-1].register_kv_caches(tensors)

    def _allocate(self, size: int) -> torch.Tensor:
        """Reserve addresses; only the pages that are written take memory."""
        self._memory.append(mmap.mmap(-1, size, mmap.MAP_PRIVATE | MAP_NORESERVE))
        self._memory[-1].madvise(mmap.MADV_HUGEPAGE)
        return torch.frombuffer(self._memory[-1], dtype=torch.int8)

    def _ignore(self, *_: object) -> list[Any]:
        return []

    set_mamba_block_size = set_kv_cache_layout = compile_or_warm_up_model = _ignore

    def collective_rpc(self, method: Any, args: Sequence[Any] = ()) -> list[Any]:
        if method is inspect_worker or isinstance(method, str):
            return [(inspect_worker(None, False)[0], "weights")] * self._ranks
        answers = []
        for worker in self.workers:
            runner = SimpleNamespace(kv_connector=worker)  # whose handle_preemptions comes first in a step
            with patch.object(kv_transfer_state, "_KV_CONNECTOR_AGENT", worker):
                answers.append(method(SimpleNamespace(vllm_config=self.vllm_config, model_runner=runner), *args))
        return answers

    # --- steps

    def execute_model(self, planned: Any, scheduler: Scheduler) -> ModelRunnerOutput:
        for worker in self.workers:
            worker.bind_connector_metadata(metadata := copy.copy(planned.kv_connector_metadata))
            worker.handle_preemptions(metadata)
            worker.start_load_kv(None)
        names, sampled = list(planned.num_scheduled_tokens), []
        for name, new in planned.num_scheduled_tokens.items():
            request = scheduler.requests[name]
            end = request.num_computed_tokens
            self._forward(name, end - new, end, scheduler.kv_cache_manager)
            self._export_checkpoints(name, end - new, planned.mamba_prefill_checkpoints or {})
            sampled.append([7] if end == request.num_tokens else [])
        outputs = []
        for worker in self.workers:
            worker.wait_for_save()
            results = dataclasses.asdict(worker.get_transfer_results(planned.finished_req_ids))
            report = KVConnectorOutput(**results, kv_connector_worker_meta=worker.build_connector_worker_meta())
            outputs.append(ModelRunnerOutput(names, sampled_token_ids=sampled, kv_connector_output=report))
        return self._aggregator.aggregate(outputs)

    def _forward(self, name: str, start: int, end: int, manager: Any) -> None:
        managers = manager.coordinator.single_type_managers
        for group, own, ids in zip(self.cache.kv_cache_groups, managers, manager.get_block_ids(name), strict=True):
            size, table = group.block_size, np.array(ids)
            if start and name not in self._begun:
                read = np.arange(own.get_num_skipped_tokens(start) // size, -(-start // size))
                for layer, pages, values in self._contents(group, read, start):
                    found = (pages[block] for block in table[read])
                    assert all((page == value).all() for page, value in zip(found, values, strict=True)), (
                        f"WRONG KV in {layer}"
                    )
            written = np.arange(start // size, -(-end // size))
            written = written[table[written] != 0]  # vLLM's null block stands for those that nothing will read
            for _, pages, values in self._contents(group, written, end):
                pages[table[written]] = values[:, None]
        self._begun.add(name)

    def _export_checkpoints(self, name: str, start: int, checkpoints: dict[int, dict[str, tuple[int, int]]]) -> None:
        """Write the recurrent states from inside a step, whose pages are not in the request's block table."""
        for number, by_request in checkpoints.items():
            if name in by_request:
                group, (offset, page) = self.cache.kv_cache_groups[number], by_request[name]
                block = np.array([(start + offset - 1) // group.block_size])
                for _, pages, (value,) in self._contents(group, block, start + offset):
                    pages[page] = value

    def _contents(self, group: Any, blocks: np.ndarray, end: int) -> Iterator[tuple[str, np.ndarray, np.ndarray]]:
        """Yield each rank's pages of each layer, with what these blocks hold once ``end`` tokens are computed."""
        filled = np.minimum((blocks + 1) * group.block_size, end).astype(np.uint32)
        for layer, spec in group.kv_cache_specs.items():
            shards = min(self._ranks, getattr(spec, "max_tp_shards", None) or self._ranks)
            for rank, pages in enumerate(self.pages):
                salt = zlib.crc32(f"{layer}/{rank * shards // self._ranks}".encode())
                yield layer, pages[layer], filled ^ np.uint32(salt)

    def close(self) -> None:
        for worker in self.workers:
            worker.shutdown()
        for memory in self._memory:
            memory.madvise(mmap.MADV_DONTNEED)


def _words(tensor: torch.Tensor, spec: Any) -> np.ndarray:
    """View a layer's pages, without their padding, as 32-bit words."""
    if isinstance(spec, MambaSpec):
        size = dataclasses.replace(spec, page_size_padded=None).page_size_bytes
    else:
        size = spec.unpadded_page_size_bytes
    offset, stride = (n * tensor.itemsize // 4 for n in (tensor.storage_offset(), tensor.stride(0)))
    words = torch.empty(0, dtype=torch.int32).set_(
        tensor.untyped_storage(), offset, (len(tensor), size // 4), (stride, 1)
    )
    return words.numpy().view(np.uint32)


class Replica:
    """The engine core. A context manager. ``memory_bytes``: for the KV cache of each rank."""

    def __init__(self, config: VllmConfig, memory_bytes: int, layers: Collection[str] | None = None) -> None:
        self.model_executor = Executor(config, memory_bytes, layers)
        self.collective_rpc = self.model_executor.collective_rpc
        try:
            self.cache = EngineCore._initialize_kv_caches(self, config)
            block, hashed = kv_cache_utils.resolve_kv_cache_block_sizes(self.cache, config)
            self.scheduler = Scheduler(config, self.cache, StructuredOutputManager(config), block, hashed)
        except BaseException:
            self.model_executor.close()
            raise
        kv_cache_utils.init_none_hash(algorithm := get_hash_fn_by_name(config.cache_config.prefix_caching_hash_algo))
        self._hasher = kv_cache_utils.get_request_block_hasher(hashed, algorithm, config.num_hash_lookahead_tokens)

    def prefill(self, prompt: list[int]) -> int:
        """Serve one request until the engine is idle. Returns how many of its tokens were computed."""
        sampling = SamplingParams(max_tokens=1, ignore_eos=True)
        self.scheduler.add_request(request := Request("request", prompt, sampling, None, block_hasher=self._hasher))
        computed, deadline = 0, time.monotonic() + DEADLINE_S
        while self.scheduler.has_requests():
            assert time.monotonic() < deadline, "the engine does not go idle"
            planned = self.scheduler.schedule()
            self.scheduler.update_from_output(planned, self.model_executor.execute_model(planned, self.scheduler))
            computed += planned.total_num_scheduled_tokens
            if not planned.total_num_scheduled_tokens:
                time.sleep(0.005)  # vLLM's own loop pauses here too
        assert request.num_output_tokens == 1
        return computed

    def __enter__(self) -> Replica:
        return self

    def __exit__(self, *_: object) -> None:
        self.scheduler.shutdown()
        self.model_executor.close()
