"""Reads KV pages from peer engines directly into an engine worker's own pages, over NIXL.

A NIXL read cannot be cancelled once posted. Each read therefore starts with a probe that reads a few bytes into a
scratch buffer. The probe detects an unresponsive peer before any local KV page becomes the destination of a read. If a
read times out after a successful probe, its destination pages must not be reused until the read ends.
"""

from __future__ import annotations

import logging
import mmap
import os
import sys
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np

from p2pkv import _native
from p2pkv.connectors.gpu.runs import Overlap, Runs, overlaps, runs_of
from p2pkv.connectors.pages.attached import log
from p2pkv.errors import DeadlineExceeded, PeerUnavailable
from p2pkv.transport.nixl.worker import PROBE_BYTES, SETTLE_S, create_backend, describe, load_nixl
from p2pkv.transport.rails import has_nvidia_gpu, with_cuda_copy
from p2pkv.wire.pages import Memory, WorkerPages

PROBE_S: Final = 2.0
"""Timeout in seconds for the small test read that checks a peer before its KV pages are read over NIXL. The first test
read includes the UCX handshake.
"""
BACKOFF_S: Final = 30.0
"""Seconds for which direct NIXL reads from a peer engine are paused after a failure. Meanwhile, that engine's blocks
are fetched through the agents' host memory.
"""
ABANDON_S: Final = 60.0
"""Seconds for which a NIXL read may stall before the engine worker permanently stops using NIXL.

Once the worker stops polling NIXL, the read's destination pages are safe to reuse. An RDMA read has timed out long
before this limit, and the other transports write to memory only while NIXL is being polled.
"""
HOLDERS_MAX: Final = 256
WORK_S: Final = 50e-6
"""A NIXL poll that takes longer than this many seconds is assumed to have transferred data."""
POLL_SLEEP_S: Final = 0.001
POST_RUNS: Final = 4_096
"""Maximum number of descriptors per NIXL transfer.

A read needs up to 160 descriptors per KV page. Large reads are posted in batches, so that the thread that saves pages
can acquire the NIXL lock between batches.
"""


class LateRead(DeadlineExceeded):
    """Raised when NIXL reads from peer engines time out. Each may still write to its destination KV pages until its
    ``threading.Event`` in ``ended`` is set.
    """

    def __init__(self, *ended: threading.Event) -> None:
        super().__init__("a read of a peer's pages has stalled")
        self.ended = ended


@dataclass
class _Holder:
    """The state of a peer engine whose KV pages this worker reads.

    ``shared`` holds the byte ranges to read, indexed by KV cache group and then by peer rank. A group is added with its
    first read, because the peer may hold other bytes than this worker in the others.
    """

    workers: Sequence[WorkerPages]
    shared: dict[int, dict[int, list[Overlap]]] = field(default_factory=dict)
    connected: set[str] = field(default_factory=set)
    backoff_until: float = 0.0


@dataclass(eq=False)
class _Read:
    holder: _Holder
    into_pages: bool
    started: float = field(default_factory=time.monotonic)
    open: list[Any] = field(default_factory=list)  # NIXL's handles
    failed: list[Any] = field(default_factory=list)
    error: str = ""
    settled_at: float = 0.0
    posting: bool = True  # more transfers may follow
    late: bool = False
    ended: threading.Event = field(default_factory=threading.Event)


class DirectReader:
    """An engine worker's NIXL endpoint, which reads KV pages from peer engines and lets them read this worker's pages.

    This class is thread-safe. The caller must call :meth:`progress` frequently while peers are reading, and
    occasionally otherwise.

    Args:
        allocations: the address and length of each memory allocation that contains KV pages.
        ucx: UCX environment variables that apply only to this NIXL endpoint. Variables already set in the process take
            precedence.
        shard_ranks: the number of workers that read the same blocks at the same time.
    """

    def __init__(
        self,
        own: WorkerPages,
        allocations: Sequence[tuple[int, int]],
        ucx: Mapping[str, str],
        backend: str = "ucx",
        shard_ranks: int = 1,
    ) -> None:
        self._own = own
        self._shard_ranks = shard_ranks
        self._lock = threading.Lock()
        self._holders: OrderedDict[str, _Holder] = OrderedDict()
        self._reads: list[_Read] = []
        self._scratch = mmap.mmap(-1, mmap.PAGESIZE)
        self.abandoned = False
        """Whether this worker has permanently stopped using NIXL because a read stalled or its pages were remapped.
        NIXL cannot cancel a read, so the only way to stop a stalled read is to never poll NIXL again.
        """
        module = load_nixl()
        logging.getLogger("nixl").setLevel(logging.WARNING)
        self._nixl = module.nixl_agent(own.name, module.nixl_agent_config(enable_prog_thread=False, backends=[]))
        _native.never_free(self)  # UCX's destructors may wait for peers
        added = {name: value for name, value in ucx.items() if name not in os.environ}
        if "UCX_TLS" in added and (own.memory == "VRAM" or has_nvidia_gpu()):  # the agent's list is for host memory
            runtime = "rocm" if module is sys.modules.get("nixl_rocm") else "cuda"
            added["UCX_TLS"] = with_cuda_copy(added["UCX_TLS"], runtime)
        os.environ.update(added)
        try:
            create_backend(self._nixl, backend)
        finally:
            for name in added:
                del os.environ[name]
        self._registered = self._nixl.register_memory([(*each, own.device, "") for each in allocations], own.memory)
        self._nixl.register_memory([(_native.address_of(self._scratch), mmap.PAGESIZE, 0, "")], "DRAM")
        self.metadata: bytes = self._nixl.get_agent_metadata()

    @property
    def usable(self) -> bool:
        """Whether new NIXL reads may start.

        False if NIXL has been permanently disabled, or if a timed-out read is still pending. A timed-out read keeps its
        destination KV pages from being reused, so refusing new reads limits the number of such pages.
        """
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
        """Read this worker's shard of KV pages from a peer engine over NIXL.

        Returns the transfer time in seconds, excluding the initial connectivity probe.

        Args:
            pool: the name of the peer engine's KV page pool.
            workers: a callback that returns the memory layout of the peer engine's workers. It is called on the first
                read from that engine.

        Raises:
            LateRead: the read timed out and may still write to the destination pages, so they must not be reused yet.
            P2PKVError: the read failed. The destination pages have undefined contents but are safe to reuse.
        """
        holder = self._holder(pool, workers)
        if group not in holder.shared:
            remote = [worker.groups[group] for worker in holder.workers]
            holder.shared[group] = overlaps(self._own.groups[group], remote, self._own.rank, self._shard_ranks)
        shared, scratch = holder.shared[group], _native.address_of(self._scratch)
        probes = {rank: np.array([[scratch, ranges[0].other_address, PROBE_BYTES]]) for rank, ranges in shared.items()}
        # A probe may queue behind this worker's other reads from the same peer, which says nothing about the peer.
        is_being_read = any(read.holder is holder and read.into_pages for read in self._reads)
        probe_deadline = deadline if is_being_read else min(deadline, time.monotonic() + PROBE_S)
        self._wait(self._post(holder, probes, into_pages=False), probe_deadline)
        started = time.monotonic()
        runs = {rank: runs_of(ranges, pages, their_pages) for rank, ranges in shared.items()}
        self._wait(self._post(holder, runs, into_pages=True), deadline)
        return time.monotonic() - started

    def progress(self) -> bool:
        """Poll NIXL once to make progress on incoming and outgoing reads. Return whether the poll appears to have moved
        data.
        """
        with self._lock:
            if self.abandoned:
                return False
            now = time.monotonic()
            self._nixl.get_new_notifs()
            for read in self._reads:
                for handle in list(read.open):
                    self._check_transfer(read, handle, self._nixl.check_xfer_state)
                if not read.posting and not read.open and now >= read.settled_at:
                    read.failed.clear()
                    read.ended.set()
            self._reads = [read for read in self._reads if not read.ended.is_set()]
            stalled = [read for read in self._reads if read.into_pages]
            if stalled and all(read.late and now > read.started + ABANDON_S for read in stalled):
                log.warning(
                    "p2pkv: a direct read from a peer hangs; all blocks go through the arena until this engine restarts"
                )
                self.abandoned = True
                for read in stalled:
                    read.ended.set()
            return time.monotonic() - now > WORK_S

    def deregister(self) -> None:
        """Permanently stop using NIXL, and deregister the pages. Idempotent.

        The pages cannot be registered again, because peers cache the keys of the old physical memory.
        """
        with self._lock:
            if self._registered is None:
                return
            log.warning(
                "p2pkv: the engine reallocated its KV cache memory, so peers can no longer read it directly; "
                "blocks are copied through the agent's shared memory until this engine restarts"
            )
            registered, self._registered, self.abandoned = self._registered, None, True
            self._nixl.deregister_memory(registered)
            for read in self._reads:
                read.ended.set()

    def _holder(self, pool: str, workers: Callable[[], Sequence[WorkerPages]]) -> _Holder:
        if (holder := self._holders.get(pool)) is None:
            holder = _Holder(workers())
        with self._lock:
            if pool not in self._holders and len(self._holders) >= HOLDERS_MAX:
                idle = next((name for name, each in self._holders.items() if self._disconnect(each)), None)
                if idle is None:
                    raise PeerUnavailable(
                        "direct KV cache reads from too many engines are in flight", limit=HOLDERS_MAX
                    )
                del self._holders[idle]
            holder = self._holders.setdefault(pool, holder)
            self._holders.move_to_end(pool)
            if holder.backoff_until and (time.monotonic() < holder.backoff_until or not self._disconnect(holder)):
                raise PeerUnavailable(
                    "direct KV cache reads from this peer engine are paused because the last one failed"
                )
            holder.backoff_until = 0.0
        return holder

    def _disconnect(self, holder: _Holder) -> bool:
        """Disconnect from a peer engine unless a read from it is in flight. Return whether it was disconnected."""
        if self.abandoned or any(read.holder is holder for read in self._reads):
            return False
        while holder.connected:
            try:
                self._nixl.remove_remote_agent(holder.connected.pop())
            except Exception as error:  # NIXL has already dropped the connection
                log.debug("p2pkv: cannot disconnect from a peer's NIXL agent: %s", error)
        return True

    def _post(self, holder: _Holder, by_rank: Mapping[int, Runs], *, into_pages: bool) -> _Read:
        """Post a NIXL read as a series of batched transfers. The NIXL lock is not held while transfer descriptors are
        built.
        """
        read, own = _Read(holder, into_pages), self._own
        memory: Memory = own.memory if into_pages else "DRAM"
        with self._lock:
            if not self.usable:
                raise PeerUnavailable("cannot start a direct read of a peer's KV cache: an earlier one has stalled")
            self._reads.append(read)
        try:
            for rank, runs in by_rank.items():
                worker = holder.workers[rank]
                for at in range(0, len(runs), POST_RUNS):
                    local = self._descriptors(runs[at : at + POST_RUNS], 0, memory, own.device if into_pages else 0)
                    remote = self._descriptors(runs[at : at + POST_RUNS], 1, worker.memory, worker.device)
                    with self._lock:
                        if read.error or self.abandoned:
                            raise RuntimeError(
                                "cannot continue a direct read of a peer's KV cache: an earlier one has stalled"
                            )
                        if worker.name not in holder.connected:
                            self._nixl.add_remote_agent(worker.nixl)
                            holder.connected.add(worker.name)
                        read.open.append(self._nixl.initialize_xfer("READ", local, remote, worker.name))
                        self._check_transfer(read, read.open[-1], self._nixl.transfer)
        except Exception as error:  # NIXL's errors have no common base class
            read.error = read.error or describe(error)
        finally:
            read.posting = False
        return read

    def _descriptors(self, runs: Runs, column: int, memory: Memory, device: int) -> Any:
        """Build one read's descriptors. Prepared lists would need about a million per peer."""
        rows = np.column_stack((runs[:, column], runs[:, 2], np.full(len(runs), device)))
        return self._nixl.get_xfer_descs(rows.astype(np.uint64), memory)

    def _check_transfer(self, read: _Read, handle: Any, call: Callable[[Any], str]) -> None:
        """Start or poll a NIXL transfer, and record whether it completed or failed.

        The handle of a failed transfer is kept for a grace period, because the transfer may still write to its
        destination.
        """
        try:
            if (state := call(handle)) == "PROC":
                return
            if state != "DONE":
                raise RuntimeError("the transfer failed, and NIXL gave no reason")
        except Exception as error:
            read.error, read.settled_at = describe(error), time.monotonic() + SETTLE_S
            read.failed.append(handle)
        read.open.remove(handle)

    def _wait(self, read: _Read, deadline: float) -> None:
        worked_at = time.monotonic()
        while True:
            if self.progress():
                worked_at = time.monotonic()
            if read.ended.wait(min(POLL_SLEEP_S, (time.monotonic() - worked_at) / 8)):
                break
            if time.monotonic() >= deadline:
                read.late, read.error = True, read.error or "the direct read timed out"
                break
        if self._registered is None:
            raise PeerUnavailable("the KV pages were deregistered during a direct read")
        if read.error:
            read.holder.backoff_until = time.monotonic() + BACKOFF_S
            log.warning(
                "p2pkv: cannot read a peer's KV cache directly, so its blocks go through the arena: %s", read.error
            )
            raise LateRead(read.ended) if read.late and read.into_pages else PeerUnavailable(read.error)
