"""Runs vLLM's own offloading worker on the simulated GPU. Only its copy engine is replaced.

With ``canonical_layout``, that worker stores a replicated head once, and equal ranks take turns to write it. p2pkv's
CPU worker, which the other layouts use, lacks that layout.
"""

from __future__ import annotations

import time
from concurrent.futures import Future, ThreadPoolExecutor

import numpy as np
from vllm.platforms import PlatformEnum
from vllm.v1.kv_offload.cpu.engines.base import CopyBatch, CopyEngine, CopyStream
from vllm.v1.kv_offload.cpu.platforms.base import DeviceRuntime, RuntimeCapabilities
from vllm.v1.kv_offload.cpu.platforms.factory import DeviceRuntimeFactory

from p2pkv_benchmarks.harness.page_copies import Runs, copy_on_host


class _Stream(CopyStream):  # type: ignore[misc]
    """One transfer at a time. A paced step writes its KV when it is launched, so no transfer waits for one."""

    _transfer: Future[float]

    def __init__(self, thread: ThreadPoolExecutor) -> None:
        self._thread = thread

    def wait_for_compute(self) -> None:
        pass

    def wait_for(self, previous: CopyStream) -> None:
        """Do nothing, because the engine's only thread keeps the order."""

    def submit(self, batch: CopyBatch, num_ops: int) -> None:
        columns = [column[:num_ops].astype(np.int64) for column in (batch.dst_ptrs, batch.src_ptrs, batch.sizes)]
        self._transfer = self._thread.submit(_timed_copy, np.column_stack(columns))

    def abort(self) -> None:
        pass

    def done(self) -> bool:
        if not self._transfer.done():
            return False
        self._transfer.result()  # raises the error of a failed copy
        return True

    def synchronize(self) -> None:
        self._transfer.result()

    make_compute_wait = synchronize

    def elapsed_seconds(self) -> float:
        return self._transfer.result()


def _timed_copy(runs: Runs) -> float:
    started_at = time.monotonic()
    copy_on_host(runs)
    return time.monotonic() - started_at


class _Engine(CopyEngine):  # type: ignore[misc]
    def __init__(self, device_to_cpu: bool) -> None:
        self.device_to_cpu = device_to_cpu
        self._thread = ThreadPoolExecutor(1, "offload")

    def new_stream(self) -> _Stream:
        return _Stream(self._thread)

    def new_batch(self, num_ops: int) -> CopyBatch:
        return CopyBatch(np.empty(num_ops, np.uint64), np.empty(num_ops, np.uint64), np.empty(num_ops, np.int64))

    def close(self) -> None:
        self._thread.shutdown()


class Runtime(DeviceRuntime):  # type: ignore[misc]
    """The simulated GPU as a platform of vLLM's offloading."""

    capabilities = RuntimeCapabilities(cpu_offload=True, shared_region=True)

    def create_copy_engine(self, *, device_to_cpu: bool, **_memory: object) -> _Engine:
        """Return a copy engine for one direction."""
        return _Engine(device_to_cpu)


def register() -> None:
    """Make vLLM's offloading specs in this process copy with :class:`Runtime`."""
    DeviceRuntimeFactory.register(PlatformEnum.CPU, __name__, Runtime.__name__)
