"""NIXL in an engine's worker: its pages are registered once, and it reads peers' pages straight into them.

A read cannot be taken back. So a few bytes are read into a scratch buffer first: a holder that is stopped, or that the
fabric does not reach, then costs time but no pages. A read that stalls after that is *late*, and its pages must not be
used until it has ended.
"""

from __future__ import annotations

import logging
import mmap
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np

from p2pkv import _native
from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.pages.runs import Overlap, Runs, overlaps, runs_of
from p2pkv.errors import DeadlineExceeded, PeerUnavailable
from p2pkv.transport.nixl_child import PROBE_BYTES, SETTLE_S, describe, load_nixl
from p2pkv.transport.rails import with_cuda_copy
from p2pkv.wire.pages import Memory, WorkerPages

PROBE_S: Final = 2.0
"""The first read carries UCX's handshake."""
REST_S: Final = 30.0
"""After a failure, a holder's blocks come through the arenas for so long."""
ABANDON_S: Final = 60.0
"""An RDMA read ends by itself long before. One that has not lands only while NIXL is progressed."""
HOLDERS_MAX: Final = 256
WORK_S: Final = 50e-6
"""A call into NIXL that takes longer has moved something."""
NAP_S: Final = 0.001
POST_RUNS: Final = 4_096
"""Descriptors per transfer. A read has up to 160 for each page, and the thread that saves pages needs the lock
between."""


class LateRead(DeadlineExceeded):
    """Bytes may still land in the pages, until ``ended`` is set."""

    def __init__(self, ended: threading.Event) -> None:
        super().__init__("a read of a peer's pages has stalled")
        self.ended = ended


@dataclass
class _Holder:
    """Another engine's pool. ``shared``: by group, what is read from each of its ranks."""

    workers: Sequence[WorkerPages]
    shared: list[dict[int, list[Overlap]]]
    connected: set[str] = field(default_factory=set)
    rests_until: float = 0.0


@dataclass(eq=False)
class _Read:
    holder: _Holder
    into_pages: bool
    began: float = field(default_factory=time.monotonic)
    open: list[Any] = field(default_factory=list)  # NIXL's handles
    failed: list[Any] = field(default_factory=list)
    error: str = ""
    settled_at: float = 0.0
    posting: bool = True  # more transfers may follow
    late: bool = False
    ended: threading.Event = field(default_factory=threading.Event)


class Direct:
    """Thread-safe. Whoever owns it calls :meth:`progress` while peers read, and now and then otherwise.

    Args:
        allocations: address and length of the memory that the pages lie in.
        ucx: its variables, for this agent alone. Those that the process has already win.
    """

    def __init__(self, own: WorkerPages, allocations: Sequence[tuple[int, int]], ucx: Mapping[str, str]) -> None:
        self._own = own
        self._lock = threading.Lock()
        self._holders: OrderedDict[str, _Holder] = OrderedDict()
        self._reads: list[_Read] = []
        self._scratch = mmap.mmap(-1, mmap.PAGESIZE)
        self.abandoned = False
        """NIXL is never called again: that is the only way to end a read that does not end."""
        module = load_nixl()
        logging.getLogger("nixl").setLevel(logging.WARNING)
        self._nixl = module.nixl_agent(own.name, module.nixl_agent_config(enable_prog_thread=False, backends=[]))
        _native.never_free(self)  # UCX's destructors may wait for peers
        added = {name: value for name, value in ucx.items() if name not in os.environ}
        if own.memory == "VRAM" and "UCX_TLS" in added:  # the agent's list is for host memory
            added["UCX_TLS"] = with_cuda_copy(added["UCX_TLS"])
        os.environ.update(added)
        try:
            self._nixl.create_backend("UCX", {"ucx_error_handling_mode": "peer"})
        finally:
            for name in added:
                del os.environ[name]
        self._nixl.register_memory([(*each, own.device, "") for each in allocations], own.memory)
        self._nixl.register_memory([(_native.address_of(self._scratch), mmap.PAGESIZE, 0, "")], "DRAM")
        self.metadata: bytes = self._nixl.get_agent_metadata()

    @property
    def usable(self) -> bool:
        """Not while a read is late: so the pages that are out of use stay few."""
        return not self.abandoned and not any(read.late and read.into_pages for read in self._reads)

    def read(
        self,
        pool: str,
        workers: Callable[[], Sequence[WorkerPages]],
        group: int,
        pages: Sequence[int],
        their_pages: Sequence[int],
        deadline: float,
    ) -> float:
        """Read this worker's parts of a pool's pages. Returns the seconds that took, connecting aside.

        ``workers`` is called for a pool that is not known yet.

        Raises:
            LateRead: the pages are out of use.
            P2PKVError: the pages hold anything, and nothing more lands in them.
        """
        holder = self._holder(pool, workers)
        shared, scratch = holder.shared[group], _native.address_of(self._scratch)
        probes = {rank: np.array([[scratch, some[0].other_address, PROBE_BYTES]]) for rank, some in shared.items()}
        self._wait(self._post(holder, probes, into_pages=False), min(deadline, time.monotonic() + PROBE_S))
        began = time.monotonic()
        runs = {rank: runs_of(some, pages, their_pages) for rank, some in shared.items()}
        self._wait(self._post(holder, runs, into_pages=True), deadline)
        return time.monotonic() - began

    def progress(self) -> bool:
        """Move everything on once, peers' reads too. Whether there was something to do."""
        with self._lock:
            if self.abandoned:
                return False
            now = time.monotonic()
            self._nixl.get_new_notifs()
            for read in self._reads:
                for handle in list(read.open):
                    self._look(read, handle, self._nixl.check_xfer_state)
                if not read.posting and not read.open and now >= read.settled_at:
                    read.failed.clear()
                    read.ended.set()
            self._reads = [read for read in self._reads if not read.ended.is_set()]
            stalled = [read for read in self._reads if read.into_pages]
            if stalled and all(read.late and now > read.began + ABANDON_S for read in stalled):
                log.warning("p2pkv: a read does not end; until this engine restarts, all blocks go through the arena")
                self.abandoned = True
                for read in stalled:
                    read.ended.set()
            return time.monotonic() - now > WORK_S

    def _holder(self, pool: str, workers: Callable[[], Sequence[WorkerPages]]) -> _Holder:
        if (holder := self._holders.get(pool)) is None:
            theirs, own = workers(), self._own
            shared = [overlaps(parts, [w.groups[g] for w in theirs], own.rank) for g, parts in enumerate(own.groups)]
            holder = _Holder(theirs, shared)
        with self._lock:
            if pool not in self._holders and len(self._holders) >= HOLDERS_MAX:
                idle = next((name for name, each in self._holders.items() if self._disconnect(each)), None)
                if idle is None:
                    raise PeerUnavailable("reads of too many engines are under way", limit=HOLDERS_MAX)
                del self._holders[idle]
            holder = self._holders.setdefault(pool, holder)
            self._holders.move_to_end(pool)
            if holder.rests_until and (time.monotonic() < holder.rests_until or not self._disconnect(holder)):
                raise PeerUnavailable("the last read of this engine failed")
            holder.rests_until = 0.0
        return holder

    def _disconnect(self, holder: _Holder) -> bool:
        """Unless something from it is under way."""
        if self.abandoned or any(read.holder is holder for read in self._reads):
            return False
        while holder.connected:
            try:
                self._nixl.remove_remote_agent(holder.connected.pop())
            except Exception as error:  # NIXL has dropped it by itself
                log.debug("p2pkv: cannot disconnect: %s", error)
        return True

    def _post(self, holder: _Holder, by_rank: Mapping[int, Runs], *, into_pages: bool) -> _Read:
        """Post a read in batches. The lock is free while each batch's descriptors are built."""
        read, own = _Read(holder, into_pages), self._own
        memory: Memory = own.memory if into_pages else "DRAM"
        with self._lock:
            if not self.usable:
                raise PeerUnavailable("an earlier read has stalled")
            self._reads.append(read)
        try:
            for rank, runs in by_rank.items():
                worker = holder.workers[rank]
                for at in range(0, len(runs), POST_RUNS):
                    ours = self._list(runs[at : at + POST_RUNS], 0, memory, own.device if into_pages else 0)
                    theirs = self._list(runs[at : at + POST_RUNS], 1, worker.memory, worker.device)
                    with self._lock:
                        if read.error or self.abandoned:
                            raise RuntimeError("an earlier read has stalled")
                        if worker.name not in holder.connected:
                            self._nixl.add_remote_agent(worker.nixl)
                            holder.connected.add(worker.name)
                        read.open.append(self._nixl.initialize_xfer("READ", ours, theirs, worker.name))
                        self._look(read, read.open[-1], self._nixl.transfer)
        except Exception as error:  # NIXL's have no common base
            read.error = read.error or describe(error)
        finally:
            read.posting = False
        return read

    def _list(self, runs: Runs, column: int, memory: Memory, device: int) -> Any:
        rows = np.column_stack((runs[:, column], runs[:, 2], np.full(len(runs), device)))
        return self._nixl.get_xfer_descs(rows.astype(np.uint64), memory)

    def _look(self, read: _Read, handle: Any, ask: Callable[[Any], str]) -> None:
        """A handle is released with its last reference, which would not stop its bytes."""
        try:
            if (state := ask(handle)) == "PROC":
                return
            if state != "DONE":
                raise RuntimeError("NIXL gives no reason")
        except Exception as error:
            read.error, read.settled_at = describe(error), time.monotonic() + SETTLE_S
            read.failed.append(handle)
        read.open.remove(handle)

    def _wait(self, read: _Read, deadline: float) -> None:
        worked_at = time.monotonic()
        while True:
            if self.progress():
                worked_at = time.monotonic()
            if read.ended.wait(min(NAP_S, (time.monotonic() - worked_at) / 8)):
                break
            if time.monotonic() >= deadline:
                read.late, read.error = True, read.error or "no answer in time"
                break
        if read.error:
            read.holder.rests_until = time.monotonic() + REST_S
            log.warning("p2pkv: a peer's pages cannot be read, its blocks go through the arena: %s", read.error)
            raise LateRead(read.ended) if read.late and read.into_pages else PeerUnavailable(read.error)
