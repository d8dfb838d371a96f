"""Prefetch and replication: fetches KV blocks in the background, before an engine needs them.

A background fetch starts only while no other fetch is waiting. Background fetches may use at most a quarter of the
node's limit on bytes in flight (see :mod:`p2pkv.fetch.admission`).

A prefetch requested by a local engine or a router may evict older blocks. Replication uses only free memory.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Sequence
from typing import Final

import msgspec

from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.placement import Admitted, Arrival, LatePages
from p2pkv.agent.prefetch.take_over import TakeOver
from p2pkv.agent.tiers.intake import Intake
from p2pkv.errors import Busy, P2PKVError
from p2pkv.fetch.destination import Fetched
from p2pkv.fetch.fetcher import wait_for_fetch
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.net.link import PeerLink
from p2pkv.gossip.tasks import Tasks
from p2pkv.index.chain import Chain
from p2pkv.index.runs import flags_of
from p2pkv.ranges import Ranges
from p2pkv.store.base import slot_bytes_for
from p2pkv.types import Layout, Status
from p2pkv.wire.engine import Done
from p2pkv.wire.engine import Replicated as ReplicatedAnswer
from p2pkv.wire.engine_types import BlockOrigin
from p2pkv.wire.hand_over import FEATURE as HAND_OVER
from p2pkv.wire.hand_over import HandedOver, HandOver
from p2pkv.wire.peer import HOT_MAX, Replicate, Replicated
from p2pkv.wire.prefetch import BlocksPrefetched, PrefetchBlocks

INDEX_WAIT_S: Final = 2.0
"""Maximum time in seconds to wait for gossip to report which nodes hold the KV blocks that a peer has asked this node
to replicate.
"""
INDEX_POLL_S: Final = 0.02
PREFETCH_S: Final = 30.0
REPLICATING_MAX: Final = 16
"""Maximum number of replication requests from peers that are processed concurrently. Additional requests are rejected
as busy.
"""
ROUTER_PREFETCHES_MAX: Final = 8
REPLICATE_S: Final = 60.0
REQUEST_TIMEOUT_S: Final = 2.0


class WarmStats(msgspec.Struct):
    """Prefetch, replication and warm-up counters since the agent started, in blocks."""

    prefetched: int = 0
    prefetch_failed: int = 0
    replicated: int = 0
    replicate_refused: int = 0
    warmed: int = 0


class Prefetcher:
    """Handles prefetch and replication requests from engines, routers and peers. Runs on the event loop thread."""

    def __init__(self, service: CacheService, network: PeerNetwork, intake: Intake, late_pages: LatePages) -> None:
        self._service = service
        self._network = network
        self._intake = intake
        self._admission = intake.admission
        self._late_pages = late_pages
        self._take_over = TakeOver(service.store, intake)
        self._replicating = Tasks(REPLICATING_MAX)
        self.stats = WarmStats()
        self._router_prefetches = 0
        network.on(Replicate, self._on_replicate)
        network.on(HandOver, self._on_hand_over)
        network.on(PrefetchBlocks, lambda _, request: self._on_prefetch_blocks(request))

    async def stop(self) -> None:
        """Cancel the replication tasks in progress. Block fetches that they have already started are left to finish."""
        await self._replicating.stop()

    # --- prefetch

    async def prefetch(self, namespace: int, keys: Sequence[bytes], deadline_s: float) -> Done:
        """Fetch the missing blocks into the arena. Return a status per key, which is OK if the block is now local.

        This is an engine's own read. It ends at the size of the tenant's quota, beyond which it would evict its start.
        """
        local = self._service.store.present(namespace, keys)
        self._service.holders.locate(chain := Chain.of(namespace, keys))  # the fetch sees the prompt only in parts
        most = len(keys)
        if (layout := self._service.store.layout(namespace)) is not None:
            most = int(min(most, self._admission.quota_bytes(layout.tenant) / slot_bytes_for(layout.block_bytes)))
        here, missing = Ranges.where(local), Ranges.where(local, 0)
        wanted = missing & Ranges.span(0, most)
        statuses, sources = bytearray([Status.NO_SPACE]) * len(keys), bytearray([BlockOrigin.NONE]) * len(keys)
        wanted.fill(statuses, Status.MISS)

        def on_fetched(fetched: Fetched) -> None:
            fetched.positions.fill(statuses, fetched.status)

        if wanted:
            await wait_for_fetch(
                self._service.fetcher.fetch(chain, deadline_s, on_fetched, positions=wanted, background=True)
            )
        arrived = Ranges.where(statuses, Status.OK)
        self.stats.prefetched += len(arrived)
        self.stats.prefetch_failed += len(missing) - len(arrived)
        here.fill(statuses, Status.OK)
        here.fill(sources, BlockOrigin.LOCAL)
        arrived.fill(sources, BlockOrigin.PEER)
        return Done(bytes(statuses), bytes(sources), 0, len(arrived) * self._service.blocks.block_bytes(namespace))

    async def _on_prefetch_blocks(self, request: PrefetchBlocks) -> BlocksPrefetched:
        """Prefetch the prefix of a request that waits in a router. A long one is cut, to limit evictions."""
        if self._router_prefetches >= ROUTER_PREFETCHES_MAX:
            raise Busy("this node is busy with earlier prefetch requests")
        layout, holders = request.layout, self._service.holders
        namespace = self._admission.accept(layout)
        holders.locate(chain := Chain.of(namespace, request.keys))
        keys = list(itertools.compress(request.keys, flags_of(holders.nearest(chain))))
        in_pages = self._late_pages.holding(namespace, keys)  # second copies would evict last ones
        keys = list(itertools.filterfalse(in_pages.__contains__, keys))
        del keys[self._admission.prefetch_blocks_max(layout) :]
        admitted = self._admission.admit(layout, keys, Arrival.PREFETCH)
        self._router_prefetches += 1
        try:
            fetched = await self._intake.pull(admitted, PREFETCH_S)
        finally:
            self._router_prefetches -= 1
        self.stats.prefetched += fetched
        self.stats.prefetch_failed += len(keys) - admitted.present - fetched
        return BlocksPrefetched(fetched)

    # --- replication

    async def replicate(self, namespace: int, keys: Sequence[bytes], nodes: Sequence[int]) -> ReplicatedAnswer:
        """Ask nodes to replicate blocks. They respond immediately, and fetch the blocks in the background."""
        responses = await asyncio.gather(*(self._propose(node, namespace, keys) for node in nodes))
        here, begun, reasons = zip(*responses, strict=True)
        return ReplicatedAnswer(list(here), list(begun), list(reasons))

    async def _propose(self, node: int, namespace: int, keys: Sequence[bytes]) -> tuple[int, int, str]:
        """Ask one peer to replicate KV blocks.

        Returns:
            A tuple of the number of blocks that the peer already has, the number of blocks that the peer has started to
            fetch, and an error message (empty on success).
        """
        peer = self._network.peer(node)
        if node == self._service.node:
            return 0, 0, "this node itself"
        if peer is None or HAND_OVER not in peer.card.features:
            return 0, 0, "unknown node, or not an agent"
        here = begun = 0
        try:
            for first in range(0, len(keys), HOT_MAX):
                request = Replicate(namespace, list(keys[first : first + HOT_MAX]))
                response = await self._network.call(node, request, Replicated, REQUEST_TIMEOUT_S)
                here, begun = here + response.here, begun + response.begun
        except P2PKVError as error:
            return here, begun, error.message
        return here, begun, ""

    async def _on_hand_over(self, sender: PeerLink, request: HandOver) -> HandedOver:
        response, arrived = await self._take_over.take(int(sender.node_id), request)
        self.stats.replicated += arrived
        return response

    def _on_replicate(self, sender: PeerLink, proposal: Replicate) -> Replicated:
        try:
            admitted = self._admit(proposal)
        except P2PKVError:
            self.stats.replicate_refused += len(proposal.hashes)
            raise
        self.stats.replicate_refused += len(admitted.refused)
        if admitted.hashes:
            self._service.holders.expect(int(sender.node_id), proposal.namespace, admitted.hashes)
            self._replicating.start(self._pull_proposed(admitted), "p2pkv-replicate")
        return Replicated(admitted.present, len(admitted.hashes))

    def _admit(self, proposal: Replicate) -> Admitted:
        namespace, store = proposal.namespace, self._service.store
        if self._replicating.full and 0 in store.present(namespace, proposal.hashes):
            raise Busy("this node is busy with earlier replication requests")
        layout = store.layout(namespace) or next(
            (each for each in self.peer_layouts() if each.namespace == namespace), None
        )
        if layout is None:
            raise Busy("cannot replicate: no known node advertises the layout of these blocks")
        return self._admission.admit(layout, proposal.hashes, Arrival.SPECULATIVE)

    async def _pull_proposed(self, admitted: Admitted) -> None:
        await self._wait_for_holders(Chain.of(admitted.namespace, admitted.hashes))
        arrived = await self._intake.pull(admitted, REPLICATE_S)
        self.stats.replicated += arrived

    async def _wait_for_holders(self, chain: Chain) -> None:
        """Wait briefly until the block index shows a source for each KV block.

        A replication request can arrive before the gossip message that announces its blocks.
        """
        until = time.monotonic() + INDEX_WAIT_S
        while not all(sources for _, sources in self._service.holders.nearest(chain)) and time.monotonic() < until:
            await asyncio.sleep(INDEX_POLL_S)

    def peer_layouts(self) -> list[Layout]:
        """Return the distinct KV-cache layouts advertised by live peers."""
        return list(dict.fromkeys(each for peer in self._network.peers() if peer.alive for each in peer.card.layouts))
