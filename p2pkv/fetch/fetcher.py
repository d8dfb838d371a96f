"""Fetches missing KV blocks into the local block store, from several sources concurrently, and announces the verified
blocks to peers.

* :mod:`.schedule` assigns blocks to sources and decides on failover. :mod:`.request` sends the block requests.
* A block is transferred only once, even if several callers request it (:mod:`.single_flight`).
* Each block is received into a reserved slot of the block store. The block becomes visible locally and to peers only
  after the transport has verified its checksum. On failure the slot is freed, or is quarantined for as long as an
  abandoned transfer may still write to it.
* The number of bytes in flight is bounded (:mod:`.admission`). A background fetch has lower priority until a foreground
  fetch waits for one of its blocks.
* The caller gets exactly one result for every requested block, no later than the deadline.

The fetcher accesses the block store only through :class:`Destination`, and the block index only through the ``holders``
callback.
"""

from __future__ import annotations

import asyncio
import logging
import time
from array import array
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.fetch.admission import Admission
from p2pkv.fetch.destination import Destination, Fetched, HoldersOf, OnFetched, PickTransport
from p2pkv.fetch.exclusions import Exclusions
from p2pkv.fetch.health import PeerHealth
from p2pkv.fetch.plan import SHARED_NODE, Estimate, Source
from p2pkv.fetch.queues import SourceQueues
from p2pkv.fetch.request import FetchRequest
from p2pkv.fetch.single_flight import Flights
from p2pkv.fetch.stats import FetchStats, PullCounts, Pulled
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
from p2pkv.transport.base import NO_PLACES, RunPull
from p2pkv.types import format_node

log = logging.getLogger(__name__)

PROBE_DEADLINE_S: Final = 10.0
"""Timeout in seconds for a background fetch that measures a source's throughput. On a slow link, even a single block
can take seconds.
"""
BATCH_LIMIT_DIVISOR: Final = 8
"""Divisor applied to the in-flight byte limit to get the maximum size of one block request while several fetches are
running. Smaller requests let the fetches interleave.
"""
_OWN_SOURCES: Final = {0: "a local tier", SHARED_NODE: "shared storage"}


def _ignore_result(fetched: Fetched) -> None:
    """A no-op result callback, for fetches that only measure a source's throughput."""


class Fetcher:
    """Starts, tracks and cancels an agent's KV block fetches. Runs on the event loop thread.

    Args:
        peers: throughput estimates and circuit breakers of all sources.
        blocks_max: maximum number of blocks in flight. Further blocks are reported as BUSY.
        exclusions: the (node, block) pairs that must not be requested.
        on_rejected: callback for received blocks that failed checksum verification. It receives the node id, the
            namespace and the block hashes.
        on_pulled: callback that receives the result of each finished block request.
        in_flight_bytes: maximum number of bytes in flight. Further block requests are queued.
        stall_s: seconds without data after which a source gets no new block requests until it responds again.
        lost_s: seconds without data after which a block request is aborted and the fetch stops using the request's
            source.
        beside: a second fetcher that writes to the same block store. If ``beside`` is already fetching a block, this
            fetcher waits for the result. ``beside`` never waits for this fetcher.
        salt: per-node seed for breaking ties between equally fast sources.
        batch_limit_divisor: while several fetches are running, the size of one block request is limited to
            ``in_flight_bytes / batch_limit_divisor``.
        estimate: callback that returns a source's expected performance, for choosing sources and sizing requests.
            Defaults to ``peers.estimate``.
        lower_sources: callback that returns the slower tiers to try after a miss at the given source. Those tiers may
            hold the block, because a node announces only its fastest copy.
        make_room: callback invoked with the source, the namespace and the number of slots before each reservation.
        pull: function that runs each pull on its transport.
        label: function that formats a node id for log lines.
    """

    def __init__(
        self,
        *,
        destination: Destination,
        holders: HoldersOf,
        transport: PickTransport,
        peers: PeerHealth,
        blocks_max: int = 262_144,
        in_flight_bytes: int = 1 << 30,
        stall_s: float = 0.5,
        lost_s: float = 3.0,
        exclusions: Exclusions | None = None,
        on_rejected: Callable[[int, int, list[bytes]], None] = lambda node, namespace, keys: None,
        on_pulled: Callable[[Pulled], None] = lambda pulled: None,
        beside: Fetcher | None = None,
        salt: int = 0,
        batch_limit_divisor: int = BATCH_LIMIT_DIVISOR,
        estimate: Callable[[Source], Estimate] | None = None,
        lower_sources: Callable[[Source], Sequence[Source]] = lambda source: (),
        make_room: Callable[[Source, int, int], None] = lambda source, namespace, count: None,
        pull: RunPull = lambda transport, request: transport.pull(request),
        label: Callable[[int], str] = format_node,
    ) -> None:
        self.label = label
        self.pull = pull
        self.lower_sources = lower_sources
        self.make_room = make_room
        self.beside = beside
        self.stall_s = stall_s
        self.lost_s = lost_s
        self.exclusions = Exclusions() if exclusions is None else exclusions  # an empty instance is falsy
        self.on_rejected = on_rejected
        self.on_pulled = on_pulled
        self.destination = destination
        self.holders = holders
        self.transport = transport
        self.blocks_max = blocks_max
        self.salt = salt
        self._batch_limit_divisor = batch_limit_divisor
        self.flights = Flights()
        """Maps each block that is being fetched or queued to the fetch that is responsible for it."""
        self._fetches: dict[asyncio.Future[None], FetchRequest] = {}
        self.peers = peers
        self.estimate = estimate or peers.estimate
        self.admission = Admission(in_flight_bytes)
        self.queues = SourceQueues()
        self.stats = FetchStats()

    @property
    def in_flight(self) -> int:
        """The number of KV blocks that are being fetched or are queued to be fetched."""
        return len(self.flights)

    def running(self, namespace: int) -> list[asyncio.Future[None]]:
        """Return the futures of the running fetches of a namespace. See :meth:`fetch`."""
        return [done for done, fetch in self._fetches.items() if fetch.namespace == namespace]

    def batch_bytes_max(self) -> int:
        """Return the current maximum size, in bytes, of the batch of blocks in one request to a source."""
        return self.admission.limit_bytes // (self._batch_limit_divisor if len(self._fetches) > 1 else 1)

    def deliver_received(self) -> None:
        """Make all fetches report the blocks that they have received, without waiting for more."""
        for fetch in list(self._fetches.values()):
            fetch.deliver()

    def on_peer_recovered(self, node: int) -> None:
        """Close the circuit breaker of a node that responds again, and let running fetches resume using the node."""
        self.peers.record_success(node)
        for fetch in self._fetches.values():
            fetch.on_peer_recovered(node)

    def record_success(self, node: int) -> None:
        """Record a successful KV block request to a node, which resets the node's circuit breaker."""
        if self.peers.usable(node):
            self.peers.record_success(node)
        else:
            self.on_peer_recovered(node)  # other fetches have paused the node

    def on_peer_gone(self, node: int, *, left: bool = False) -> None:
        """Stop requesting blocks from an unreachable node in all running fetches.

        If ``left`` is True, the node shut down gracefully and still serves in-flight requests. Those requests then keep
        the normal stall timeout instead of a shortened one.
        """
        for fetch in self._fetches.values():
            fetch.on_peer_gone(node, self.lost_s if left else min(self.lost_s, self.stall_s))

    def count_failures(self, node: int, counts: PullCounts, reason: str) -> None:
        """Update the failure counters and log a message for a block request that did not deliver all of its blocks."""
        stats = self.stats
        stats.pulls_failed += 1
        stats.blocks_failed += counts.failed
        stats.blocks_rejected += counts.rejected
        stats.blocks_missed_at_holder += counts.missed
        if counts.rejected and not counts.pulled:
            self.peers.record_corruption(node)
        if counts.rejected:
            log.warning(
                "%d block(s) from node %s failed their checksum and were discarded", counts.rejected, self.label(node)
            )
        elif reason:
            total = counts.pulled + counts.failed
            source = _OWN_SOURCES.get(node) or f"node {self.label(node)}"
            log.info("pull from %s delivered %d of %d blocks: %s", source, counts.pulled, total, reason)

    def fetch(
        self,
        chain: Chain,
        deadline_s: float,
        on_fetched: OnFetched,
        *,
        positions: Ranges | None = None,
        places: array[int] = NO_PLACES,
        background: bool = False,
        until: Callable[[int], float] | None = None,
        source: Source | None = None,
        window: int | None = None,
        on_pulled: Callable[[Pulled], None] | None = None,
    ) -> asyncio.Future[None]:
        """Start fetching KV blocks that are not in the local block store.

        The returned future completes when ``on_fetched`` has received a result for every block and all transfers have
        ended. Wait for the future with :func:`wait_for_fetch`. To cancel the fetch, call :meth:`cancel`. Never cancel
        the future directly, because a block's memory must not be freed while a transfer may still write to it.
        ``on_fetched`` may be called before this method returns.

        Args:
            positions: the blocks to fetch, counted from the start of ``chain``, or None to fetch all.
            places: for each block of ``chain``, a memory address to which the block is also copied.
            background: whether the fetch has lower priority than foreground fetches.
            until: maps a position to the ``time.monotonic()`` time after which recomputing the block is preferable. If
                the first missing block has not arrived by that time, all missing blocks are reported as RECOMPUTE. The
                function is called repeatedly, so the deadline may change.
            source: the only source to read from, whatever the block index says.
            window: about how many blocks may be in flight. Later blocks get their slots as earlier ones are delivered.
            on_pulled: callback that receives the result of each of this fetch's block requests.
        """
        fetch = FetchRequest(
            self,
            chain,
            Ranges.span(0, len(chain)) if positions is None else positions,
            time.monotonic() + deadline_s,
            on_fetched,
            places=places,
            background=background,
            until=until,
            window=window,
            on_pulled=on_pulled,
            holders=self.holders if source is None else lambda part: [(range(len(part)), [source])],
        )
        fetch.start()
        self._fetches[fetch.done] = fetch
        fetch.done.add_done_callback(self._on_fetch_done)
        return fetch.done

    def probe(self, chain: Chain) -> None:
        """Fetch blocks in the background to refresh the throughput estimate of their source."""
        self.fetch(chain, PROBE_DEADLINE_S, _ignore_result, background=True)

    def cancel(self, fetching: asyncio.Future[None]) -> None:
        """Cancel a fetch, given the future that :meth:`fetch` returned. The future completes soon afterwards.

        Blocks that were already received are kept. If other fetches were waiting for the remaining blocks, those
        fetches request the blocks themselves.
        """
        fetch = self._fetches.get(fetching)
        if fetch is not None:
            fetch.cancel()

    def _on_fetch_done(self, fetching: asyncio.Future[None]) -> None:
        self._fetches.pop(fetching, None)
        if not fetching.cancelled() and (error := fetching.exception()) is not None:
            log.error("block fetch failed with an unexpected error: %r", error, exc_info=error)

    async def stop(self) -> None:
        """Cancel all fetches and wait until they have ended."""
        for fetch in list(self._fetches.values()):
            fetch.cancel()
        if self._fetches:
            await asyncio.wait(list(self._fetches))


async def wait_for_fetch(fetching: asyncio.Future[None]) -> None:
    """Wait until a fetch has ended, successfully or not. Cancelling the waiting task does not cancel the fetch."""
    if not fetching.done():
        waiting = asyncio.get_running_loop().create_future()
        fetching.add_done_callback(lambda _: None if waiting.done() else waiting.set_result(None))
        await waiting
