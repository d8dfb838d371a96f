"""Enables vLLM's tiered KV offloading on the CPU platform, for laptops, tests and CI.

vLLM's own offloading specs copy blocks with CUDA streams and reject other platforms. :class:`CpuTieringOffloadingSpec`
replaces only the offloading worker. On the CPU platform, the engine's KV blocks are already in host memory, so a plain
thread copies them to and from the shared offload region. The offloading manager, tiers, region and metrics are
unchanged. ``P2PKVOffloadingConnector`` selects this spec automatically on the CPU platform.

The offloading worker runs in vLLM's worker process, and the spec is also instantiated in the scheduler. This module
does not use p2pkv's client or agent.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from vllm.logger import init_logger
from vllm.v1.kv_offload.base import (
    BlockIDsLoadStoreSpec,
    CanonicalKVCaches,
    GPULoadStoreSpec,
    LoadStoreSpec,
    OffloadingWorker,
    TransferResult,
)
from vllm.v1.kv_offload.cpu import shared_offload_region
from vllm.v1.kv_offload.cpu.shared_offload_region import SharedOffloadRegion
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec

from p2pkv.connectors.gpu.device import copy_on_host

# A child of the "vllm" logger, so that vLLM's logging configuration applies.
logger = init_logger("vllm.p2pkv.cpu")

Ids = npt.NDArray[np.int32]
Bytes = npt.NDArray[np.int8]


class Placement(NamedTuple):
    """The location of one of the engine's KV blocks in the offload region. ``sub`` is the block's index within the
    chunk ``chunk``.
    """

    block: int
    chunk: int
    sub: int


class _Copy(NamedTuple):
    job_id: int
    engine: GPULoadStoreSpec
    chunk_ids: Ids
    is_store: bool


def placements(engine: GPULoadStoreSpec, chunk_ids: Ids, blocks_per_chunk: int) -> Iterator[list[Placement]]:
    """Yield, for each KV cache group, the KV blocks of a transfer with their locations in the offload region.

    A group's first block may lie in the middle of the group's first chunk, at the position given by
    ``engine.block_indices``. The group's last chunk may be partly filled.

    Args:
        engine: vLLM's transfer spec. It holds the engine's block IDs for all groups, concatenated. Group g has
            ``group_sizes[g]`` blocks.
        chunk_ids: one-dimensional array of the offload region's chunk IDs for all groups, concatenated.
        blocks_per_chunk: number of engine blocks in one chunk.
    """
    blocks = engine.block_ids
    block_at = chunk_at = 0
    for size, first_index in zip(engine.group_sizes, engine.block_indices, strict=True):
        skip = first_index % blocks_per_chunk if size else 0
        chunk_count = -(-(size + skip) // blocks_per_chunk)
        if chunk_at + chunk_count > len(chunk_ids):
            raise ValueError(
                f"{len(chunk_ids)} chunks are too few for KV-cache groups of {list(engine.group_sizes)} blocks"
            )
        yield [
            Placement(
                int(blocks[block_at + i]),
                int(chunk_ids[chunk_at + (skip + i) // blocks_per_chunk]),
                (skip + i) % blocks_per_chunk,
            )
            for i in range(size)
        ]
        block_at += size
        chunk_at += chunk_count
    if chunk_at != len(chunk_ids):
        raise ValueError(f"got {len(chunk_ids)} offloading chunks, but the KV-cache groups need {chunk_at}")


class CpuOffloadingWorker(OffloadingWorker):  # type: ignore[misc]
    """An offloading worker that copies KV blocks between the engine's KV cache and the offload region on one background
    thread.

    Copies run in submission order, because a load of a chunk may follow a store to that chunk. The GIL is released
    while copying, so the model keeps running. The worker owns ``region`` and closes it in :meth:`shutdown`. Call the
    worker's methods from the engine thread.
    """

    def __init__(self, kv_caches: CanonicalKVCaches, blocks_per_chunk: int, region: SharedOffloadRegion) -> None:
        self._region = region
        self._blocks_per_chunk = blocks_per_chunk
        self._refs = kv_caches.group_data_refs
        self._engine: list[Bytes] = []  # per tensor: (blocks, page bytes)
        self._host: list[Bytes] = []  # per tensor: (chunks, blocks per chunk, page bytes)
        for cache in kv_caches.tensors:
            page = cache.page_size_bytes
            if cache.tensor.device.type != "cpu":
                raise ValueError(f"the CPU offloading worker cannot copy a KV cache on {cache.tensor.device}")
            # Unlike reshape(), view() raises instead of making a copy, into which loads would be lost.
            self._engine.append(cache.tensor.view(torch.int8).view(cache.tensor.shape[0], -1).numpy())
            rows = region.create_next_worker_view(page * blocks_per_chunk)
            self._host.append(rows.unflatten(1, (blocks_per_chunk, page)).numpy())
        self._jobs: queue.SimpleQueue[_Copy | None] = queue.SimpleQueue()
        self._changed = threading.Condition()
        self._pending: set[int] = set()  # guarded by _changed, as are the results
        self._results: list[TransferResult] = []
        self._thread = threading.Thread(target=self._run, name="p2pkv-cpu-offload", daemon=True)
        self._thread.start()

    def submit_store(self, job_id: int, src_spec: Any, dst_spec: LoadStoreSpec) -> bool:
        """Start copying engine blocks into chunks of the offload region."""
        return self._submit(job_id, src_spec, dst_spec, is_store=True)

    def submit_load(self, job_id: int, src_spec: LoadStoreSpec, dst_spec: Any, expedited: bool = False) -> bool:
        """Start copying chunks of the offload region into engine blocks.

        ``expedited`` (vLLM 0.33) is ignored, because a load must not overtake a store of the same chunk.
        """
        return self._submit(job_id, dst_spec, src_spec, is_store=False)

    def _submit(self, job_id: int, engine: Any, host: LoadStoreSpec, *, is_store: bool) -> bool:
        if not isinstance(host, BlockIDsLoadStoreSpec):
            raise TypeError(f"cannot copy KV blocks to or from a {type(host).__name__}")
        if not isinstance(engine, GPULoadStoreSpec):
            engine = self._blocks_at(engine)
        with self._changed:
            self._pending.add(job_id)
        self._jobs.put(_Copy(job_id, engine, host.block_ids, is_store))
        return True

    def _blocks_at(self, pointers: Any) -> GPULoadStoreSpec:
        """Convert vLLM's ``DevicePointers`` (vLLM 0.34 and later) to block IDs. The pointers are ordered by KV cache
        group, then by tensor, then by block.
        """
        blocks, at = [], 0
        for refs, count in zip(self._refs, pointers.group_block_counts, strict=True):
            if count:
                pages = self._engine[refs[0].tensor_idx]
                blocks += ((pointers.ptrs[at : at + count] - pages.ctypes.data) // pages.strides[0]).tolist()
                at += count * len(refs)
        return GPULoadStoreSpec(blocks, group_sizes=pointers.group_block_counts, block_indices=pointers.block_indices)

    def get_finished(self) -> list[TransferResult]:
        """Return the transfers that have finished since the last call."""
        with self._changed:
            results, self._results = self._results, []
        return results

    def wait(self, job_ids: set[int]) -> None:
        """Block until the given transfers have finished. vLLM calls this before it reuses their blocks."""
        with self._changed:
            self._changed.wait_for(lambda: self._pending.isdisjoint(job_ids))

    def make_compute_wait(self, job_ids: set[int]) -> None:
        """Delay the next forward pass until the given transfers have finished. A CPU has no streams, so this blocks."""
        self.wait(job_ids)

    def shutdown(self) -> None:
        """Finish the queued copies, stop the thread, and release the offload region. Idempotent."""
        self._jobs.put(None)
        self._thread.join()
        self._engine.clear()
        self._host.clear()
        self._region.cleanup()

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            started = time.perf_counter()
            try:
                copied_bytes, ok = self._copy(job), True
            except Exception:  # report every failure to vLLM, which stops on a failed transfer
                logger.exception("Copying the KV blocks of job %d failed", job.job_id)
                copied_bytes, ok = 0, False
            result = TransferResult(job.job_id, ok, copied_bytes, time.perf_counter() - started)
            with self._changed:
                self._results.append(result)
                self._pending.discard(job.job_id)
                self._changed.notify_all()

    def _copy(self, job: _Copy) -> int:
        runs = [np.empty((0, 3), np.int64)]
        groups = placements(job.engine, job.chunk_ids, self._blocks_per_chunk)
        for refs, group in zip(self._refs, groups, strict=True):
            places = np.array(group, np.int64).reshape(-1, 3)
            for ref in refs:
                engine = _addresses(self._engine[ref.tensor_idx], places[:, :1], ref.page_size_bytes)
                host = _addresses(self._host[ref.tensor_idx], places[:, 1:], ref.page_size_bytes)
                ends = (host, engine) if job.is_store else (engine, host)
                runs.append(np.column_stack((*ends, np.full(len(group), ref.page_size_bytes))))
        copy_on_host(joined := np.concatenate(runs))
        return int(joined[:, 2].sum())


def _addresses(pages: Bytes, indices: npt.NDArray[np.int64], length: int) -> npt.NDArray[np.int64]:
    """Return the address of the page that each row of ``indices`` selects.

    Raises:
        IndexError: a page does not exist, or is shorter than ``length``.
    """
    if length > pages.shape[-1] or ((indices < 0) | (indices >= pages.shape[:-1])).any():
        raise IndexError("a transfer names a KV page that does not exist")
    addresses: npt.NDArray[np.int64] = pages.ctypes.data + indices @ pages.strides[:-1]
    return addresses


class CpuTieringOffloadingSpec(TieringOffloadingSpec):  # type: ignore[misc]
    """A subclass of vLLM's ``TieringOffloadingSpec`` whose offloading worker runs on the CPU platform. It accepts the
    same options as the base class.
    """

    _worker: OffloadingWorker | None

    def get_worker(self, kv_caches: CanonicalKVCaches) -> OffloadingWorker:
        """Return this rank's offloading worker, creating it on the first call.

        Raises:
            ValueError: the offload region is smaller than one chunk, or the layout requires vLLM's GPU worker.
        """
        worker = self._worker
        if worker is None:
            if self.config.canonical_layout:
                raise ValueError("canonical_layout is not supported on the CPU platform; remove it")
            if self.num_chunks < 1:
                raise ValueError(
                    f"cpu_bytes_to_use={self.extra_config.get('cpu_bytes_to_use')} is less than one chunk of "
                    f"{self.kv_bytes_per_chunk} bytes"
                )
            segments = getattr(shared_offload_region, "REGION_SEGMENTS", None)  # vLLM 0.35 splits it into files
            region = SharedOffloadRegion(
                engine_id=self.config.engine_id,
                num_chunks=self.num_chunks,
                rank=0 if self.replicated_layout else self.config.parallel.rank,
                kv_bytes_per_chunk=self.kv_bytes_per_chunk,
                cpu_page_size=self.cpu_page_size_per_worker,
                **({"num_segments": segments} if segments else {}),
            )
            try:
                self._worker = worker = CpuOffloadingWorker(kv_caches, self.blocks_per_chunk, region)
            except Exception:
                region.cleanup()
                raise
        return worker
