"""Lets the ranks of a replica read a peer's GPU pages under one lease.

The holder checks the pages' generations when a lease is released, which proves only the reads that ended before. The
release is therefore forwarded after the last rank's, and no rank joins later. Waiting for the other ranks costs
nothing, because the engine needs them all. The wait ends when they disconnect or the lease expires.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from p2pkv.agent.cache.stats import Counted
from p2pkv.agent.hbm.reads import PageReads
from p2pkv.errors import P2PKVError
from p2pkv.wire.pages import LeaseRuns, PagesReleased, ReleasePages, RunLease, RunsLeased


class _Lease:
    """A lease at a peer, and the local ranks that are reading under it, together ``page_bytes`` of each page."""

    def __init__(
        self,
        reads: PageReads,
        namespace: int,
        lease: RunLease,
        ttl_s: float,
        on_end: Callable[[], None],
        copies: float,
        page_bytes: int,
    ) -> None:
        self._copies = copies
        self._reads = reads
        self._namespace = namespace
        self._read_bytes = len(lease.positions) * page_bytes
        self._id = lease.node, lease.lease
        self._on_end = on_end
        self._ranks: set[RankLeases] = set()
        self._took_us = 0
        self._counted = Counted.NOTHING
        self._ended = asyncio.Event()
        self._expiry = asyncio.get_running_loop().call_later(ttl_s, self._end)
        self.released = asyncio.create_task(self._release())

    def enter(self, rank: RankLeases) -> None:
        self._ranks.add(rank)
        rank.reading[self._id] = self

    def leave(self, rank: RankLeases, took_us: int = 0, counted: Counted = Counted.NOTHING) -> None:
        self._ranks.remove(rank)
        del rank.reading[self._id]
        if took_us:
            self._took_us, self._counted = max(self._took_us, took_us), max(self._counted, counted)
        if not self._ranks:
            self._end()

    def _end(self) -> None:
        self._expiry.cancel()
        self._on_end()
        while self._ranks:  # the response will not cover these ranks' reads
            self._ranks.pop().reading.pop(self._id, None)
        self._ended.set()

    async def _release(self) -> PagesReleased:
        self._reads.traffic.start_read(self._read_bytes)
        try:
            await self._ended.wait()
        finally:
            self._reads.traffic.end_read(self._read_bytes)
        release = ReleasePages(*self._id, self._namespace, self._took_us)
        try:
            return await self._reads.release(release, counted=self._counted, copies=self._copies)
        except P2PKVError:  # the ranks load the blocks through the arena
            return PagesReleased(b"")


class RankLeases:
    """The leases under which one worker is reading."""

    def __init__(self, reads: PageReads) -> None:
        self._reads = reads
        self.reading: dict[tuple[int, int], _Lease] = {}  # by node and lease id
        self.closed = False

    async def release(self, message: ReleasePages, counted: Counted) -> PagesReleased:
        """End the worker's read, and return which pages were intact after the reads of all ranks."""
        self._reads.failed += not message.took_us
        if (lease := self.reading.get((message.node, message.lease))) is None:
            return PagesReleased(b"")
        lease.leave(self, message.took_us, counted)
        return await asyncio.shield(lease.released)

    def close(self) -> None:
        """End all reads of a disconnected worker."""
        self.closed = True
        for lease in list(self.reading.values()):
            lease.leave(self)


@dataclass
class LeaseRequest:
    """One worker's request for leases. ``leased`` is complete once the ``pending`` requests to peers have ended."""

    rank: RankLeases
    leased: RunsLeased = field(default_factory=lambda: RunsLeased([]))
    pending: asyncio.Task[None] | None = None

    async def response(self) -> RunsLeased:
        """Wait for the peers, and return their leases."""
        if self.pending is not None:
            await asyncio.shield(self.pending)
        return self.leased


class SharedLeases:
    """The leases for one request of up to ``ranks`` workers. Implements :class:`~..cache.rendezvous.SharedWork`.

    ``copies`` is the result of :meth:`PageReads.copies` for the whole replica, so that a late rank takes the same path.
    """

    def __init__(self, reads: PageReads, message: LeaseRuns, ttl_s: float, ranks: int, *, copies: float = 1.0) -> None:
        self._copies = copies
        self._reads = reads
        self._namespace = message.namespace
        self._page_bytes = ranks * message.read_bytes
        self._ttl_s = ttl_s
        self._waiting: list[LeaseRequest] = []
        self._leases: list[tuple[RunLease, _Lease]] = []
        requests = reads.lease(message, ranks, copies)
        self._pending = asyncio.create_task(self._collect(requests)) if requests else None
        self.joinable = True

    def add(self, request: LeaseRequest) -> None:
        """Give a worker the leases, now or when the peers have responded."""
        request.pending = self._pending
        if self._pending is not None:
            self._waiting.append(request)
        elif not request.rank.closed:
            for granted, lease in self._leases:
                lease.enter(request.rank)
                request.leased.leases.append(granted)

    def seal(self) -> None:
        """Admit no further worker."""
        self.joinable = False
        if self._pending is None:
            self._leases.clear()

    async def _collect(self, requests: list[asyncio.Task[list[RunLease]]]) -> None:
        granted = [lease for request in requests for lease in await request]
        self._leases = [
            (lease, _Lease(self._reads, self._namespace, lease, self._ttl_s, self.seal, self._copies, self._page_bytes))
            for lease in granted
        ]
        self._pending = None
        while self._waiting:
            self.add(self._waiting.pop())
