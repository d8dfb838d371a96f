"""Tracks vLLM's load and store jobs while the agent executes them. Runs on the scheduler thread.

Each vLLM job is split into one or more agent requests per KV cache group. The job's memory slots in vLLM's CPU
offloading tier stay reserved until the agent has finished the job, because the agent may still access that memory.

With vLLM 0.34 and later, a load that times out or whose agent hangs is reported as failed without waiting for the
agent. The inference request can then continue, while the slots stay reserved.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from vllm.logger import init_logger
from vllm.v1.kv_offload.base import OffloadKey, get_offload_block_hash, get_offload_group_idx
from vllm.v1.kv_offload.tiering.base import JobResult, TransferJob

from p2pkv.client.tracing import in_trace
from p2pkv.connectors.vllm.common import metrics
from p2pkv.connectors.vllm.common.options import TierOptions
from p2pkv.connectors.vllm.tier.internals import DEFERS_RELEASE
from p2pkv.connectors.vllm.tier.session import TierSession
from p2pkv.errors import AgentUnavailable, Busy, P2PKVError
from p2pkv.paths import find_socket
from p2pkv.types import Status
from p2pkv.wire.engine_types import PrefillRate
from p2pkv.wire.trace import TraceContext

if TYPE_CHECKING:
    from p2pkv.client import AgentClient
    from p2pkv.client import JobResult as Update

# A child of the "vllm" logger, so that vLLM's logging configuration applies.
logger = init_logger("vllm.p2pkv")

T = TypeVar("T")

LATE_S: Final = 1.0
"""Extra time in seconds to wait for the agent's response after a KV load's timeout has expired, before the load is
reported as failed.
"""
STUCK_AFTER_S: Final = 10.0
"""Time in seconds, in addition to the load timeout, after which an unanswered load or store job triggers a warning that
the agent may be hung.
"""

KEYS_PER_MESSAGE: Final = 1024
"""Maximum number of block keys per message to the agent. A larger job is split into several messages, which are queued
while the socket is full.
"""

OnLoaded = Callable[[str, list[OffloadKey], list[OffloadKey]], None]
"""The callback for a finished load. It receives the request ID, the loaded keys and the failed keys."""


@dataclass(slots=True)
class _Job:
    """One load or store job submitted by vLLM."""

    job_id: int
    request_id: str
    is_load: bool
    submitted: float
    trace: TraceContext | None
    parts: int = 0  # client jobs still open
    failed: list[OffloadKey] = field(default_factory=list)
    done: list[OffloadKey] = field(default_factory=list)
    bytes_moved: int = 0
    due: float = 0.0  # loads only: the time by which a healthy agent has responded
    release: threading.Event | None = None  # overdue loads only: set when the agent finally responds
    warned: bool = False
    unsent: deque[tuple[list[OffloadKey], Callable[[], int]]] = field(default_factory=deque)  # with the call to send it


@dataclass(slots=True)
class _Part:
    """One in-flight request to the agent, which covers a subset of the block keys of a vLLM load or store job."""

    job: _Job
    keys: list[OffloadKey]


class Transfers:
    """Tracks the offloading tier's in-flight load and store jobs. ``len()`` returns the number of outstanding requests
    to the agent. Stores skip the keys for which ``shares`` returns False.
    """

    def __init__(
        self,
        options: TierOptions,
        stats: metrics.TierStats,
        *,
        block_bytes: int,
        on_loaded: OnLoaded,
        shares: Callable[[OffloadKey], bool],
    ) -> None:
        self._shares = shares
        self._options = options
        self._stats = stats
        self._block_bytes = block_bytes
        self._on_loaded = on_loaded
        self._parts: dict[int, _Part] = {}
        self._loads: dict[int, _Job] = {}  # those that vLLM is waiting for
        self.finished: list[JobResult] = []
        """The results of finished jobs that vLLM has not collected yet."""

    def __len__(self) -> int:
        return len(self._parts)

    def submit(
        self,
        metadata: TransferJob,
        session: TierSession | None,
        pace_from: Callable[[OffloadKey], PrefillRate] | None,
        skipped: Container[OffloadKey] = (),
        trace: TraceContext | None = None,
    ) -> None:
        """Start a vLLM load or store job. A job that cannot be started fails immediately.

        For a load job, ``pace_from`` is a function that takes a block key and returns the engine's prefill rate at that
        block's position in the prompt. For a store job, ``pace_from`` is None, and ``skipped`` keys are left out.
        """
        is_load = pace_from is not None
        job = _Job(metadata.job_id, metadata.req_context.req_id, is_load, time.monotonic(), trace)
        by_group: defaultdict[int, tuple[list[OffloadKey], list[int]]] = defaultdict(lambda: ([], []))
        for key, slot in zip(metadata.keys, metadata.chunk_ids.tolist(), strict=True):
            if key in skipped or not (is_load or self._shares(key)):
                continue
            keys, slots = by_group[get_offload_group_idx(key)]
            keys.append(key)
            slots.append(slot)
        for group, (keys, slots) in by_group.items():
            for batch, batch_slots in zip(_in_messages(keys), _in_messages(slots), strict=True):
                pace = pace_from(batch[0]) if pace_from else None
                job.unsent.append((batch, partial(self._start, job, session, group, batch, batch_slots, pace)))
        self._send(job)
        if job.parts == 0:
            self._finish(job)
        elif is_load:
            self._loads[job.job_id] = job

    def _start(
        self,
        job: _Job,
        session: TierSession | None,
        group: int,
        keys: list[OffloadKey],
        slots: list[int],
        pace: PrefillRate | None,
    ) -> int:
        """Send one batch of a load or store job's blocks to the agent, and return the agent client's job ID for the
        batch.
        """
        if session is None:
            raise AgentUnavailable("the offloading tier is not connected to the agent")
        if len(self._parts) >= self._options.open_jobs_max:
            raise Busy("too many loads and stores are in flight", limit=self._options.open_jobs_max)
        cache, hashes = session.caches[group], [get_offload_block_hash(key) for key in keys]
        if pace is None:
            return cache.store(hashes, session.region, slots)
        job.due = job.submitted + self._options.load_deadline_ms / 1000 + LATE_S
        left_ms = max(1, self._options.load_deadline_ms - int((time.monotonic() - job.submitted) * 1000))
        with in_trace(job.trace):
            return cache.load(hashes, session.region, slots, deadline_ms=left_ms, pace=pace)

    def _send(self, job: _Job) -> None:
        """Send the unsent batches of a load or store job to the agent. If the agent is busy, the remaining batches wait
        until one of the job's in-flight batches has finished.
        """
        while job.unsent:
            keys, start = job.unsent[0]
            try:
                self._parts[start()] = _Part(job, keys)
                job.parts += 1
            except P2PKVError as error:
                if isinstance(error, Busy) and job.parts:
                    return
                job.failed += keys
                self._count_failed(job, len(keys), self._stats.failure_reason(error))
            job.unsent.popleft()

    def on_job_result(self, update: Update, now: float) -> None:
        """Record the agent's result for one batch of a vLLM load or store job, and finish the job if no batches
        remain."""
        part = self._parts.pop(update.job_id, None)
        if part is None:
            return
        job = part.job
        job.parts -= 1
        if job.release is not None:
            if job.parts == 0:
                job.release.set()
            return
        ok = [False] * len(part.keys) if update.lost else update.ok
        failed = [key for key, succeeded in zip(part.keys, ok, strict=True) if not succeeded]
        job.failed += failed
        job.done += [key for key, succeeded in zip(part.keys, ok, strict=True) if succeeded]
        recompute = update.statuses.count(Status.RECOMPUTE)
        self._count_failed(job, recompute, "recompute")
        rest = "lost" if update.lost else "missing" if job.is_load else "refused"
        self._count_failed(job, len(failed) - recompute, rest)
        moved_bytes = (len(part.keys) - len(failed)) * self._block_bytes
        job.bytes_moved += moved_bytes
        if job.is_load and not update.lost:
            for label in ("local", "peer"):
                self._stats.count(metrics.LOAD_BLOCKS, list(update.sources).count(label), label)
            self._stats.count(metrics.LOAD_BYTES, update.bytes_local, "local")
            self._stats.count(metrics.LOAD_BYTES, update.bytes_peer, "peer")
        elif not job.is_load:
            self._stats.count(metrics.STORE_BLOCKS, len(part.keys) - len(failed))
            self._stats.count(metrics.STORE_BYTES, moved_bytes)
        self._send(job)
        if job.parts == 0:
            self._stats.observe(metrics.LOAD_SECONDS if job.is_load else metrics.STORE_SECONDS, now - job.submitted)
            self._finish(job)

    def fail_overdue_loads(self, client: AgentClient, now: float) -> None:
        """Report overdue KV loads as failed, or all of them if the agent hangs, so that their requests can continue.
        The loads' slots in vLLM's CPU tier stay reserved until the agent responds.
        """
        hangs = False
        if DEFERS_RELEASE and self._loads:
            client.probe(waiting_since=next(iter(self._loads.values())).submitted)
            hangs = client.silent_s() > self._options.hang_timeout_s
        for job in [job for job in self._loads.values() if DEFERS_RELEASE and (hangs or now > job.due)]:
            late = [key for part in self._parts.values() if part.job is job for key in part.keys]
            late += [key for keys, _ in job.unsent for key in keys]
            job.failed += late
            job.release = threading.Event()
            self._count_failed(job, len(late), "late")
            self._finish(job)
        # Jobs finish roughly in order, so checking the oldest is enough.
        oldest = next((part.job for part in self._parts.values()), None)
        stuck_after_s = self._options.load_deadline_ms / 1000 + STUCK_AFTER_S
        if oldest is not None and not oldest.warned and now - oldest.submitted > stuck_after_s:
            oldest.warned = True
            logger.warning(
                "p2pkv: the agent has not responded to a %s for %.0f s, and holds vLLM's slots until it responds or "
                "disconnects. If the agent is stopped or hung, terminate it. Its socket is %s.",
                "load" if oldest.is_load else "store",
                now - oldest.submitted,
                self._options.socket or find_socket(),
            )

    def _finish(self, job: _Job) -> None:
        success = not job.failed
        if job.is_load:
            self._loads.pop(job.job_id, None)
            self._on_loaded(job.request_id, job.done, job.failed)
        self.finished.append(
            JobResult(
                job_id=job.job_id,
                success=success,
                successful_keys=job.done if job.is_load and not success else None,
                transfer_time=time.monotonic() - job.submitted,
                transfer_bytes=job.bytes_moved,
                **({} if job.release is None else {"deferred_release": job.release}),
            )
        )

    def _count_failed(self, job: _Job, blocks: int, reason: str) -> None:
        self._stats.count(metrics.LOAD_FAILURES if job.is_load else metrics.STORE_REJECTED, blocks, reason)


def _in_messages(items: Sequence[T]) -> Iterator[list[T]]:
    """Split ``items`` into batches that each fit in one message to the agent."""
    return (list(items[i : i + KEYS_PER_MESSAGE]) for i in range(0, len(items), KEYS_PER_MESSAGE))
