"""Results and bookkeeping of the client's non-blocking jobs."""

from __future__ import annotations

import itertools
import threading
from collections import deque
from typing import Final, Literal, NamedTuple

import msgspec

from p2pkv.errors import P2PKVError
from p2pkv.types import Status
from p2pkv.wire.engine import Done, EngineError, Matched
from p2pkv.wire.engine_types import BlockOrigin

JobKind = Literal["match", "store", "load", "prefetch"]
FINISHED_MAX: Final = 65_536
"""Maximum number of job results queued for :meth:`AgentClient.poll`. When the queue is full, the oldest result is
dropped.
"""

_LOST: Final = bytes([Status.LOST])
_STATUS_BY_ORIGIN: Final = bytes([Status.MISS] + [Status.OK] * 255)
_INVALID: Final = bytes([Status.INVALID])


class JobResult(NamedTuple):
    """The result of an asynchronous job. ``ok``, ``statuses`` and ``sources`` have one entry per key, in request order.

    The meaning of ``ok`` depends on the job type:

    * store: the block is in the agent's cache.
    * load: the block was written to its destination slot.
    * match: this node or a live peer has the block.
    * prefetch: this node has the block.

    Each entry of ``sources`` is "local", "peer" or None. ``lost`` is True if the connection to the agent was lost
    before the job completed.
    """

    job_id: int
    kind: JobKind
    ok: list[bool]
    statuses: bytes
    sources: list[str | None]
    bytes_local: int = 0
    bytes_peer: int = 0
    lost: bool = False
    error: str = ""


SOURCE_NAMES: Final[dict[int, str | None]] = {
    BlockOrigin.NONE: None,
    BlockOrigin.LOCAL: "local",
    BlockOrigin.PEER: "peer",
}
STORED: Final = frozenset({Status.OK, Status.EXISTS})


class Jobs:
    """A thread-safe queue of one client's job results, with a count of its running jobs."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._ids = itertools.count(1)
        self.finished: deque[JobResult] = deque(maxlen=FINISHED_MAX)
        self.running = 0

    def begin(self) -> int:
        """Increment the number of running jobs and return a new job ID."""
        with self._lock:
            self.running += 1
            return next(self._ids)

    def forget(self) -> None:
        """Decrement the number of running jobs, for a job that was counted by :meth:`begin` but could not
        be submitted.
        """
        with self._lock:
            self.running -= 1

    def finish(self, job_id: int, kind: JobKind, keys: int, answer: msgspec.Struct | P2PKVError) -> None:
        """Convert the agent's response, or an error, to a job result and queue it."""
        if isinstance(answer, Matched):
            ok, sources = list(map(bool, answer.present)), list(map(SOURCE_NAMES.get, answer.present))
            result = JobResult(
                job_id, kind, ok, answer.statuses or answer.present.translate(_STATUS_BY_ORIGIN), sources
            )
        elif isinstance(answer, Done) and len(answer.statuses) == keys:
            good = STORED if kind == "store" else {Status.OK}
            result = JobResult(
                job_id,
                kind,
                list(map(good.__contains__, answer.statuses)),
                answer.statuses,
                list(map(SOURCE_NAMES.get, answer.sources)),
                answer.bytes_local,
                answer.bytes_peer,
            )
        elif isinstance(answer, EngineError):
            result = JobResult(job_id, kind, [False] * keys, _INVALID * keys, [None] * keys, error=answer.message)
        else:
            lost = isinstance(answer, P2PKVError)
            result = JobResult(
                job_id, kind, [False] * keys, _LOST * keys, [None] * keys, lost=lost, error=str(answer)[:200]
            )
        with self._lock:
            self.finished.append(result)
            self.running -= 1  # last, so that a thread that sees no running jobs also sees the result

    def take(self) -> list[JobResult]:
        """Remove and return all queued job results, oldest first."""
        results: list[JobResult] = []
        try:
            while self.finished:
                results.append(self.finished.popleft())
        except IndexError:  # another thread has taken it
            pass
        return results
