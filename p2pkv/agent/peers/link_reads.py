"""Tells whether engines' reads are using this node's network link, in either direction."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from p2pkv.transport.base import PullRequest, PullResult, RunPull, Transport


class LinkReads:
    """The reads that this node's engines make over the network, and those that it serves. Runs on the event loop.

    Args:
        pull: runs a pull on its transport.
        peer_leases: returns each peer that has leased blocks in this node's arena, with their size in bytes.
        direct_reads: returns the number of running reads between this node's GPU pages and those of peers.
    """

    def __init__(
        self, pull: RunPull, peer_leases: Callable[[], Iterable[tuple[int, int]]], direct_reads: Callable[[], int]
    ) -> None:
        self._pull = pull
        self._peer_leases = peer_leases
        self._direct_reads = direct_reads
        self._running_pulls = 0

    async def pull(self, transport: Transport, request: PullRequest) -> PullResult:
        """Run a pull of the fetcher, and count it if an engine waits for it and its source is not local."""
        is_background = request.release_now
        if is_background or request.node == 0:
            return await self._pull(transport, request)
        self._running_pulls += 1
        try:
            return await self._pull(transport, request)
        finally:
            self._running_pulls -= 1

    def is_reading(self, ignored_bytes: Mapping[int, float]) -> bool:
        """Return whether a read is running.

        A lease does not say what it is for, so the caller gives the leased bytes of each peer that do not count.
        """
        if self._running_pulls or self._direct_reads():
            return True
        return any(size > ignored_bytes.get(node, 0) for node, size in self._peer_leases())
