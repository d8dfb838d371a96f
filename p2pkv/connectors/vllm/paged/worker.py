"""The worker side of ``P2PKVConnector``. KV loads run in background threads, concurrently with the model's forward
passes.
"""

from __future__ import annotations

import operator
import os
import sys
import threading
import time
import uuid
from collections import deque
from collections.abc import Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from functools import partial
from typing import Any, Final, NamedTuple

import torch
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorTransferResults
from vllm.v1.kv_cache_interface import KVCacheConfig

from p2pkv.client.tracing import in_trace
from p2pkv.connectors.gpu.cuda import Cuda
from p2pkv.connectors.gpu.device import Device, HostDevice
from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.pages.direct import LateRead
from p2pkv.connectors.pages.generations import Generations
from p2pkv.connectors.pages.groups import PoolGroups
from p2pkv.connectors.pages.pool import PoolPublisher
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.connectors.vllm.common.options import ConnectorOptions
from p2pkv.connectors.vllm.common.step_order import call_before_steps
from p2pkv.connectors.vllm.common.workers import inspect_worker
from p2pkv.connectors.vllm.paged.copy_check import check_copies
from p2pkv.connectors.vllm.paged.division import ShardBlocks, divide
from p2pkv.connectors.vllm.paged.load_queue import THREADS, LoadQueue
from p2pkv.connectors.vllm.paged.metadata import Blocks, Load, PoolUpdate, Step, WorkerReport
from p2pkv.connectors.vllm.paged.mirror import PoolMirror
from p2pkv.connectors.vllm.paged.replicated_heads import SingleHeadLayers
from p2pkv.connectors.vllm.paged.shard_fetches import declined_from
from p2pkv.connectors.vllm.paged.shards import Shard, WorkerInfo
from p2pkv.connectors.vllm.paged.spare_memory import SpareMemory
from p2pkv.connectors.vllm.paged.support import parallelism_of
from p2pkv.connectors.vllm.paged.tensors import group_of
from p2pkv.connectors.vllm.paged.use_order import UseOrder
from p2pkv.errors import ConfigError
from p2pkv.types import Layout
from p2pkv.wire.pages import WorkerPages

IDLE_WAIT_S: Final = 0.002
"""Maximum time for which a step of an otherwise idle engine waits for a load to end. It replaces vLLM's pause between
empty steps, which would notice the end late. A request that arrives meanwhile waits too.
"""


class _HostEvent:
    """A stand-in for ``torch.cuda.Event`` on the CPU platform. The event is always complete, because CPU execution is
    synchronous.
    """

    def __init__(self) -> None:
        self._at = time.monotonic()

    def query(self) -> bool:
        return True

    def synchronize(self) -> None:
        pass

    def elapsed_time(self, end: _HostEvent) -> float:
        return (end._at - self._at) * 1000


class _TrackedStep(NamedTuple):
    """A scheduler step's number, and the CUDA events recorded before and after the step's GPU work. ``start`` is None
    if the step is not timed.
    """

    number: int
    start: Any
    end: Any


def host_id() -> str:
    """Identify the calling process's host and container. Processes with equal IDs can open each other's memory."""
    return f"{inspect_worker(None, False)[0]}/{os.stat('/proc/self/ns/pid').st_ino}"


class WorkerSide:
    """Runs the KV loads of one vLLM worker and tracks which steps have finished on the GPU. Call its methods from the
    thread that runs the model.
    """

    def __init__(
        self, config: VllmConfig, cache: KVCacheConfig, options: ConnectorOptions, tensors: Mapping[str, torch.Tensor]
    ) -> None:
        where = next(iter(tensors.values())).device if tensors else torch.device("cpu")
        if where.type not in ("cpu", "cuda"):
            raise ConfigError(
                "P2PKVConnector cannot copy a KV cache on this type of device",
                device=where,
                hint="Use P2PKVOffloadingConnector.",
            )
        self._on_gpu = where.type == "cuda"
        device: Device = Cuda(where.index) if self._on_gpu else HostDevice()
        rank = config.parallel_config.rank % config.parallel_config.world_size
        self._config, self._options, self._tensors = config, options, tensors
        self._client_name = f"vllm {config.kv_transfer_config.engine_id} rank {rank}"
        groups = cache.kv_cache_groups
        self._groups = {n: groups[n] for n in cache.prefix_cacheable_group_ids if groups[n].layer_names}
        self.single_head_layers = SingleHeadLayers(self._groups, tensors, cache.num_blocks)
        self._generations = Generations.create(cache.num_blocks)
        self.info = WorkerInfo(rank, uuid.uuid4().hex, host_id(), self._generations.path, bool(self._groups))
        self._shard: Shard | None = None
        self._loaded: Sequence[tuple[int, int]] = ()  # see PoolGroups
        self._stored_rank: int | None = None
        self._pages: PageWorker | None = None
        self._mirror: PoolMirror | None = None
        self._spare_memory: SpareMemory | None = None
        self._runner_patched = False
        self._failure: CheckFailed | None = None
        # A new thread is on GPU 0, where its first CUDA call, even a wait for an event, would create a context.
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="p2pkv-load", initializer=device.enter)
        self._queue = LoadQueue(self._threads)
        self._loads: dict[Future[bool], Load] = {}
        self._held_loads: list[Load] = []
        self._declined: deque[tuple[str, int]] = deque()  # the load threads append to it
        self._step = Step(0, [], False)
        self._step_start: Any = None
        self._needs_end_event = False
        self._unfinished: deque[_TrackedStep] = deque()
        self._rank, self._device, self._done = rank, device, 0
        self._unsafe: list[int] = []
        self._late: dict[tuple[threading.Event, ...], list[int]] = {}

    def attach(self, shards: Sequence[Shard], head_slices: Mapping[str, int], worker: Any = None) -> ShardBlocks:
        """Register this worker's pages with its node's agent, and return the blocks that its shard stores and loads.
        ``head_slices`` has the number of distinct heads of each layer that is proven to have equal ranks. ``worker`` is
        vLLM's worker object; without it, the spare GPU memory is estimated.

        Raises:
            CheckFailed: the pages cannot be copied correctly.
        """
        self._shard = shard = next((each for each in shards if self._rank in each.ranks), None)
        if shard is None:
            return ShardBlocks({}, [])
        pages, device, parallelism = len(self._generations.by_page), self._device, parallelism_of(self._config)
        groups = {
            number: group_of(
                each,
                self._tensors,
                pages=pages,
                rank=self._rank,
                ranks=shard.ranks,
                parallelism=parallelism,
                head_slices=head_slices,
            )
            for number, each in self._groups.items()
        }
        self._record_event().synchronize()  # vLLM's warm-up may still be writing to the pages
        if isinstance(device, Cuda):
            with checking("page_copy"):
                self._threads.submit(device.start).result()
            if worker is not None:
                self._spare_memory = SpareMemory(worker, device.index, device.budget)
        for group in groups.values():
            self._threads.submit(check_copies, device, group).result()
        shard_blocks, parts, saved = divide(groups, self._rank, shard, shards, parallelism)
        storages = [tensor.untyped_storage() for tensor in self._tensors.values()]
        self._pages = PageWorker(
            self._options.socket,
            self._client_name,
            device,
            WorkerPages(self.info.name, shard.ranks.index(self._rank), pages, device.memory, device.index, parts),
            saved=saved,
            allocations=sorted({(each.data_ptr(), each.nbytes()) for each in storages if self._options.direct}),
            group_index=lambda layout: self._loaded.index((layout.group, layout.rank)),
            shard_ranks=len(shard.ranks),
            scheduler_counts_hits=True,
            hang_timeout_s=self._options.hang_timeout_s,
        )
        return shard_blocks

    def start_mirror(
        self, worker: Any, layouts: Sequence[Layout], groups: Sequence[PoolGroups], *, can_save_late: bool
    ) -> None:
        """Start mirroring the scheduler's pool, unless this is the first shard, which the scheduler publishes.
        ``worker`` is vLLM's worker object. ``groups`` says which of the layouts each shard uses.
        """
        shard = self._shard
        if shard is None:
            return
        own = groups[shard.number]
        self._loaded = own.loaded
        self._stored_rank = own.stored_rank
        if shard.number == 0:
            return
        self._runner_patched = call_before_steps(worker, Step, self._update_mirror)
        options = self._options
        publisher = None
        use_order = UseOrder()
        generations = Generations.open(shard.workers[0].generations_path)
        if self._rank == shard.ranks[0]:
            saves = options.save and own.stored_rank is not None
            publisher = PoolPublisher(
                options.socket,
                self._client_name,
                own.select(layouts),
                shard.names,
                generations,
                groups=own,
                save=saves,
                can_save_late=can_save_late and saves,
                reuse_order=use_order.pages,
                pages_in_use=use_order.pages_in_use,
            )
        self._mirror = PoolMirror(generations, publisher, use_order, options.lookup_deadline_ms / 1000)

    def flush_saves(self) -> None:
        """Wait briefly for the pending saves of a shard that this worker publishes."""
        if self._mirror is not None:
            self._mirror.flush()

    def poll_stop(self, stop_order: list[int]) -> bool:
        """Start or continue the saves for a stop if this worker publishes a shard. Return whether they have ended."""
        return self._mirror is None or self._mirror.poll_stop(stop_order)

    def release_pages(self, update: PoolUpdate | None) -> None:
        """Stop copying from the pages until the next step, because they may be unmapped, as in sleep mode."""
        if self._mirror is not None and update is not None:
            self._mirror.apply(update)
        if self._pages is not None:
            self._pages.pause_saves()

    def unregister_pages(self) -> None:
        """Stop direct reads for good, because vLLM is about to replace the pages' physical memory."""
        if self._pages is not None:
            self._pages.stop_direct_reads()

    def prepare(self, step: Step) -> None:
        """Begin a step from the earliest hook that vLLM gives a connector."""
        if not self._runner_patched:
            self._update_mirror(step)
        self._enter(step)

    def begin(self, step: Step) -> None:
        """Start those of a step's KV loads that :meth:`prepare` has not started."""
        self._enter(step)
        if self._held_loads:
            held, self._held_loads, fence = self._held_loads, [], self._record_event()
            for load in held:
                self._submit(load, fence)
        if step.awaits_load:
            wait(self._loads, IDLE_WAIT_S, FIRST_COMPLETED)

    def _enter(self, step: Step) -> None:
        if step.number == self._step.number:
            return
        self._step_start = None
        self.launched()  # with a drafter, vLLM 0.32 calls it only in the last pipeline stage
        self._step, self._needs_end_event = step, step.tracked
        self._step_start = self._record_event() if step.loads or step.timed else None
        if self._spare_memory is not None:
            self._spare_memory.before_step()
        if self._pages is not None and step.fills_pages:
            self._pages.resume_saves()
        if self._mirror is not None:
            self._mirror.relay(step.lookups)
            if step.pool_update is not None and not self._mirror.has_applied(step.pool_update):
                self._failure = CheckFailed(
                    "step_order", "vLLM began a step before the connector could withdraw its pages"
                )
                self._mirror.close()
                self._mirror = None
        for whole in sorted(step.loads, key=lambda load: load.priority):
            own = [each for each in whole.groups if (each.layout.group, each.layout.rank) in self._loaded]
            load = whole._replace(groups=own)
            # A pipeline stage commits an earlier step's recurrent state after this point, also to pages freed since.
            if load.busy_pages and self._config.parallel_config.pipeline_parallel_size > 1:
                self._held_loads.append(load)
            else:
                self._submit(load, self._step_start)

    def _submit(self, load: Load, fence: Any) -> None:
        deadline = time.monotonic() + load.timeout_s
        self._loads[self._queue.submit(load.priority, partial(self._load, load, fence, deadline))] = load

    def launched(self) -> None:
        """Record a CUDA event that marks the end of the current step's GPU work, including the work of a speculative
        draft model.
        """
        if self._needs_end_event:
            self._needs_end_event = False
            start = self._step_start if self._step.timed else None
            self._unfinished.append(_TrackedStep(self._step.number, start, self._record_event()))

    def results(self) -> KVConnectorTransferResults:
        """Return the requests whose KV loads have finished or failed since the last call."""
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
                log.error("p2pkv: loading KV pages into vLLM failed", exc_info=error)
        return results

    def report(self) -> WorkerReport | None:
        """Return this worker's progress report for the scheduler, which lists the steps that have finished since the
        last call and their durations. Call :meth:`results` first, so that the report includes the GPU pages of newly
        timed-out loads. Return None if the step needs no report.
        """
        if self._step.report_optional and not (self._unfinished or self._unsafe or self._late or self._failure):
            return None
        step_s = {}
        while self._unfinished and self._unfinished[0].end.query():
            self._done, start, end = self._unfinished.popleft()
            if start is not None:
                step_s[self._done] = start.elapsed_time(end) / 1000
        if self._late and self._pages is not None:
            self._pages.progress()
        ended_loads = [reads for reads in self._late if all(ended.is_set() for ended in reads)]
        safe = [page for reads in ended_loads for page in self._late.pop(reads)]
        unsafe, self._unsafe = self._unsafe, []
        node = 0 if self._pages is None or (self._mirror and self._mirror.agent_hangs()) else self._pages.node
        slow_copies = self._device.take_slow_copies()
        saves = {} if self._mirror is None else self._mirror.poll_saves()
        unneeded = {} if self._mirror is None else self._mirror.take_unneeded()
        done = {self._rank: self._done}
        nodes = {self._rank: node}
        declined = [self._declined.popleft() for _ in range(len(self._declined))]
        return WorkerReport(done, step_s, unsafe, safe, slow_copies, nodes, saves, unneeded, self._failure, declined)

    def close(self) -> None:
        """Disconnect from the agent, and wait until no background thread accesses the KV cache."""
        if self._step.has_saved_late:
            self._finish_saves()
        for part in (self._mirror, self._pages, self._generations):
            if part is not None:
                part.close()
        self._mirror = None
        self._queue.close()

    def _finish_saves(self) -> None:
        """Wait for the postponed saves, unless the scheduler must have done so. Another host may stop before it."""
        if self._mirror is not None and self._mirror.has_publisher:
            self._mirror.finish_saves()
        elif self._pages is not None and (self._mirror is not None or self._is_stopped_by_signal()):
            self._pages.finish_saves()

    def _is_stopped_by_signal(self) -> bool:
        """Return whether this worker's own process is ending because of a signal, as when systemd stops a service.

        vLLM's handler raises SystemExit at once. In every other stop, the scheduler has waited for the first shard.
        """
        has_own_process = self._config.parallel_config.distributed_executor_backend not in ("uni", "external_launcher")
        return has_own_process and isinstance(sys.exception(), SystemExit)

    def _update_mirror(self, step: Step) -> None:
        if self._mirror is not None and step.pool_update is not None:
            self._mirror.apply(step.pool_update)

    def _record_event(self) -> Any:
        """Return an event that completes after all work queued on the model's stream so far."""
        if not self._on_gpu:
            return _HostEvent()
        # With blocking=True a waiting thread sleeps instead of spinning for a whole step.
        return torch.cuda.current_stream().record_event(torch.cuda.Event(enable_timing=True, blocking=True))

    def _load(self, load: Load, step_start: Any, deadline: float) -> bool:
        if load.rejected or self._decline_slow_fetch(load, deadline):
            return False
        busy = frozenset(load.pages) if load.busy_pages is None else load.busy_pages
        if not busy or step_start.query():
            return self._load_groups(load, load.groups, deadline)
        in_use = [(group, list(map(busy.__contains__, group.pages))) for group in load.groups]
        now = [group.where(list(map(operator.not_, flags))) for group, flags in in_use]
        later = [group.where(flags) for group, flags in in_use]
        if not self._load_groups(load, now, deadline):
            return False
        waiting_since = time.monotonic()
        step_start.synchronize()
        deadline += time.monotonic() - waiting_since  # a prefill would have waited too
        return self._load_groups(load, later, deadline)

    def _decline_slow_fetch(self, load: Load, deadline: float) -> bool:
        """Decline a load if other shards' blocks would arrive too slowly, and return whether it was declined."""
        if self._pages is None:
            return False
        fetched = [group for group in load.groups if group.layout.rank != self._stored_rank]
        position = declined_from(load, fetched, partial(self._pages.match, deadline=deadline))
        if position is not None:
            self._declined.append((load.request_id, position))
        return position is not None

    def _load_groups(self, load: Load, groups: list[Blocks], deadline: float) -> bool:
        needed = [group for group in groups if group.keys]
        if self._pages is None:
            return not needed
        with in_trace(load.trace):
            return self._pages.load_groups(needed, deadline)
