"""One vLLM replica in this process: vLLM's own model code, KV-cache planner, scheduler and connector calls.

The workers keep their KV cache in host memory. In place of a forward pass they fill each page with a number derived
from its prompt, layer, slice and position, and before a request's first step they check every page that it would
read. Prompts differ if their first tokens do. Ranks have the same slice if they load the same weights for its keys.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import itertools
import mmap
import re
import time
import zlib
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any, Final, NamedTuple
from unittest.mock import MagicMock, patch

import numpy as np
import torch
from vllm import SamplingParams
from vllm.config import VllmConfig, set_current_vllm_config
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.distributed.utils import get_pp_indices
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor import model_loader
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
from vllm.v1.worker.gpu.spec_decode.dspark.utils import load_dspark_model
from vllm.v1.worker.gpu.spec_decode.eagle.utils import load_eagle_model
from vllm.v1.worker.utils import allocate_kv_cache, prepare_kernel_block_sizes
from vllm.v1.worker.worker_base import WorkerBase

from p2pkv.connectors.vllm.common.workers import inspect_worker
from p2pkv.connectors.vllm.paged import worker as paged_worker
from tests.models import gpus
from tests.models.key_slices import key_slices

MAP_NORESERVE: Final = 0x4000
DEADLINE_S: Final = 100.0


@functools.cache
def _parser() -> FlexibleArgumentParser:
    return EngineArgs.add_cli_args(FlexibleArgumentParser())


def resolve(arguments: Sequence[str]) -> VllmConfig:
    """Return the configuration of ``vllm serve`` with these arguments."""
    parsed = EngineArgs.from_cli_args(_parser().parse_args(arguments))
    with patch.object(registry, "_run_in_subprocess", lambda inspect: inspect()):  # a new process has no GPU
        return parsed.create_engine_config(UsageContext.OPENAI_API_SERVER)


@contextlib.contextmanager
def building(config: VllmConfig) -> Iterator[None]:
    """Enter the context in which a worker runs model code."""
    with (
        gpus.first_rank(config.parallel_config),
        set_current_vllm_config(config),
        set_default_torch_dtype(config.model_config.dtype),
    ):
        yield


class _DrafterBuilt(Exception):
    """Ends vLLM's loading of a drafter before it needs weights."""


def _build_drafter(config: VllmConfig, target: Any) -> torch.nn.Module:
    """Build the drafter, with the attention backend and the KV dtype that vLLM gives its layers."""
    built = []

    def build(vllm_config: VllmConfig, model_config: Any, **_: Any) -> None:
        built.append(initialize_model(vllm_config, model_config=model_config))
        raise _DrafterBuilt

    layers = config.compilation_config.static_forward_context
    target_layers = set(layers)
    load = load_dspark_model if config.speculative_config.method == "dspark" else load_eagle_model
    loader = MagicMock(load_model=build)
    with patch.object(model_loader, "get_model_loader", return_value=loader), contextlib.suppress(_DrafterBuilt):
        load(target, config)
    for name in layers.keys() - target_layers:
        layers[name].is_draft_layer = True
    return built[0]


class BuiltModel:
    """A model's layers, as vLLM's own code builds them for rank 0."""

    def __init__(self, arguments: Sequence[str]) -> None:
        self._arguments = arguments
        self._config = config = resolve([*arguments, "--enforce-eager"])
        with building(config):
            self.target = initialize_model(config)
            self.drafter = None if config.speculative_config is None else _build_drafter(config, self.target)
            current_platform.update_block_size_for_backend(config)
        layers = config.compilation_config.static_forward_context
        models = [each for each in (self.target, self.drafter) if each is not None]
        self.key_slices = key_slices(models, layers, config.parallel_config.tensor_parallel_size)

    def config(self, *more: str) -> VllmConfig:
        """Resolve the configuration with more arguments, as it is once the model is loaded."""
        config = resolve([*self._arguments, *more, "--enforce-eager"])
        config.compilation_config.static_forward_context = self._config.compilation_config.static_forward_context
        config.cache_config = copy.copy(self._config.cache_config)
        config.cache_config.enable_extensible_kv_cache = False  # it needs the CUDA driver
        return config


class _Layer(NamedTuple):
    """One rank's part of a layer. Each word of a page is ``salt`` xor the position after the page's last token."""

    name: str
    pages: np.ndarray
    salt: np.uint32
    is_state: bool


class Executor:
    """All workers of a replica. ``layers``: the only ones that have a KV cache, if given."""

    is_sleeping = False
    scheduler: Scheduler

    def __init__(
        self, model: BuiltModel, config: VllmConfig, memory_bytes: int, layers: Collection[str] | None
    ) -> None:
        self.vllm_config = config
        self._model = model
        self.workers: list[Any] = []
        self.pages: list[dict[str, np.ndarray]] = []  # by rank and layer: (blocks, words)
        self._caches: Sequence[Any] = []  # by rank
        self._ranks = config.parallel_config.world_size
        self._stage_ranks = config.parallel_config.tensor_parallel_size
        self._memory_bytes, self._layers = memory_bytes, layers
        self._aggregator = KVOutputAggregator(self._ranks)
        self._memory: list[mmap.mmap] = []
        self._begun: set[str] = set()

    # --- startup, called by vLLM's engine core

    def get_kv_cache_layer_configs(self) -> list[dict[str, Any]]:
        with building(self.vllm_config):
            layers = get_kv_cache_layer_configs(self.vllm_config)
        stages: list[dict[str, Any]] = [{} for _ in range(self._ranks // self._stage_ranks)]
        for name, layer in layers.items():
            if name in (self._layers or layers):
                stages[self._stage_of(name, layer, len(stages))][name] = layer
        return [stage for stage in stages for _ in range(self._stage_ranks)]

    def _stage_of(self, name: str, layer: Any, stages: int) -> int:
        if layer.is_draft or stages == 1:
            return stages - 1
        index = int(re.findall(r"layers\.(\d+)", name)[0])
        count = self.vllm_config.model_config.get_total_num_hidden_layers()
        return next(stage for stage in range(stages) if index < get_pp_indices(count, stage, stages)[1])

    def get_supported_kv_cache_layouts(self) -> list[list[str]]:
        with building(self.vllm_config):
            return [WorkerBase.get_supported_kv_cache_layouts(self)] * self._ranks

    def determine_available_memory(self) -> list[int]:
        return [self._memory_bytes] * self._ranks

    def initialize_from_config(self, caches: Sequence[Any]) -> None:
        self._caches = caches
        parallel = self.vllm_config.parallel_config
        for rank, cache in enumerate(caches):
            config = copy.copy(self.vllm_config)
            config.parallel_config = copy.copy(config.parallel_config)
            config.parallel_config.rank = rank
            self.workers.append(KVConnectorFactory.create_connector(config, KVConnectorRole.WORKER, cache))
            layout = config.cache_config.get_resolved_kv_cache_layout()
            kernel_blocks = self._kernel_block_sizes(cache)
            tensors = allocate_kv_cache(cache, torch.device("cpu"), layout, kernel_blocks, allocate=self._allocate)
            specs = {name: spec for group in cache.kv_cache_groups for name, spec in group.kv_cache_specs.items()}
            self.pages.append({name: _words(each, specs[name], cache.num_blocks) for name, each in tensors.items()})
            host = rank // parallel.local_world_size
            with patch.object(paged_worker, "host_id", return_value=f"host {host}" if host else paged_worker.host_id()):
                self.workers[-1].register_kv_caches(tensors)

    def _kernel_block_sizes(self, cache: Any) -> list[int]:
        """Return the sizes into which the attention backends split each group's pages."""
        layers = self.vllm_config.compilation_config.static_forward_context
        groups = [
            [
                SimpleNamespace(backend=layers[name].get_attn_backend(), kv_cache_spec=spec, layer_names=[name])
                for spec, name in {spec: name for name, spec in group.kv_cache_specs.items()}.items()
            ]
            for group in cache.kv_cache_groups
        ]
        with set_current_vllm_config(self.vllm_config):
            return prepare_kernel_block_sizes(cache, groups)

    def one_layer_of_each_kind(self) -> set[str]:
        """Return a layer for each page format of each KV cache group and pipeline stage."""
        groups = [group for cache in self._caches for group in cache.kv_cache_groups]
        return {name for group in groups for name in {s: n for n, s in group.kv_cache_specs.items()}.values()}

    def _allocate(self, size: int) -> torch.Tensor:
        """Reserve addresses; only the pages that are written take memory."""
        self._memory.append(mmap.mmap(-1, size, mmap.MAP_PRIVATE | MAP_NORESERVE))
        self._memory[-1].madvise(mmap.MADV_HUGEPAGE)
        return torch.frombuffer(self._memory[-1], dtype=torch.int8)

    def _ignore(self, *_: object) -> list[Any]:
        return []

    set_mamba_block_size = set_kv_cache_layout = compile_or_warm_up_model = _ignore
    get_kv_connector_handshake_metadata = _ignore

    def collective_rpc(self, method: Any, args: Sequence[Any] = ()) -> list[Any]:
        if method is inspect_worker or isinstance(method, str):
            return [(inspect_worker(None, False)[0], "weights")] * self._ranks
        answers = []
        for worker in self.workers:
            runner = SimpleNamespace(kv_connector=worker)  # whose handle_preemptions comes first in a step
            process = SimpleNamespace(
                vllm_config=self.vllm_config,
                model_runner=runner,
                get_model=lambda: self._model.target,
                get_draft_model=lambda: self._model.drafter,
            )
            with patch.object(kv_transfer_state, "_KV_CONNECTOR_AGENT", worker):
                answers.append(method(process, *args))
        return answers

    # --- steps

    def execute_model(self, planned: Any) -> ModelRunnerOutput:
        scheduler = self.scheduler
        for worker in self.workers:
            worker.bind_connector_metadata(metadata := copy.copy(planned.kv_connector_metadata))
            worker.handle_preemptions(metadata)
            worker.start_load_kv(None)
        for source, destination in planned.kv_cache_block_copies or ():  # of hits that end inside a block
            for pages in itertools.chain.from_iterable(rank.values() for rank in self.pages):
                pages[destination] = pages[source]
        names, sampled = list(planned.num_scheduled_tokens), []
        for name, new in planned.num_scheduled_tokens.items():
            request = scheduler.requests[name]
            end = request.num_computed_tokens
            self._forward(request, end - new, end, scheduler.kv_cache_manager)
            self._export_checkpoints(request, end - new, planned.mamba_prefill_checkpoints or {})
            sampled.append([7] if end >= request.num_tokens else [])  # with drafts, which are all rejected
        outputs = []
        for worker in self.workers:
            worker.wait_for_save()
            results = dataclasses.asdict(worker.get_transfer_results(planned.finished_req_ids))
            report = KVConnectorOutput(**results, kv_connector_worker_meta=worker.build_connector_worker_meta())
            outputs.append(ModelRunnerOutput(names, sampled_token_ids=sampled, kv_connector_output=report))
        return self._aggregator.aggregate(outputs)

    def _forward(self, request: Request, start: int, end: int, manager: Any) -> None:
        name = request.request_id
        managers = manager.coordinator.single_type_managers
        for group, (own, ids) in enumerate(zip(managers, manager.get_block_ids(name), strict=True)):
            size, table = own.block_size, np.array(ids)
            if start and name not in self._begun:
                for block in range(own.get_num_skipped_tokens(start) // size, -(-start // size)):
                    self._check(request, group, table[block], min((block + 1) * size, start), (block + 1) * size)
            written = np.arange(start // size, -(-end // size))
            written = written[table[written] != 0]  # vLLM's null block stands for those that nothing will read
            filled = np.minimum((written + 1) * size, end).astype(np.uint32)
            for layer in self._layers_of(request, group):
                layer.pages[table[written]] = (filled ^ layer.salt)[:, None]
        self._begun.add(name)

    def _check(self, request: Request, group: int, page: int, needed_tokens: int, block_end: int) -> None:
        for layer in self._layers_of(request, group):
            words = layer.pages[page]
            filled = words[0] ^ layer.salt
            # A request ignores the tokens of an attention page that follow its hit. A state is of one position only.
            is_right = filled == needed_tokens if layer.is_state else needed_tokens <= filled <= block_end
            assert is_right and (words == words[0]).all(), f"WRONG KV in {layer.name}"

    def _export_checkpoints(
        self, request: Request, start: int, checkpoints: dict[int, dict[str, tuple[int, int]]]
    ) -> None:
        """Write the recurrent states from inside a step, whose pages are not in the request's block table."""
        for group, by_request in checkpoints.items():
            if request.request_id in by_request:
                offset, page = by_request[request.request_id]
                for layer in self._layers_of(request, group):
                    layer.pages[page] = np.uint32(start + offset) ^ layer.salt

    def _layers_of(self, request: Request, group: int) -> Iterator[_Layer]:
        """Yield each rank's part of each layer of a KV cache group."""
        for rank, (cache, pages) in enumerate(zip(self._caches, self.pages, strict=True)):
            for name, spec in cache.kv_cache_groups[group].kv_cache_specs.items():
                salt = zlib.crc32(f"{request.prompt_token_ids[0]}/{name}/{self._slice_of(rank, name, spec)}".encode())
                yield _Layer(name, pages[name], np.uint32(salt), isinstance(spec, MambaSpec))

    def _slice_of(self, rank: int, name: str, spec: Any) -> tuple[int, int]:
        """Identify the heads and the tokens of a layer that a rank holds."""
        in_stage = rank % self._stage_ranks
        if name in self._model.key_slices:
            heads = self._model.key_slices[name][in_stage]
        else:
            shards = min(self._stage_ranks, getattr(spec, "max_tp_shards", None) or self._stage_ranks)
            heads = in_stage * shards // self._stage_ranks
        context_ranks = self.vllm_config.parallel_config.decode_context_parallel_size
        return heads, rank % context_ranks if spec.dcp_sharded else 0

    def distinct_page_bytes(self, group: int) -> int:
        """Return the bytes of a group's page on all ranks, with equal slices counted once."""
        sizes = {}
        for rank, (cache, pages) in enumerate(zip(self._caches, self.pages, strict=True)):
            for name, spec in cache.kv_cache_groups[group].kv_cache_specs.items():
                sizes[name, self._slice_of(rank, name, spec)] = pages[name][0].nbytes
        return sum(sizes.values())

    def without_kv(self) -> contextlib.AbstractContextManager[Any]:
        """Return a context in which steps neither write nor check pages."""
        return patch.object(self, "_layers_of", return_value=())

    def close(self) -> None:
        with ThreadPoolExecutor(self._ranks) as threads:  # each waits for a thread that polls
            list(threads.map(lambda worker: worker.shutdown(), self.workers))
        for memory in self._memory:
            memory.madvise(mmap.MADV_DONTNEED)


def _words(tensor: torch.Tensor, spec: Any, pages: int) -> np.ndarray:
    """View a layer's pages, without their padding, as 32-bit words."""
    if isinstance(spec, MambaSpec):
        size = dataclasses.replace(spec, page_size_padded=None).page_size_bytes
    else:
        size = spec.unpadded_page_size_bytes
    tensor = tensor.unflatten(0, (pages, -1))
    offset, stride = (n * tensor.itemsize // 4 for n in (tensor.storage_offset(), tensor.stride(0)))
    words = torch.empty(0, dtype=torch.int32).set_(
        tensor.untyped_storage(), offset, (len(tensor), size // 4), (stride, 1)
    )
    return words.numpy().view(np.uint32)


class Replica:
    """The engine core. A context manager. ``memory_bytes``: for the KV cache of each rank."""

    def __init__(
        self, model: BuiltModel, config: VllmConfig, memory_bytes: int, layers: Collection[str] | None = None
    ) -> None:
        self.after_step: Callable[[], None] = lambda: None
        self._names = (f"request {number}" for number in itertools.count())
        self.model_executor = Executor(model, config, memory_bytes, layers)
        self.collective_rpc = self.model_executor.collective_rpc
        try:
            self.cache = EngineCore._initialize_kv_caches(self, config)
            block, hashed = kv_cache_utils.resolve_kv_cache_block_sizes(self.cache, config)
            self.scheduler = Scheduler(config, self.cache, StructuredOutputManager(config), block, hashed)
            self.model_executor.scheduler = self.scheduler
            self.model_executor.get_kv_connector_handshake_metadata()  # before which a trial request may run
        except BaseException:
            self.model_executor.close()
            raise
        kv_cache_utils.init_none_hash(algorithm := get_hash_fn_by_name(config.cache_config.prefix_caching_hash_algo))
        self._hasher = kv_cache_utils.get_request_block_hasher(hashed, algorithm, config.num_hash_lookahead_tokens)

    def prefill(self, prompt: list[int], **kv_transfer_params: Any) -> int:
        """Serve one request until the engine is idle. Returns how many of its tokens were computed."""
        extra_args = {"kv_transfer_params": kv_transfer_params} if kv_transfer_params else None
        sampling = SamplingParams(max_tokens=1, ignore_eos=True, extra_args=extra_args)
        request = Request(next(self._names), list(prompt), sampling, None, block_hasher=self._hasher)
        self.scheduler.add_request(request)
        computed, deadline = 0, time.monotonic() + DEADLINE_S
        while self.scheduler.has_requests():
            assert time.monotonic() < deadline, "the engine does not go idle"
            step_tokens = self.step()
            computed += step_tokens
            if not step_tokens:
                time.sleep(0.005)  # vLLM's own loop pauses here too
        assert request.num_output_tokens == 1
        return computed

    def cached_tokens(self, prompt: list[int]) -> int:
        """Return the length of a prompt's hit in vLLM's own cache."""
        request = Request("probe", prompt, SamplingParams(max_tokens=1), None, block_hasher=self._hasher)
        return self.scheduler.kv_cache_manager.get_computed_blocks(request)[1]

    def step(self) -> int:
        """Schedule and run one step. Returns the number of its tokens."""
        planned = self.scheduler.schedule()
        self.scheduler.update_from_output(planned, self.model_executor.execute_model(planned))
        self.after_step()
        return planned.total_num_scheduled_tokens

    def __enter__(self) -> Replica:
        return self

    def __exit__(self, *_: object) -> None:
        self.scheduler.shutdown()
        self.model_executor.close()
