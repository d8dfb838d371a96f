"""vLLM's loads and stores while the agent works on them: one of vLLM's jobs becomes one client job per KV-cache group.

Slots stay vLLM's promise to the agent until the end of their job is certain, because until then the agent may touch
them. Where vLLM lets a load fail before that (from 0.34 on), the request goes on and only the slots wait. For the
scheduler's thread.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from vllm.logger import init_logger
from vllm.v1.kv_offload.base import OffloadKey, get_offload_block_hash, get_offload_group_idx
from vllm.v1.kv_offload.tiering.base import JobResult, TransferJob

from p2pkv.connectors import _vllm_metrics as metrics
from p2pkv.connectors import _vllm_versions as versions
from p2pkv.connectors._vllm_options import TierOptions
from p2pkv.connectors._vllm_session import Session
from p2pkv.errors import AgentUnavailable, Busy, P2PKVError
from p2pkv.paths import find_socket
from p2pkv.types import Status
from p2pkv.wire.engine_types import Pace

if TYPE_CHECKING:
    from p2pkv.client import JobResult as Update

# Below "vllm", so that vLLM's logging configuration shows it.
logger = init_logger("vllm.p2pkv")

T = TypeVar("T")

LATE_S: Final = 1.0
"""The agent answers a load at its deadline; the answer may come a little later."""
STUCK_AFTER_S: Final = 10.0
"""Beyond a load's deadline: then the agent hangs."""

KEYS_PER_MESSAGE: Final = 1024
"""Keys of one job at the agent; more are split. What the socket cannot take at once follows as earlier parts end."""

OnLoaded = Callable[[str, list[OffloadKey], list[OffloadKey]], None]
"""A load has ended: of which request, the keys that are in their slots, and those that are not."""


@dataclass(slots=True)
class _Job:
    """One of vLLM's."""

    job_id: int
    request_id: str
    is_load: bool
    submitted: float
    parts: int = 0  # client jobs still open
    failed: list[OffloadKey] = field(default_factory=list)
    done: list[OffloadKey] = field(default_factory=list)
    bytes_moved: int = 0
    due: float = 0.0  # of a load: when an agent that works has answered
    release: threading.Event | None = None  # of a load that was not answered by then: set once it is
    warned: bool = False
    unsent: deque[tuple[list[OffloadKey], Callable[[], int]]] = field(default_factory=deque)  # with the call to send it


@dataclass(slots=True)
class _Part:
    """One client job in flight: what to do with its answer."""

    job: _Job
    keys: list[OffloadKey]


class Transfers:
    """See the module's docstring. Its length is the number of open client jobs."""

    def __init__(
        self, options: TierOptions, stats: metrics.TierStats, *, block_bytes: int, on_loaded: OnLoaded
    ) -> None:
        self._options = options
        self._stats = stats
        self._block_bytes = block_bytes
        self._on_loaded = on_loaded
        self._parts: dict[int, _Part] = {}
        self._loads: dict[int, _Job] = {}  # that vLLM waits for
        self.finished: list[JobResult] = []
        """To be taken by vLLM."""

    def __len__(self) -> int:
        return len(self._parts)

    def submit(
        self, metadata: TransferJob, session: Session | None, pace_from: Callable[[OffloadKey], Pace] | None
    ) -> None:
        """Begin a load, or a store: then ``pace_from`` is None. What cannot begin now has failed, and is in
        :attr:`finished`.

        ``pace_from``: what computing takes from a block on.
        """
        is_load = pace_from is not None
        job = _Job(metadata.job_id, metadata.req_context.req_id, is_load, time.monotonic())
        by_group: defaultdict[int, tuple[list[OffloadKey], list[int]]] = defaultdict(lambda: ([], []))
        for key, slot in zip(metadata.keys, metadata.chunk_ids.tolist(), strict=True):
            keys, slots = by_group[get_offload_group_idx(key)]
            keys.append(key)
            slots.append(slot)
        for group, (keys, slots) in by_group.items():
            for batch, places in zip(_in_messages(keys), _in_messages(slots), strict=True):
                pace = pace_from(batch[0]) if pace_from else None
                job.unsent.append((batch, partial(self._start, job, session, group, batch, places, pace)))
        self._send(job)
        if job.parts == 0:
            self._finish(job)
        elif is_load:
            self._loads[job.job_id] = job

    def _start(
        self,
        job: _Job,
        session: Session | None,
        group: int,
        keys: list[OffloadKey],
        slots: list[int],
        pace: Pace | None,
    ) -> int:
        """Submit one part of a job to the agent, and return its number."""
        if session is None:
            raise AgentUnavailable("no session with the agent")
        if len(self._parts) >= self._options.open_jobs_max:
            raise Busy("too many open jobs", limit=self._options.open_jobs_max)
        cache, hashes = session.caches[group], [get_offload_block_hash(key) for key in keys]
        if pace is None:
            return cache.store(hashes, session.region, slots)
        job.due = job.submitted + self._options.load_deadline_ms / 1000 + LATE_S
        left_ms = max(1, self._options.load_deadline_ms - int((time.monotonic() - job.submitted) * 1000))
        return cache.load(hashes, session.region, slots, deadline_ms=left_ms, pace=pace)

    def _send(self, job: _Job) -> None:
        """Submit a job's parts. While the agent is busy they wait for the end of one that is in flight."""
        while job.unsent:
            keys, start = job.unsent[0]
            try:
                self._parts[start()] = _Part(job, keys)
                job.parts += 1
            except P2PKVError as error:
                if isinstance(error, Busy) and job.parts:
                    return
                job.failed += keys
                self._count_failed(job, len(keys), self._stats.refusal(error))
            job.unsent.popleft()

    def progressed(self, update: Update, now: float) -> None:
        """A client job has ended."""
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
        failed = [key for key, good in zip(part.keys, ok, strict=True) if not good]
        job.failed += failed
        job.done += [key for key, good in zip(part.keys, ok, strict=True) if good]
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

    def look_for_late(self, now: float) -> None:
        """Let requests go on whose load the agent has not answered in time; their slots wait until it has."""
        for job in [job for job in self._loads.values() if versions.DEFERS_RELEASE and now > job.due]:
            late = [key for part in self._parts.values() if part.job is job for key in part.keys]
            late += [key for keys, _ in job.unsent for key in keys]
            job.failed += late
            job.release = threading.Event()
            self._count_failed(job, len(late), "late")
            self._finish(job)
        # Jobs are answered roughly in order, so the oldest is enough to look at.
        oldest = next((part.job for part in self._parts.values()), None)
        stuck_after_s = self._options.load_deadline_ms / 1000 + STUCK_AFTER_S
        if oldest is not None and not oldest.warned and now - oldest.submitted > stuck_after_s:
            oldest.warned = True
            logger.warning(
                "p2pkv: the agent has not answered a %s for %.0f s. It holds vLLM's slots until it answers or its "
                "connection closes; if its process is stopped or hangs, end it: it listens at %s.",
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
    """``items``, as many at a time as go into one message to the agent."""
    return (list(items[i : i + KEYS_PER_MESSAGE]) for i in range(0, len(items), KEYS_PER_MESSAGE))
