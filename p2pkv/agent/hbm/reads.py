"""The requesting side of a direct GPU-to-GPU read. The agent selects the source peers and leases their GPU pages, and a
local engine worker reads the pages.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, TypeVar

import msgspec

from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.cache.stats import Counted
from p2pkv.agent.peers.link_reads import Traffic
from p2pkv.errors import P2PKVError
from p2pkv.fetch.estimates import RateSample
from p2pkv.fetch.plan import Source
from p2pkv.fetch.stats import Pulled
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
from p2pkv.types import Status, Tier
from p2pkv.wire.fields import pack_hashes, unpack_hashes
from p2pkv.wire.pages import DescribePool, LeaseRuns, PagesReleased, PoolDescribed, ReleasePages, RunLease, RunsLeased

REQUEST_TIMEOUT_S: Final = 2.0
"""Timeout in seconds for a GPU page lease request to a peer, including the time to connect. The peer does no storage
I/O to respond.
"""
SYNTHETIC_LEASES_MAX: Final = 64
REPLICATED_COPIES: Final = 1.5
"""A block counts as replicated if a replica's ranks together hold this many times its bytes, as with latent attention,
or with more ranks than KV heads. Direct reads would send it at least twice.

The margin keeps direct reads for models that replicate only a few small layers.
"""

A = TypeVar("A", bound=msgspec.Struct)


class PageReads:
    """Leases peers' GPU pages so that local engine workers can read them directly.

    Args:
        allowed: callback that returns whether workers may read a peer's pages directly. Otherwise, KV blocks are copied
            through the peer's arena and the local arena.
        pulls_use_nixl: callback that returns whether the agent reads a peer's arena over NIXL, as the workers would.
    """

    def __init__(
        self,
        service: CacheService,
        network: PeerNetwork,
        allowed: Callable[[int], bool],
        pulls_use_nixl: Callable[[int], bool] = lambda node: False,
    ) -> None:
        self._service = service
        self._network = network
        self._allowed = allowed
        self._pulls_use_nixl = pulls_use_nixl
        self._synthetic: deque[tuple[int, int]] = deque(maxlen=SYNTHETIC_LEASES_MAX)  # node and lease of tests' reads
        self.traffic = Traffic()
        self.failed = 0
        """Number of direct reads that workers could not make, and that went through the arenas instead."""

    def copies(self, message: LeaseRuns, ranks: int) -> float:
        """Return how many times a block crosses the network if all ``ranks`` of a replica read their parts directly."""
        block_bytes = self._service.store.block_bytes(message.namespace)
        return max(1.0, ranks * message.read_bytes / block_bytes) if block_bytes else 1.0

    def lease(self, message: LeaseRuns, ranks: int, copies: float) -> list[asyncio.Task[list[RunLease]]]:
        """Start leasing, for ``ranks`` workers, the peers' GPU pages that the fetch plan selects as the blocks' source.

        Returns one task per request to a peer. The workers load all other blocks through the arena.
        """
        chain = Chain.of(message.namespace, unpack_hashes(message.keys))
        read_bytes = min(message.read_bytes * ranks, 0xFFFFFFFF)
        return [
            asyncio.create_task(self._lease(run.source.node, chain, run.positions, read_bytes))
            for run in self._service.plan(chain, None).runs
            if run.source.tier is Tier.HBM and run.source.is_peer and self._reads_directly(run.source.node, copies)
        ]

    def _reads_directly(self, node: int, copies: float) -> bool:
        # The agent fetches a block once for all ranks. Over TCP, that would still be slower than the workers' RDMA.
        arena_is_cheaper = copies >= REPLICATED_COPIES and self._pulls_use_nixl(node)
        return self._allowed(node) and not arena_is_cheaper

    async def _lease(self, node: int, chain: Chain, positions: Ranges, read_bytes: int) -> list[RunLease]:
        keys = positions.pick(chain.hashes)
        try:
            response = await self._request(node, LeaseRuns(chain.namespace, pack_hashes(keys), read_bytes), RunsLeased)
        except P2PKVError:
            return []
        if self._service.stats.is_synthetic(chain):
            self._synthetic.extend((node, each.lease) for each in response.leases)
        return [
            msgspec.structs.replace(
                lease, node=node, runs=[(run.start, run.stop) for run in positions.at(lease.positions).runs]
            )
            for lease in response.leases
            if lease.fits(len(keys))
        ]

    async def describe(self, message: DescribePool) -> PoolDescribed:
        """Forward a request for the memory layout of a GPU page pool to the peer that owns the pool, and return the
        response.
        """
        return await self._request(message.node, message, PoolDescribed)

    async def release(self, message: ReleasePages, *, counted: Counted, copies: float) -> PagesReleased:
        """Release a lease on a peer's GPU pages. The response says, for each page, whether the page stayed unchanged
        during the read.
        """
        response = await self._request(message.node, message, PagesReleased)
        if counted and message.took_us:
            self._count(message, response.intact, counted, copies)
        return response

    def _count(self, message: ReleasePages, intact: bytes, counted: Counted, copies: float) -> None:
        service = self._service
        fetcher = service.fetcher
        source = Source(message.node, Tier.HBM)
        took_s = message.took_us / 1e6
        blocks = intact.count(1)
        block_bytes = service.store.block_bytes(message.namespace)
        size = round(blocks * block_bytes * copies)
        usable = Ranges.span(0, blocks if counted is Counted.BLOCKS_AND_SAVINGS else 0)
        if (message.node, message.lease) not in self._synthetic:
            service.stats.record(message.namespace, peer=blocks, usable=usable)
        fetcher.stats.pulls += 1
        fetcher.stats.blocks_pulled += blocks
        fetcher.stats.bytes_pulled += size
        # Ranks read their parts in parallel, so one rank's time is that of the whole blocks, overwritten ones included.
        moved = len(intact) * block_bytes
        fetcher.peers.on_pull_started(source, moved)
        fetcher.peers.on_pull_ended(source, moved, RateSample(0.0, took_s, moved))
        fetcher.on_pulled(Pulled(source, "direct", took_s, blocks, size, bytes([Status.MISS]) * intact.count(0)))

    async def _request(self, node: int, message: msgspec.Struct, kind: type[A]) -> A:
        return await self._network.call(node, message, kind, REQUEST_TIMEOUT_S)
