"""A KV cache connector for TensorRT-LLM (``docs/other-engines.md``). It consists of a scheduler on rank 0 and a worker
on every rank.

TensorRT-LLM has no way for a connector to report a failed load. The scheduler therefore reports a hit only after it has
read the KV blocks of all ranks into an in-memory file. The workers then copy the blocks from that file to the GPU. Only
the KV blocks of prompt tokens are stored.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import os
from array import array
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import tensorrt_llm
import torch
from tensorrt_llm._utils import local_mpi_size, mpi_rank

from p2pkv import _native, memfd
from p2pkv.connectors.gpu.cuda_runtime import CHUNK_BYTES, enter_device
from p2pkv.connectors.identity.architecture import gpu_architecture
from p2pkv.connectors.identity.files.model import ModelFiles
from p2pkv.connectors.identity.files.source import Part, Source
from p2pkv.connectors.identity.format_items import digest, format_items
from p2pkv.connectors.identity.model_identity import identity_from_files
from p2pkv.connectors.link.options import StoreOptions, from_environment
from p2pkv.connectors.link.store import Store, count_leading, log
from p2pkv.errors import ConfigError
from p2pkv.types import Layout, Status

try:
    from tensorrt_llm._torch.pyexecutor.connectors import kv_cache_connector as base
except ImportError:  # TensorRT-LLM 1.2
    from tensorrt_llm._torch.pyexecutor import kv_cache_connector as base

LOAD_BYTES_MAX: Final = 16 << 30
"""Maximum total size of the KV blocks buffered for requests that have not started yet. The part of a prefix that
exceeds this limit is recomputed.
"""
READERS: Final = 8
READ_BYTES: Final = 128 << 20
"""Number of bytes of a cached prefix that one reader task copies into the in-memory file from which the workers load KV
blocks.

The engine is blocked until the whole prefix has been read, so the read is split across several threads. A single thread
writes only about 2 GB/s to a new file, which is slower than prefill on a GPU.
"""
SAVE_BYTES_MAX: Final = 4 << 30
"""Maximum number of bytes per rank that have been copied from the GPU but not yet stored in the agent. KV blocks beyond
this limit are not saved. The limit is enough for four scheduler steps of 8,192 tokens each with an 8B model.
"""
NON_TOKEN_INPUTS: Final = ("lora_task_id", "multimodal_hashes", "multimodal_embedding", "prompt_embedding_table")
"""Request fields that affect the KV cache in addition to the tokens. A request that sets any of these fields neither
loads nor stores blocks.
"""

_workers: dict[int, P2PKVWorker] = {}
"""Maps ``id(llm_args)`` to the engine's rank-0 connector worker. The connector scheduler reuses that worker's block
store and layouts.
"""


class Load(NamedTuple):
    """A cached prefix that each worker must copy into the GPU pages ``pages``.

    The in-memory file at ``path`` holds the data, and ``blocks`` is the number of KV blocks per rank in that file.
    """

    path: str
    blocks: int
    pages: list[int]


class Step(NamedTuple):
    """The connector scheduler's instructions to the workers for one step.

    ``saves`` maps each GPU page that is filled in this step to its block hash.
    """

    loads: list[Load]
    saves: dict[int, bytes]


@dataclass
class _Request:
    """The connector scheduler's state for one request.

    Attributes:
        first: number of leading blocks that were already in the engine's own prefix cache.
        done: number of leading blocks that are already cached or saved, and so need not be stored.
        fd: descriptor of the in-memory file that holds the blocks fetched for the request.
    """

    keys: list[bytes]
    first: int
    done: int
    pages: list[int] = field(default_factory=list)
    fd: int | None = None
    blocks: int = 0


def _model_files(llm_args: Any) -> ModelFiles:
    load_format = getattr(llm_args.load_format, "name", llm_args.load_format).lower()
    model, others = Source(str(llm_args.model), llm_args.revision, load_format=load_format), {}
    if isinstance(tokenizer := getattr(llm_args, "tokenizer", None), str | os.PathLike):  # or a loaded tokenizer
        others["tokenizer"] = Source(str(tokenizer), llm_args.tokenizer_revision, part=Part.NO_WEIGHTS)
    return ModelFiles(model, others, getattr(llm_args, "trust_remote_code", False))


class P2PKVWorker(base.KvCacheConnectorWorker):  # type: ignore[misc]
    """Loads and saves the KV pages of one TensorRT-LLM rank. Raises ``ConfigError`` for unsupported engine settings."""

    def __init__(self, llm_args: Any) -> None:
        super().__init__(llm_args)
        unsupported = {
            "pipeline or context parallelism": llm_args.pipeline_parallel_size * llm_args.context_parallel_size > 1,
            "ranks on several hosts": local_mpi_size() < llm_args.tensor_parallel_size,
            "enable_attention_dp": llm_args.enable_attention_dp,
            "max_attention_window": llm_args.kv_cache_config.max_attention_window,
            "enable_partial_reuse (set it to false)": llm_args.kv_cache_config.enable_partial_reuse,
            "nvfp4 KV": llm_args.kv_cache_config.dtype == "nvfp4",
            "speculative decoding": llm_args.speculative_config,
        }
        if what := ", ".join(name for name, given in unsupported.items() if given):
            raise ConfigError(f"p2pkv's TensorRT-LLM connector does not support {what}")
        self._options = from_environment(StoreOptions, "TRTLLM_P2PKV_")
        self._rank = mpi_rank()
        self.layouts: list[Layout] = []
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="p2pkv-save")
        self._saving: dict[Future[None], int] = {}
        self._dropped_saves = False
        if self._rank == 0:
            _workers[id(llm_args)] = self

    def register_kv_caches(self, kv_cache_tensor: torch.Tensor) -> None:
        """Derive the KV block layout from the engine's KV cache tensor, and register the layout with the agent. The
        first dimension of the tensor indexes pages.
        """
        info, page = self._llm_args, kv_cache_tensor[0]
        self._pages = kv_cache_tensor.view(torch.uint8)
        if self._pages.is_cuda:
            self._thread.submit(enter_device, self._pages.device.index).result()
        values = [getattr(info, name, None) for name in ("dtype", "max_seq_len", "model_kwargs", "attn_backend")]
        values.append(str(getattr(info, "quant_config", None)))
        settings = {"gpu": gpu_architecture(), "arguments": digest(values)}
        name = f"tensorrt-llm rank {self._rank}"
        identity = identity_from_files(
            self._options,
            name,
            _model_files(info),
            lambda items: format_items(tensorrt_llm.__version__, {**settings, **items}),
        )
        self.store = Store(self._options, name, completion=identity.completion)
        layout = Layout(
            engine="tensorrt-llm",
            kv_dtype=str(page.dtype).removeprefix("torch."),
            block_tokens=info.kv_cache_config.tokens_per_block,
            block_bytes=page.nbytes,
            order=str(tuple(page.shape)),
            world=info.tensor_parallel_size,
            **identity.fields,
        )
        self.layouts = [layout.replace(rank=rank) for rank in range(layout.world)]
        self.store.open(self.layouts[self._rank])

    def start_load_kv(self, stream: Any) -> None:
        """Copy all layers of this step's loads into the KV cache, before the forward pass."""
        for load in self._step.loads:
            size = self._pages[0].nbytes
            with open(load.path, "r+b") as file, torch.cuda.stream(stream):
                memory = memfd.map_blocks(file.fileno(), 0)
                blocks = torch.frombuffer(memory, dtype=torch.uint8).view(-1, load.blocks, size)
                for page, block in zip(load.pages, blocks[self._rank], strict=False):
                    self._pages[page].copy_(block.view(self._pages.shape[1:]))

    def wait_for_layer_load(self, layer_idx: int, stream: Any) -> None:
        """Do nothing: :meth:`start_load_kv` has already loaded all layers."""

    def save_kv_layer(self, layer_idx: int, stream: Any) -> None:
        """Do nothing: :meth:`wait_for_save` saves all layers at once."""

    def wait_for_save(self, stream: Any) -> None:
        """Queue copies of the completed pages after the forward pass. A background thread stores them."""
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
        """Return no request IDs, because no request ever waits asynchronously for this connector."""
        return [], []

    @property
    def _step(self) -> Step:
        return self.get_connector_meta() or Step([], {})


class P2PKVScheduler(base.KvCacheConnectorScheduler):  # type: ignore[misc]
    """The scheduler side of the TensorRT-LLM connector, which decides which KV blocks to load and save.
    :meth:`get_num_new_matched_tokens` does not return until the matched blocks have been fetched.
    """

    def __init__(self, llm_args: Any) -> None:
        super().__init__(llm_args)
        self._block_tokens: int = llm_args.kv_cache_config.tokens_per_block
        self._requests: dict[int, _Request] = {}
        self._readers = ThreadPoolExecutor(READERS, thread_name_prefix="p2pkv-read")

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        """Fetch a request's cached prefix, and return the number of matched tokens beyond ``num_computed_tokens``.

        TensorRT-LLM calls this each time it allocates KV pages for a request.
        """
        if (earlier := self._requests.get(request.request_id)) is not None:
            # The request was paused. Versions differ in which new pages they report, so it neither loads nor stores.
            _close(earlier)
            earlier.keys = []
            return 0, False
        if any(_field(request, name) is not None for name in NON_TOKEN_INPUTS) or _field(request, "py_multimodal_data"):
            return 0, False
        tokens, size = request.get_tokens(0), self._block_tokens
        keys = [repr((_field(request, "cache_salt"), _field(request, "cache_salt_id"))).encode()]
        for end in range(size, len(tokens) + 1, size):
            keys.append(hashlib.sha256(keys[-1] + array("q", tokens[end - size : end]).tobytes()).digest())
        first = num_computed_tokens // size
        state = self._requests[request.request_id] = _Request(keys[1:], first, first)
        if num_computed_tokens % size == 0:
            try:
                state.done += self._read(state, state.keys[first : (len(tokens) - 1) // size])
            except OSError as error:  # for example, the process is out of file descriptors
                _close(state)
                _log_unbuffered(str(error))
        return (state.done - first) * size, False

    def _read(self, state: _Request, keys: list[bytes]) -> int:
        worker = _workers[id(self._llm_args)]
        size, ranks = worker.layouts[0].block_bytes, len(worker.layouts)
        keys = keys[: LOAD_BYTES_MAX // (size * ranks) - sum(each.blocks for each in self._requests.values())]
        own, rest = state.keys[: state.first], state.keys[state.first :]
        for layout in worker.layouts:  # the eviction policy must see the whole prompt for every rank
            keys = keys[: count_leading(worker.store.present(layout, rest, before=own))]
        if not keys:
            return 0
        state.fd = fd = memfd.create("p2pkv-load")
        state.blocks, batch, gaps = len(keys), max(1, READ_BYTES // size), [len(keys)]
        os.ftruncate(fd, ranks * len(keys) * size)

        def read(first: int, layout: Layout) -> None:
            if not (wanted := keys[first : min(first + batch, *gaps)]):
                return
            with memfd.map_blocks(fd, 0) as file, memoryview(file) as blocks:  # write() would serialize the threads
                offset = (layout.rank * len(keys) + first) * size

                def copy_block(at: int, block: memoryview) -> None:
                    if not _native.copy(blocks[offset + at * size :][:size], block):
                        gaps.append(first + at)  # the host is out of memory

                statuses = worker.store.get(layout, wanted, copy_block)
            if (found := count_leading(status is Status.OK for status in statuses)) < len(wanted):
                gaps.append(first + found)

        batches = itertools.product(range(0, len(keys), batch), worker.layouts)
        reads = [self._readers.submit(read, *each) for each in batches]
        wait(reads)
        for each in reads:
            each.result()
        return min(gaps)

    def update_state_after_alloc(self, request: Any, block_ids: list[int]) -> None:
        """Do nothing: each step's scheduler output also lists the newly allocated pages."""

    def build_connector_meta(self, scheduler_output: Any) -> Step:
        """Return the loads and saves that the workers perform in this step."""
        step, size = Step([], {}), self._block_tokens
        for info in scheduler_output.cached_requests:
            if (state := self._requests.get(info.request_id)) is not None and state.pages and info.new_tokens:
                _close(state)  # a token was generated, so every rank has finished loading
        for info in (*scheduler_output.new_requests, *scheduler_output.cached_requests):
            if (state := self._requests.get(info.request_id)) is None:
                continue
            is_first_step = not state.pages
            state.pages += info.new_block_ids
            if is_first_step and state.fd is not None:
                path = f"/proc/{os.getpid()}/fd/{state.fd}"
                step.loads.append(Load(path, state.blocks, state.pages[state.first : state.done]))
            # In its first step, a request's position excludes loaded tokens, so the rest is saved in the next step.
            whole = min((info.computed_position + info.num_scheduled_tokens) // size, len(state.keys), len(state.pages))
            step.saves.update(
                (state.pages[at], state.keys[at]) for at in range(state.done, whole) if state.pages[at] >= 0
            )
            state.done = max(state.done, whole)
        return step

    def request_finished(self, request: Any, cache_block_ids: list[int]) -> bool:
        """Discard the state of a finished request. Return False, so that TensorRT-LLM frees its KV pages
        immediately."""
        if (state := self._requests.pop(request.request_id, None)) is not None:
            _close(state)
        return False


def _field(request: Any, name: str) -> Any:
    """Return a request's field, which TensorRT-LLM's bindings expose as either a property or a method."""
    value = getattr(request, name, None)
    return value() if callable(value) else value


@functools.cache
def _log_unbuffered(reason: str) -> None:
    log.warning("p2pkv: cannot create the buffer for a load, so the engine computes the prefix: %s", reason)


def _close(state: _Request) -> None:
    if state.fd is not None:
        os.close(state.fd)
    state.fd, state.blocks = None, 0
