"""Counts the bytes that engines' reads put on this node's network link, in either direction."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from p2pkv.transport.base import PullRequest, PullResult, RunPull, Transport


@dataclass
class Traffic:
    """Counters of the transfers on a link.

    Attributes:
        total_bytes: the size of all transfers since startup, including background ones.
        reading_bytes: the size of the unfinished transfers that engines wait for.
    """

    total_bytes: int = 0
    reading_bytes: int = 0

    def start_read(self, size: int) -> None:
        """Record that an engine has requested ``size`` bytes."""
        self.total_bytes += size
        self.reading_bytes += size

    def end_read(self, size: int) -> None:
        """Record that a read of ``size`` bytes has ended, with any result."""
        self.reading_bytes -= size


class LinkReads:
    """The reads that this node's engines make over the network, and those that it serves. Runs on the event loop.

    Args:
        pull: runs a pull on its transport.
        peer_leases: returns each peer that has leased blocks in this node's arena, with their size in bytes.
        served_bytes: returns the bytes that peers have read from this node's arena since startup.
        direct_reads: returns the counters of reads between this node's GPU pages and those of peers.
    """

    def __init__(
        self,
        pull: RunPull,
        peer_leases: Callable[[], Iterable[tuple[int, int]]],
        served_bytes: Callable[[], int],
        direct_reads: Callable[[], Iterable[Traffic]],
    ) -> None:
        self._pull = pull
        self._peer_leases = peer_leases
        self._served_bytes = served_bytes
        self._direct_reads = direct_reads
        self._pulls = Traffic()

    async def pull(self, transport: Transport, request: PullRequest) -> PullResult:
        """Run a pull of the fetcher, and count it unless its source is local."""
        is_local = request.node == 0
        size = 0 if is_local else len(request.slots) * request.slots.block_bytes
        is_background = request.release_now
        if is_background:
            self._pulls.total_bytes += size
            return await self._pull(transport, request)
        self._pulls.start_read(size)
        try:
            return await self._pull(transport, request)
        finally:
            self._pulls.end_read(size)

    def traffic(self, ignored_bytes: Mapping[int, float]) -> Traffic:
        """Return a snapshot of the whole link's counters.

        A lease does not say what it is for, so the caller gives the leased bytes of each peer that are not reads.
        """
        leased_bytes = sum(max(0, size - ignored_bytes.get(node, 0)) for node, size in self._peer_leases())
        served = Traffic(self._served_bytes(), int(leased_bytes))
        parts = [served, self._pulls, *self._direct_reads()]
        return Traffic(sum(part.total_bytes for part in parts), sum(part.reading_bytes for part in parts))
