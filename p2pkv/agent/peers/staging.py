"""Reads KV blocks from a peer's disk or GPU pages. The peer first stages the blocks by copying them into its arena, and
they are then pulled like any other arena block. A fetch keeps several such pulls in flight, so the two steps overlap.

This works over both TCP and NIXL. Later readers get staged blocks from the peer's arena, until it needs their slots.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

from p2pkv.agent.tiers.holders import KnownHolders
from p2pkv.agent.tiers.local_blocks import LocalBlocks
from p2pkv.errors import Busy, P2PKVError
from p2pkv.fetch.destination import Fetched
from p2pkv.fetch.fetcher import Fetcher, wait_for_fetch
from p2pkv.fetch.health import PeerHealth
from p2pkv.fetch.plan import IN_PAGES, Estimate, Source
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gpu_costs import LINK_BYTES_PER_S
from p2pkv.index.chain import Chain
from p2pkv.ranges import EMPTY, Ranges
from p2pkv.transport.base import PullRequest, PullResult, RunPull, Transport, is_timeout
from p2pkv.types import Status
from p2pkv.wire.peer import Prepare, Prepared

IN_FLIGHT_DIVISOR: Final = 4
"""Divisor for the limit on bytes being copied concurrently into the arena from this node's other storage tiers. The
limit is ``arena size / IN_FLIGHT_DIVISOR``.

Background saves from GPU memory may use a quarter of the limit. With a 256 GiB arena, that is 16 GiB, or the KV data
that eight GPUs produce in 0.3 s of prefill.
"""
BATCH_LIMIT_DIVISOR: Final = 4
"""Divisor for the maximum size of one batch of KV blocks copied into the arena from this node's other storage tiers.
The maximum is ``in-flight byte limit / BATCH_LIMIT_DIVISOR``. It equals the share of the in-flight limit that
background saves from GPU memory may use.

Large batches are preferred because each batch costs about 1 ms on the event loop. A prefill step produces 1 GiB of KV
data or more. With half this maximum, an arena smaller than 32 GiB would need several batches per step.
"""
BLOCKS_MAX: Final = 1 << 18
"""Maximum number of KV blocks being copied concurrently into the arena from this node's other storage tiers.

Background saves from GPU memory may use half of this limit. That is enough for 128 engines to each have one full batch
in flight.
"""
STAGED_HOLD_S: Final = 0.1
"""Time in seconds that a peer has to lease the blocks that were staged for it. It needs one round trip."""
PAGES_ESTIMATE: Final = Estimate(first_byte_s=0.001, bytes_per_s=LINK_BYTES_PER_S, spread=0.0)
"""Fixed throughput estimate for copying KV blocks from local GPU pages into the arena.

These blocks have only one source, so the estimate affects only the batch size. Measured rates are not used because they
vary by engine and batch, and an uncertain estimate would split a save into very small batches.
"""


class StagingTransport:
    """A transport wrapper that asks the peer to stage blocks in its arena, and then pulls them."""

    def __init__(self, network: PeerNetwork, inner: Transport) -> None:
        self._network = network
        self._inner = inner
        self.name = inner.name
        self.start, self.stop = inner.start, inner.stop
        self.setup_s, self.prepare, self.peer_gone = inner.setup_s, inner.prepare, inner.peer_gone

    async def pull(self, request: PullRequest) -> PullResult:
        """Stage blocks at the peer and pull them. Implements the contract of :mod:`p2pkv.transport.base`."""
        began, count = time.monotonic(), len(request.hashes)
        preparing = asyncio.get_running_loop().create_task(self._prepare(request))
        request.cancel.on_cancel(preparing.cancel)
        await asyncio.wait([preparing])
        if preparing.cancelled():
            return PullResult(bytes([Status.LOST]) * count, 0, "cancelled")
        status, reason, staged = preparing.result()
        took_s = time.monotonic() - began
        if status is not Status.OK:
            return PullResult(bytes([status]) * count, 0, reason, waited_s=0.0 if status is Status.TIMEOUT else took_s)
        pulled = await self._inner.pull(
            request._replace(deadline_s=max(0.001, request.deadline_s - took_s), release_now=True)
        )
        if staged:  # the holder may have evicted them again, or staged only some: retry until it stages none
            pulled = pulled._replace(statuses=pulled.statuses.replace(bytes([Status.MISS]), bytes([Status.BUSY])))
        return pulled._replace(waited_s=pulled.waited_s + took_s if pulled.waited_s else 0.0)

    async def _prepare(self, request: PullRequest) -> tuple[Status, str, int]:
        """Ask a peer to copy the requested KV blocks into its arena. Return the status, an error message, and the
        number of requested blocks that are now in the peer's arena.
        """
        message = Prepare(request.namespace, list(request.hashes), int(request.deadline_s * 1000))
        try:
            response = await self._network.call(request.node, message, Prepared, request.deadline_s)
        except Busy as error:
            return Status.BUSY, str(error), 0
        except P2PKVError as error:
            if is_timeout(error):
                return Status.TIMEOUT, "the peer did not stage the blocks in time", 0
            return Status.UNREACHABLE, str(error), 0
        return Status.OK, "", response.here


class Stager:
    """Copies KV blocks from this node's other storage tiers into its arena. It is used to serve peers' reads and to
    save GPU pages in the background. Runs on the event loop.

    Args:
        transport: callback that takes one of this node's storage tiers, and returns the transport that reads it.
        peers: the tracker that records the measured throughput of each tier.
        on_staged: callback invoked with the blocks that were copied for a peer, once it has had time to lease them.
    """

    def __init__(
        self,
        network: PeerNetwork,
        blocks: LocalBlocks,
        holders: KnownHolders,
        transport: Callable[[Source], Transport],
        peers: PeerHealth,
        pull: RunPull,
        on_staged: Callable[[Chain], None],
    ) -> None:
        self._on_staged = on_staged
        self._blocks = blocks
        self.fetcher = Fetcher(
            destination=blocks,
            make_room=blocks.lower.make_room,
            holders=holders.own_sources,
            transport=transport,
            peers=peers,
            pull=pull,
            in_flight_bytes=blocks.arena.capacity_bytes // IN_FLIGHT_DIVISOR,
            blocks_max=BLOCKS_MAX,
            batch_limit_divisor=BATCH_LIMIT_DIVISOR,
            estimate=lambda source: PAGES_ESTIMATE if source == IN_PAGES else peers.estimate(source),
        )
        network.on(Prepare, self._on_prepare)

    async def stop(self) -> None:
        """Cancel all in-progress copies from this node's other storage tiers into its arena."""
        await self.fetcher.stop()

    async def stage(self, chain: Chain, deadline_s: float, *, background: bool = False) -> dict[Status, Ranges]:
        """Copy KV blocks from this node's other tiers into its arena.

        Return the positions of the blocks that were not already in the arena, grouped by the status of their copy.
        """
        missing = Ranges.where(self._blocks.store.present(chain.namespace, chain.hashes), 0)
        results: dict[Status, Ranges] = {}

        def on_fetched(fetched: Fetched) -> None:
            results[fetched.status] = results.get(fetched.status, EMPTY) | fetched.positions

        if missing:
            await wait_for_fetch(
                self.fetcher.fetch(chain, deadline_s, on_fetched, positions=missing, background=background)
            )
        return results

    async def _on_prepare(self, sender: object, message: Prepare) -> Prepared:
        chain = Chain.of(message.namespace, message.hashes)
        results = await self.stage(chain, message.deadline_ms / 1000)
        if Status.OK in results:
            asyncio.get_running_loop().call_later(STAGED_HOLD_S, self._on_staged, chain.pick(results[Status.OK]))
        store = self._blocks.store
        here = store.present(message.namespace, message.hashes).count(1)
        # A block without an outcome was in the arena when the request came.
        evicted = Status.OK in results or sum(map(len, results.values())) < len(message.hashes)
        if not here and (evicted or Status.BUSY in results or (Status.NO_SPACE in results and store.evicts)):
            raise Busy("the arena has no free capacity to stage these blocks now")
        return Prepared(here)
