"""TensorRT-LLM's KV cache connector (``docs/tensorrt-llm.md``): a scheduler on rank 0, and a worker on every rank.

TensorRT-LLM has no way to hear that a load has failed. So the scheduler promises only what it has read, for all ranks,
into a file in memory; the workers copy from there. Blocks of prompts are stored, not those of answers.
"""

from __future__ import annotations

import hashlib
import itertools
import mmap
import os
from array import array
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

import tensorrt_llm
import torch
from tensorrt_llm._utils import local_mpi_size, mpi_rank

from p2pkv import _native
from p2pkv.connectors.cuda_runtime import CHUNK_BYTES, enter_device
from p2pkv.connectors.identity import digest, of_files
from p2pkv.connectors.options import StoreOptions, from_environment
from p2pkv.connectors.store import Store, leading, log
from p2pkv.errors import ConfigError
from p2pkv.types import Layout, Status

try:
    from tensorrt_llm._torch.pyexecutor.connectors import kv_cache_connector as base
except ImportError:  # TensorRT-LLM 1.2
    from tensorrt_llm._torch.pyexecutor import kv_cache_connector as base

LOAD_BYTES_MAX: Final = 16 << 30
"""Read for requests that have not begun yet. The rest of a longer prefix is computed."""
READERS: Final = 8
READ_BYTES: Final = 128 << 20
"""The engine waits while a prefix is read. One thread fills a new file at about 2 GB/s, which is slower than a GPU's
prefill, so several read this much at a time."""
SAVE_BYTES_MAX: Final = 4 << 30
"""Copied from one rank's device and not stored yet: four steps of 8,192 tokens of an 8B model. Beyond it, blocks are
not stored."""
NOT_BY_TOKENS: Final = ("lora_task_id", "multimodal_hashes", "multimodal_embedding", "prompt_embedding_table")
"""Of a request: its KV depends on more than what its tokens say, so it is not shared."""

_workers: dict[int, P2PKVWorker] = {}
"""Of rank 0, by the id of the engine's arguments. The scheduler runs beside it, and is told nothing of the pages."""


class Load(NamedTuple):
    """``path``: of a file with ``blocks`` blocks for each rank in turn, of which the first go into these pages."""

    path: str
    blocks: int
    pages: list[int]


class Step(NamedTuple):
    """``saves``: keys of the pages that are whole after this step."""

    loads: list[Load]
    saves: dict[int, bytes]


@dataclass
class _Request:
    """``first``: blocks that the engine had; ``done``: those that need no storing; ``fd``: of what was read for it."""

    keys: list[bytes]
    first: int
    done: int
    pages: list[int] = field(default_factory=list)
    fd: int | None = None
    blocks: int = 0


class P2PKVWorker(base.KvCacheConnectorWorker):  # type: ignore[misc]
    """Raises ConfigError for an engine whose KV cannot be shared."""

    def __init__(self, llm_args: Any) -> None:
        super().__init__(llm_args)
        refused = {
            "pipeline or context parallelism": llm_args.pipeline_parallel_size * llm_args.context_parallel_size > 1,
            "ranks on several hosts": local_mpi_size() < llm_args.tensor_parallel_size,
            "enable_attention_dp": llm_args.enable_attention_dp,
            "max_attention_window": llm_args.kv_cache_config.max_attention_window,
            "enable_partial_reuse (set it to false)": llm_args.kv_cache_config.enable_partial_reuse,
            "nvfp4 KV": llm_args.kv_cache_config.dtype == "nvfp4",
            "speculative decoding": llm_args.speculative_config,
        }
        if what := ", ".join(name for name, given in refused.items() if given):
            raise ConfigError(f"p2pkv's connector does not work with {what}")
        self._options = from_environment(StoreOptions, "TRTLLM_P2PKV_")
        self._rank = mpi_rank()
        self.store = Store(self._options, f"tensorrt-llm rank {self._rank}")
        self.layouts: list[Layout] = []
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="p2pkv-save")
        self._saving: dict[Future[None], int] = {}
        self._dropped_saves = False
        if self._rank == 0:
            _workers[id(llm_args)] = self

    def register_kv_caches(self, kv_cache_tensor: torch.Tensor) -> None:
        """Its first dimension is the pages."""
        told, page = self._llm_args, kv_cache_tensor[0]
        self._pages = kv_cache_tensor.view(torch.uint8)
        if self._pages.is_cuda:
            self._thread.submit(enter_device, self._pages.device.index).result()
        loading = SimpleNamespace(load_format=getattr(told.load_format, "name", told.load_format).lower())
        values = [getattr(told, name, None) for name in ("dtype", "max_seq_len", "model_kwargs", "attn_backend")]
        values.append(str(getattr(told, "quant_config", None)))
        layout = Layout(
            engine="tensorrt-llm",
            engine_format=f"{tensorrt_llm.__version__}/{digest(values)}",
            kv_dtype=str(page.dtype).removeprefix("torch."),
            block_tokens=told.kv_cache_config.tokens_per_block,
            block_bytes=page.nbytes,
            order=str(tuple(page.shape)),
            world=told.tensor_parallel_size,
            **of_files(self._options, str(told.model), told.revision, loading),
        )
        self.layouts = [layout.replace(rank=rank) for rank in range(layout.world)]
        self.store.open(self.layouts[self._rank])

    def start_load_kv(self, stream: Any) -> None:
        """All layers, before the forward pass."""
        for load in self._step.loads:
            size = self._pages[0].nbytes
            with open(load.path, "r+b") as file, torch.cuda.stream(stream):
                blocks = torch.frombuffer(mmap.mmap(file.fileno(), 0), dtype=torch.uint8).view(-1, load.blocks, size)
                for page, block in zip(load.pages, blocks[self._rank], strict=False):
                    self._pages[page].copy_(block.view(self._pages.shape[1:]))

    def wait_for_layer_load(self, layer_idx: int, stream: Any) -> None:
        """It is there."""

    def save_kv_layer(self, layer_idx: int, stream: Any) -> None:
        """Whole pages are saved."""

    def wait_for_save(self, stream: Any) -> None:
        """Queues the copies behind the forward pass, so before any other use of the pages. A thread stores them."""
        self._saving = {saving: size for saving, size in self._saving.items() if not saving.done()}
        page_bytes = self._pages[0].nbytes
        saves = list(self._step.saves.items())[: (SAVE_BYTES_MAX - sum(self._saving.values())) // page_bytes]
        if len(saves) < len(self._step.saves) and not self._dropped_saves:
            self._dropped_saves = True
            log.warning("p2pkv: the agent stores blocks more slowly than the engine computes them; some are skipped")
        batch = max(1, CHUNK_BYTES // page_bytes)  # allocating pinned memory holds the driver's lock
        for first in range(0, len(saves), batch):
            self._start_save(saves[first : first + batch], stream)

    def _start_save(self, saves: list[tuple[int, bytes]], stream: Any) -> None:
        on_gpu = self._pages.is_cuda
        blocks = torch.empty((len(saves), *self._pages.shape[1:]), dtype=torch.uint8, pin_memory=on_gpu)
        with torch.cuda.stream(stream):
            for block, (page, _) in zip(blocks, saves, strict=True):
                block.copy_(self._pages[page], non_blocking=True)
        copied = stream.record_event(torch.cuda.Event(blocking=True)) if on_gpu else None
        self._saving[self._thread.submit(self._save, [key for _, key in saves], blocks.numpy(), copied)] = blocks.nbytes

    def _save(self, keys: list[bytes], blocks: Any, copied: Any) -> None:
        if copied is not None:
            copied.synchronize()
        self.store.put(self.layouts[self._rank], keys, lambda at, block: _native.copy(block, blocks[at]))

    def get_finished(
        self, finished_gen_req_ids: list[int], started_loading_req_ids: list[int]
    ) -> tuple[list[int], ...]:
        """No request ever waits for this connector."""
        return [], []

    @property
    def _step(self) -> Step:
        return self.get_connector_meta() or Step([], {})


class P2PKVScheduler(base.KvCacheConnectorScheduler):  # type: ignore[misc]
    """The engine waits in :meth:`get_num_new_matched_tokens` while blocks are pulled."""

    def __init__(self, llm_args: Any) -> None:
        super().__init__(llm_args)
        self._block_tokens: int = llm_args.kv_cache_config.tokens_per_block
        self._requests: dict[int, _Request] = {}
        self._readers = ThreadPoolExecutor(READERS, thread_name_prefix="p2pkv-read")

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        """Once for each allocation of a request."""
        if (earlier := self._requests.get(request.request_id)) is not None:
            # It was paused. Versions differ in which of its new pages they tell of, so it neither loads nor stores.
            _close(earlier)
            earlier.keys = []
            return 0, False
        if any(_field(request, name) is not None for name in NOT_BY_TOKENS) or _field(request, "py_multimodal_data"):
            return 0, False
        tokens, size = request.get_tokens(0), self._block_tokens
        keys = [repr((_field(request, "cache_salt"), _field(request, "cache_salt_id"))).encode()]
        for end in range(size, len(tokens) + 1, size):
            keys.append(hashlib.sha256(keys[-1] + array("q", tokens[end - size : end]).tobytes()).digest())
        first = num_computed_tokens // size
        state = self._requests[request.request_id] = _Request(keys[1:], first, first)
        if num_computed_tokens % size == 0:
            state.done += self._read(state, state.keys[first : (len(tokens) - 1) // size])
        return (state.done - first) * size, False

    def _read(self, state: _Request, keys: list[bytes]) -> int:
        worker = _workers[id(self._llm_args)]
        size, ranks = worker.layouts[0].block_bytes, len(worker.layouts)
        keys = keys[: LOAD_BYTES_MAX // (size * ranks) - sum(each.blocks for each in self._requests.values())]
        for layout in worker.layouts:
            keys = keys[: leading(worker.store.present(layout, keys))]
        if not keys:
            return 0
        state.fd = fd = os.memfd_create("p2pkv-load")
        state.blocks, batch, gaps = len(keys), max(1, READ_BYTES // size), [len(keys)]
        os.ftruncate(fd, ranks * len(keys) * size)

        def read(first: int, layout: Layout) -> None:
            if not (wanted := keys[first : min(first + batch, *gaps)]):
                return
            with mmap.mmap(fd, 0) as file, memoryview(file) as blocks:  # write() would serialize the threads
                offset = (layout.rank * len(keys) + first) * size

                def keep(at: int, block: memoryview) -> None:
                    if not _native.copy(blocks[offset + at * size :][:size], block):
                        gaps.append(first + at)  # the host is out of memory

                statuses = worker.store.get(layout, wanted, keep)
            if (found := leading(status is Status.OK for status in statuses)) < len(wanted):
                gaps.append(first + found)

        batches = itertools.product(range(0, len(keys), batch), worker.layouts)
        reads = [self._readers.submit(read, *each) for each in batches]
        wait(reads)
        for each in reads:
            each.result()
        return min(gaps)

    def update_state_after_alloc(self, request: Any, block_ids: list[int]) -> None:
        """Pages also come with each step, as far as they are allocated by then."""

    def build_connector_meta(self, scheduler_output: Any) -> Step:
        """For the workers."""
        step, size = Step([], {}), self._block_tokens
        for told in scheduler_output.cached_requests:
            if (state := self._requests.get(told.request_id)) is not None and state.pages and told.new_tokens:
                _close(state)  # a token has come, so every rank has loaded
        for told in (*scheduler_output.new_requests, *scheduler_output.cached_requests):
            if (state := self._requests.get(told.request_id)) is None:
                continue
            begins = not state.pages
            state.pages += told.new_block_ids
            if begins and state.fd is not None:
                path = f"/proc/{os.getpid()}/fd/{state.fd}"
                step.loads.append(Load(path, state.blocks, state.pages[state.first : state.done]))
            # In its first step a request's position leaves out what is loaded, so the rest is saved with the next.
            whole = min((told.computed_position + told.num_scheduled_tokens) // size, len(state.keys), len(state.pages))
            step.saves.update(
                (state.pages[at], state.keys[at]) for at in range(state.done, whole) if state.pages[at] >= 0
            )
            state.done = max(state.done, whole)
        return step

    def request_finished(self, request: Any, cache_block_ids: list[int]) -> bool:
        """Its pages are free at once."""
        if (state := self._requests.pop(request.request_id, None)) is not None:
            _close(state)
        return False


def _field(request: Any, name: str) -> Any:
    """TensorRT-LLM's bindings have some as properties and some as methods."""
    value = getattr(request, name, None)
    return value() if callable(value) else value


def _close(state: _Request) -> None:
    if state.fd is not None:
        os.close(state.fd)
    state.fd, state.blocks = None, 0
