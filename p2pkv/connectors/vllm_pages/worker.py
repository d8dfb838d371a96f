"""The connector in one of vLLM's workers. Loads run in background threads, concurrently with the model's steps."""

from __future__ import annotations

import threading
import time
import uuid
from collections import deque
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final, NamedTuple

import torch
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorTransferResults
from vllm.v1.kv_cache_interface import KVCacheConfig

from p2pkv.connectors._vllm_options import ConnectorOptions
from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.pages.device import Device, Host
from p2pkv.connectors.pages.direct import LateRead
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.connectors.vllm_pages.cuda import Cuda
from p2pkv.connectors.vllm_pages.steps import Blocks, Load, Report, Step
from p2pkv.connectors.vllm_pages.tensors import group_of
from p2pkv.errors import ConfigError
from p2pkv.wire.pages import WorkerPages

LOADS: Final = 4
"""Concurrent loads. One saturates a link; the others hide its latency, and overtake one whose source is slow."""


class _HostEvent:
    """The counterpart of ``torch.cuda.Event`` on a CPU, where all earlier work has already finished."""

    def __init__(self) -> None:
        self._at = time.monotonic()

    def query(self) -> bool:
        return True

    def synchronize(self) -> None:
        pass

    def elapsed_time(self, end: _HostEvent) -> float:
        return (end._at - self._at) * 1000


class _TrackedStep(NamedTuple):
    """A step number, with the events before (None unless it is timed) and after the step's work."""

    number: int
    start: Any
    end: Any


class WorkerSide:
    """One worker's loads and step tracking. Call its methods on the model's thread."""

    def __init__(
        self, config: VllmConfig, cache: KVCacheConfig, options: ConnectorOptions, tensors: Mapping[str, torch.Tensor]
    ) -> None:
        ranks, pages = config.parallel_config.tensor_parallel_size, cache.num_blocks
        rank = config.parallel_config.rank % ranks
        groups = [group_of(each, tensors, pages=pages, rank=rank, ranks=ranks) for each in cache.kv_cache_groups]
        where = next(iter(tensors.values())).device
        if where.type not in ("cpu", "cuda"):
            raise ConfigError(
                "p2pkv cannot move pages of this device", device=where, hint="Use P2PKVOffloadingConnector."
            )
        self._on_gpu = where.type == "cuda"
        device: Device = Cuda(where.index) if self._on_gpu else Host()
        self._storages = {each.untyped_storage().data_ptr(): each.untyped_storage() for each in tensors.values()}
        self.name = uuid.uuid4().hex
        self.shapes = [group.shape for group in groups]
        self._pages = PageWorker(
            options.socket,
            f"vllm {config.kv_transfer_config.engine_id} rank {rank}",
            device,
            WorkerPages(self.name, rank, pages, device.memory, device.index, [group.parts for group in groups]),
            saved=[group.saved for group in groups],
            allocations=[(address, each.nbytes()) for address, each in self._storages.items() if options.direct],
        )
        # A new thread is on GPU 0, where its first CUDA call, even a wait for an event, would create a context.
        self._threads = ThreadPoolExecutor(LOADS, thread_name_prefix="p2pkv-load", initializer=device.enter)
        if isinstance(device, Cuda):
            self._threads.submit(device.warm_up).result()
        self._loads: dict[Future[bool], Load] = {}
        self._step = Step(0, [], False)
        self._step_start: Any = None
        self._unfinished: deque[_TrackedStep] = deque()
        self._rank, self._device, self._done = rank, device, 0
        self._unsafe: list[int] = []
        self._late: dict[threading.Event, list[int]] = {}

    def begin(self, step: Step) -> None:
        """Start the step's loads, before the model runs. Idempotent."""
        if step.number == self._step.number:
            return
        self._step = step
        self._step_start = self._record_event() if step.loads or step.timed else None
        for load in step.loads:
            deadline = time.monotonic() + load.within_s
            self._loads[self._threads.submit(self._load, load, self._step_start, deadline)] = load

    def launched(self) -> None:
        """Mark the end of the step's work, including the drafter's, on the model's stream."""
        if self._step.tracked:
            start = self._step_start if self._step.timed else None
            self._unfinished.append(_TrackedStep(self._step.number, start, self._record_event()))

    def results(self) -> KVConnectorTransferResults:
        """Return the loads that have ended since the last call."""
        results = KVConnectorTransferResults()
        for ended in [each for each in self._loads if each.done()]:
            load, error = self._loads.pop(ended), ended.exception()
            results.finished_recving.add(load.request_id)
            if error is not None or not ended.result():
                results.failed_recving.add(load.request_id)
            if isinstance(error, LateRead):
                self._late[error.ended] = load.pages
                self._unsafe += load.pages
            elif error is not None:
                log.error("p2pkv: a load failed", exc_info=error)
        return results

    def report(self) -> Report:
        """Return the progress since the last call. Call it after :meth:`results`."""
        step_s = {}
        while self._unfinished and self._unfinished[0].end.query():
            self._done, start, end = self._unfinished.popleft()
            if start is not None:
                step_s[self._done] = start.elapsed_time(end) / 1000
        if self._late:
            self._pages.progress()
        safe = [page for ended in list(self._late) if ended.is_set() for page in self._late.pop(ended)]
        unsafe, self._unsafe = self._unsafe, []
        return Report({self._rank: self._done}, step_s, unsafe, safe, self._device.take_slow_copies())

    def close(self) -> None:
        """Detach from the agent, and wait until no thread uses the pages."""
        self._pages.close()
        self._threads.shutdown(cancel_futures=True)

    def _record_event(self) -> Any:
        """Return an event that completes after all work queued on the model's stream so far."""
        if not self._on_gpu:
            return _HostEvent()
        # With blocking=True a waiting thread sleeps instead of spinning for a whole step.
        return torch.cuda.current_stream().record_event(torch.cuda.Event(enable_timing=True, blocking=True))

    def _load(self, load: Load, step_start: Any, deadline: float) -> bool:
        busy = frozenset(load.pages) if load.busy_pages is None else load.busy_pages
        if not busy or step_start.query():
            return self._load_groups(load.groups, deadline)
        now = [group.where([page not in busy for page in group.pages]) for group in load.groups]
        later = [group.where([page in busy for page in group.pages]) for group in load.groups]
        if not self._load_groups(now, deadline):
            return False
        waiting_since = time.monotonic()
        step_start.synchronize()
        return self._load_groups(later, deadline + time.monotonic() - waiting_since)  # a prefill would have waited too

    def _load_groups(self, groups: list[Blocks], deadline: float) -> bool:
        return all(self._pages.load(*group, deadline) for group in groups if group.keys)
