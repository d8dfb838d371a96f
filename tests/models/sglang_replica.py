"""One rank of an SGLang 1.0 server, from SGLang's own argument parser, pool configurator and radix tree builder.

No model is built. The arguments are resolved for a simulated GPU, and the pools are then allocated in host memory.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import os
import zlib
from array import array
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, NamedTuple
from unittest.mock import MagicMock, patch

import torch

import tests.conformance.replicas.sglang_on_cpu  # noqa: F401
from p2pkv.testing.cell import wait_until
from tests.conformance.replicas.sglang_server import LINKER
from tests.conformance.replicas.tensors import process_starts
from tests.models.sglang_recipes import Command

# isort: split
from sglang.srt import runtime_context
from sglang.srt.configs import model_execution
from sglang.srt.configs.model_config import AttentionArch, ModelConfig
from sglang.srt.configs.model_execution import ModelRole, model_role_scope, resolve_model_execution_configs
from sglang.srt.layers.attention.dsa import utils as dsa_utils
from sglang.srt.layers.attention.dsv4 import unified_kv_gate
from sglang.srt.managers.req import Req
from sglang.srt.mem_cache import kv_cache_builder, kv_cache_configurator, memory_pool
from sglang.srt.mem_cache.base_prefix_cache import InitLoadBackParams, InsertParams
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.model_executor.model_runner import ModelRunner
from sglang.srt.model_executor.model_runner_components.layer_setup import resolve_layer_indices
from sglang.srt.runtime_context import get_context, get_parallel, get_schedule, get_spec
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang.srt.server_args import prepare_server_args
from sglang.srt.speculative.base_spec_worker import BaseSpecWorker
from sglang.srt.speculative.spec_info import SpeculativeAlgorithm
from sglang.srt.utils import device as device_probes

from p2pkv.connectors.sglang import linker

PLATFORMS: Final = {
    "H200": {"is_cuda": True, "is_sm90": True, "is_hopper_with_cuda_12_3": True, "device_capability": (9, 0)},
    "B200": {
        "is_cuda": True, "is_sm100": True, "is_sm100_or_sm110": True, "is_blackwell": True,
        "device_capability": (10, 0),
    },
    "MI355X": {"is_hip": True, "is_gfx95": True, "device_capability": (9, 5)},
}  # fmt: skip
GPU_BYTES: Final = 180 << 30
UNIT_TOKENS: Final = 256
"""A multiple of every page size."""


class Capacity(NamedTuple):
    """The sizes of a rank's pools: ``kv`` and ``swa`` in ``UNIT_TOKENS``, and ``mamba`` in slots."""

    kv: int
    swa: int
    mamba: int


class Buffer(NamedTuple):
    """A tensor that holds data of the pages of ``pool``, which is "kv", "swa" or "mamba"."""

    path: str
    pool: str
    axis: int
    rows_per_page: int


Pages = dict[str, torch.Tensor]
"""The numbers of a prompt's pages, by pool."""


@contextlib.contextmanager
def simulated(command: Command) -> Iterator[None]:
    """Set a command's variables and GPU. On exit, restore the environment and SGLang's global context."""
    facts = PLATFORMS[command.gpu]
    major, minor = facts["device_capability"]
    is_hip = facts.get("is_hip", False)
    with contextlib.ExitStack() as stack:
        stack.enter_context(patch.dict(os.environ, [word.split("=") for word in command.environ.split()]))
        stack.callback(runtime_context.restore_context, runtime_context.snapshot_context())
        stack.callback(get_parallel().clear_stamp)  # the snapshot lacks the ranks and their groups
        stack.enter_context(
            runtime_context.override_platform(**facts, device_sm=10 * major + minor, has_flashinfer=not is_hip)
        )
        stack.enter_context(patch.object(torch.cuda, "get_device_capability", lambda *_: (major, minor)))
        stack.enter_context(patch.object(device_probes, "get_cpu_memory_capacity", lambda: GPU_BYTES >> 20))
        stack.enter_context(patch.object(kv_cache_configurator, "get_available_gpu_memory", lambda *_, **__: 180))
        stack.enter_context(patch.object(memory_pool.MHATokenToKVPool, "_init_kv_copy_and_warmup"))  # runs a kernel
        # This would import the code of all models, to select their expert kernels.
        stack.enter_context(patch.object(model_execution, "resolve_role_shared_experts"))
        stack.enter_context(patch.object(gc, "collect"))  # SGLang calls it for each pool, which takes a second
        stack.enter_context(patch.object(dsa_utils, "aiter_can_use_preshuffle_paged_mqa", lambda: is_hip))
        stack.enter_context(patch.object(unified_kv_gate, "is_hip", lambda: is_hip))
        unified_kv_gate.is_unified_kv_triton.cache_clear()
        stack.callback(unified_kv_gate.is_unified_kv_triton.cache_clear)
        yield


def resolve(command: Command, model: Path, *flags: str) -> Any:
    """Parse and check a command with further flags, as SGLang's launcher does."""
    # The page size is the one that `p2pkv connect` adds.
    words = ["--model-path", str(model), "--device=cuda", "--page-size=64", "--log-level=error"]
    arguments = prepare_server_args([*words, *command.flags.split(), *flags])
    arguments.resolve_once()
    arguments.check_server_args()
    return arguments


class Rank:
    """The last rank of a server with the linker. Create and use it inside :func:`simulated`."""

    def __init__(self, command: Command, model: Path, socket: str, capacity: Capacity) -> None:
        os.environ["P2PKV_SOCKET"] = socket
        sizes = [f"--max-total-tokens={capacity.kv * UNIT_TOKENS}", f"--max-mamba-cache-size={capacity.mamba}"]
        sizes += [f"--swa-full-tokens-ratio={(capacity.swa + 0.5) / capacity.kv}", "--context-length=4096"]
        self._arguments = resolve(command, model, *LINKER, *sizes)
        self._publish()
        configs = {ModelRole.TARGET: ModelConfig.from_server_args(self._arguments)}
        if get_spec().speculative_algorithm:
            configs[ModelRole.DRAFT] = ModelConfig.from_server_args(self._arguments, is_draft_model=True)
        runtime_context.install_model_execution_configs(resolve_model_execution_configs(configs))
        with model_role_scope(ModelRole.TARGET):
            target = self._runner(configs[ModelRole.TARGET])
        drafts = []
        if ModelRole.DRAFT in configs:
            with model_role_scope(ModelRole.DRAFT):
                drafts.append(self._runner(configs[ModelRole.DRAFT], target))
        self._pools = [runner.token_to_kv_pool for runner in (target, *drafts)]
        indexer_types = getattr(target.model_config.hf_config, "indexer_types", ())
        self.unused_paths = [
            f"pools[0].index_key_cache.buffer[{at}]" for at, kind in enumerate(indexer_types) if kind == "shared"
        ]
        self.configs = list(configs.values())
        self._requests = target.req_to_token_pool
        self._allocator = target.token_to_kv_pool_allocator
        with process_starts(), model_role_scope(ModelRole.TARGET), _recorded_pool_groups() as pool_groups:
            self._tree = self._build_tree(target, drafts)
        self.params = pool_groups.call_args.args[0]
        self.group = self._tree.linker.cache_linker._group
        self.page_tokens = self._tree.page_size
        self.layouts = dict(self._tree.linker.cache_linker._cell.layouts)
        self.page_counts = {"kv": target.max_total_num_tokens // self.page_tokens}
        components = {component.name for component in self._tree.components}
        if "SWA" in components and kv_cache_builder.swa_gates_tree_prefix_match(self._allocator, self._pools[0]):
            self.page_counts["swa"] = target.swa_max_total_num_tokens // self.page_tokens
        if "MAMBA" in components:
            self.page_counts["mamba"] = capacity.mamba

    def _publish(self) -> None:
        runtime_context.reset_context()
        rank = self._arguments.tp_size - 1
        runtime_context.publish(self._arguments, role="scheduler", ranks=runtime_context.SpawnRanks(rank, gpu_id=0))
        parallel = get_parallel()
        get_context().override("tests", device="cpu", max_running_requests=parallel.attn_dp_size)
        groups = {
            f"{name}_group": MagicMock(world_size=getattr(parallel, f"{name}_size"), cpu_group=None)
            for name in ("tp", "pp", "attn_tp", "attn_cp")
        }
        groups["attn_cp_group"].get_available_pynccl_comm.return_value = None
        parallel.override_permanently(**groups, world_group=groups["tp_group"])

    def _runner(self, config: Any, target: Any = None) -> Any:
        """Return a ``ModelRunner`` that has only its pools. With a ``target``, return its drafter."""
        is_draft = target is not None
        model = torch.nn.Module()
        runner = ModelRunner.__new__(ModelRunner)
        vars(runner).update(
            server_args=self._arguments, model=model, model_config=config, dtype=config.dtype, device="cpu", gpu_id=0,
            is_draft_worker=is_draft, draft_model_idx=None, draft_attention_backend=None, forward_stream=None,
            spec_algorithm=SpeculativeAlgorithm.from_string(get_spec().speculative_algorithm),
            page_size=get_schedule().page_size, pp_group=get_parallel().pp_group,
            is_hybrid_swa=config.is_hybrid_swa, is_hybrid_swa_compress=config.is_hybrid_swa_compress,
            sliding_window_size=config.sliding_window_size if config.is_hybrid_swa else None,
            use_mla_backend=config.attention_arch == AttentionArch.MLA,
            layer_info=resolve_layer_indices(model=model, model_config=config, is_draft_worker=is_draft),
            mtp_draft_device_pools=(), mtp_draft_mamba_pools=(), runner_ids=SimpleNamespace(is_fused_draft=False),
        )  # fmt: skip
        for name in ("req_to_token_pool", "token_to_kv_pool_allocator", "memory_pool_config"):
            setattr(runner, name, getattr(target, name, None))
        runner.sampling_params_pool = MagicMock()
        runner.init_spec_aux_hidden_state()
        runner.configure_kv_cache_dtype()
        runner.init_kv_cache_configurator()
        pools = runner.kv_cache_configurator.configure(pre_model_load_memory=GPU_BYTES >> 30)
        vars(runner).update({name: getattr(pools, name) for name in pools.__struct_fields__})
        return runner

    def _build_tree(self, target: Any, drafts: Sequence[Any]) -> Any:
        worker = MagicMock(
            model_runner=target, is_hybrid_swa=target.is_hybrid_swa, sliding_window_size=target.sliding_window_size
        )
        worker.get_memory_pool.return_value = (self._requests, self._allocator, None)
        worker.get_tokens_per_layer_info.return_value = (
            target.full_max_total_num_tokens,
            target.swa_max_total_num_tokens,
        )
        speculation = SimpleNamespace(target_worker=worker, _draft_model_runners=lambda: tuple(drafts))
        with patch.object(kv_cache_builder, "get_resolved_model_impl", lambda _: "sglang"):
            return kv_cache_builder.build_kv_cache(
                server_args=self._arguments, model_config=target.model_config, tp_worker=worker,
                page_size=target.page_size, spec_algorithm=target.spec_algorithm, enable_metrics=False,
                enable_kv_cache_events=False, enable_hierarchical_cache=False,
                hicache_draft_plan=BaseSpecWorker._build_hicache_draft_plan(speculation),
            ).tree_cache  # fmt: skip

    def close(self) -> None:
        self._tree.linker.close()

    @functools.cached_property
    def tensors(self) -> dict[str, torch.Tensor]:
        """Every tensor that the target's and the drafter's pools refer to, by its path. Views are left out."""
        found: dict[int, tuple[str, torch.Tensor]] = {}
        visited: set[int] = set()

        def visit(path: str, value: Any) -> None:
            if id(value) in visited:
                return
            visited.add(id(value))
            if isinstance(value, torch.Tensor):
                storage = value.untyped_storage().data_ptr()
                if value.numel() and (storage not in found or value.nbytes > found[storage][1].nbytes):
                    found[storage] = (path, value)
            elif isinstance(value, list | tuple | dict):
                for key, item in value.items() if isinstance(value, dict) else enumerate(value):
                    visit(f"{path}[{key}]", item)
            elif type(value).__module__.startswith("sglang.srt.mem_cache") and "Router" not in type(value).__name__:
                for name in _field_names(value):
                    visit(f"{path}.{name}", getattr(value, name))

        visit("pools", self._pools)
        return dict(found.values())

    def compute(self, tokens: list[int], buffers: Sequence[Buffer]) -> Pages:
        """Write a pattern to the whole pages of a prompt, store them, and return them."""
        key = RadixKey(array("q", tokens), is_bigram=self._tree.tree_core.is_eagle).page_aligned(self.page_tokens)
        allocator = self._allocator
        has_window = "swa" in self.page_counts
        full = getattr(allocator, "full_attn_allocator", allocator)
        slots = full.alloc(len(key)).view(-1, self.page_tokens).flip(0).flatten()  # so that a reader uses other rows
        if has_window:
            allocator.set_full_to_swa_mapping(slots, allocator.swa_attn_allocator.alloc(len(key)))
        state = self._requests.mamba_allocator.alloc(2)[1:] if "mamba" in self.page_counts else None
        pages = self._pages(slots, state)
        for buffer in buffers:
            chance = torch.Generator().manual_seed(zlib.crc32(buffer.path.encode()))
            for rows in self.rows(buffer, pages):
                rows.random_(1, 127, generator=chance)
        self._tree.insert(InsertParams(key, slots, mamba_value=state))
        self._step_until(lambda: not self._tree.linker.pending_offloads)
        return pages

    def rows(self, buffer: Buffer, pages: Pages) -> list[torch.Tensor]:
        """Return a view of the bytes that each page has in a buffer."""
        tensor = self.tensors[buffer.path]
        # On ROCm, DeepSeek-V4's buffers begin with the windows of the running requests.
        first_row = self._pools[0].unified_kv_pool.swa_pages if ".unified_kv_pool." in buffer.path else 0
        starts = [first_row + page * buffer.rows_per_page for page in pages[buffer.pool].tolist()]
        return [
            tensor.narrow(buffer.axis, start, buffer.rows_per_page)[..., None].view(torch.uint8) for start in starts
        ]

    def load(self, tokens: list[int]) -> Pages:
        """Serve a prompt as SGLang's scheduler does. Return the loaded pages in each pool."""
        tree = self._tree
        request = Req("request", "", array("q", tokens), SamplingParams())
        request.init_next_round_input(tree, cow_mamba=False)
        tree.linker.prefetch(request)
        self._step_until(lambda: tree.check_prefetch_progress(request.cache_request_handle))
        request.init_next_round_input(tree)
        assert request.host_hit_length, "the prompt is a miss"
        tree.init_load_back(InitLoadBackParams(request.best_match_node, request.host_hit_length, req=request))
        slots = tree.linker.private_load_indices[request.rid]
        tree.ready_to_load_host_cache()
        assert not tree.linker.finish_loads(), "SGLang aborts the request"
        return self._pages(slots, request.kv.mamba_pool_idx)

    def _pages(self, slots: torch.Tensor, state: torch.Tensor | None) -> Pages:
        first_slots = slots[:: self.page_tokens]
        pages = {"kv": first_slots // self.page_tokens}
        if "swa" in self.page_counts:  # every recipe's window fits into one page
            pages["swa"] = self._allocator.full_to_swa_index_mapping[first_slots[-1:]] // self.page_tokens
        if state is not None:
            pages["mamba"] = state.view(1)
        return pages

    def _step_until(self, condition: Any) -> None:
        wait_until(lambda: self._tree.check_hicache_events() or condition(), "SGLang's transfers do not end")


def _recorded_pool_groups() -> Any:
    return patch.object(linker, "pool_group", wraps=linker.pool_group)


def _field_names(value: Any) -> Iterable[str]:
    for table in ("__struct_fields__", "__dataclass_fields__", "__dict__"):
        if hasattr(value, table):
            return getattr(value, table)
    return ()


def paged_buffers(small: Rank, large: Rank) -> list[Buffer]:
    """Return the tensors that hold pages, without asking the linker: they are those that grow with a pool.

    The pools must grow by numbers of pages that have different odd factors, so that a tensor's growth names its pool.
    """
    added_pages = {pool: large.page_counts[pool] - count for pool, count in small.page_counts.items()}
    buffers = []
    for path, tensor in small.tensors.items():
        is_table_of_slots = tensor.dtype == torch.int64 and not path.endswith(".context")  # n-grams are token IDs
        is_scratch = ".remote_" in path  # for the layer that another rank broadcasts
        is_unused = path in small.unused_paths  # SGLang allocates these only with a linker
        larger = large.tensors.get(path, tensor)  # a prefiller lacks the buffers in which drafts are verified
        for axis, (rows, more_rows) in enumerate(zip(tensor.shape, larger.shape, strict=True)):
            added_rows = more_rows - rows
            if added_rows and not (is_table_of_slots or is_scratch or is_unused):
                pools = [pool for pool, pages in added_pages.items() if added_rows % pages == 0]
                assert len(pools) == 1, f"{path} grows by {added_rows} rows, and the pools by {added_pages} pages"
                buffers.append(Buffer(path, pools[0], axis, added_rows // added_pages[pools[0]]))
    return buffers
