"""The reader's half of a read from page to page: the agent chooses the holders and talks to them, a worker reads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, TypeVar

import msgspec

from p2pkv.agent.service import CacheService
from p2pkv.errors import P2PKVError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.transport.counts import Pulled
from p2pkv.transport.estimates import RateSample
from p2pkv.transport.plan import Run, Source
from p2pkv.types import Status, Tier
from p2pkv.wire.pages import (
    DescribePool,
    LeasePages,
    PageLease,
    PagesLeased,
    PagesReleased,
    PoolDescribed,
    ReleasePages,
)

ASK_S: Final = 1.0
"""For a connection, and for an answer. A holder answers from its memory."""

A = TypeVar("A", bound=msgspec.Struct)


class PageReads:
    """``over_nixl``: whether a node is read over NIXL. From others, blocks come through both arenas."""

    def __init__(self, service: CacheService, network: PeerNetwork, over_nixl: Callable[[int], bool]) -> None:
        self._service = service
        self._network = network
        self._over_nixl = over_nixl

    async def lease(self, message: LeasePages) -> PagesLeased:
        """Leases on what the plan of this chain takes from peers' HBM."""
        asked = [
            self._lease(message, run)
            for run in self._service.plan(message.namespace, message.keys, None).runs
            if run.source.tier is Tier.HBM and run.source.is_peer and self._over_nixl(run.source.node)
        ]
        return PagesLeased([lease for leases in await asyncio.gather(*asked) for lease in leases])

    async def _lease(self, message: LeasePages, run: Run) -> list[PageLease]:
        node, keys = run.source.node, [message.keys[at] for at in run.positions]
        try:
            answer = await self._ask(node, msgspec.structs.replace(message, keys=keys), PagesLeased)
        except P2PKVError:
            return []
        return [
            msgspec.structs.replace(lease, node=node, positions=[run.positions[at] for at in lease.positions])
            for lease in answer.leases
            if 0 < len(lease.pages) == len(lease.positions) and max(lease.positions) < len(keys)
        ]

    async def describe(self, message: DescribePool) -> PoolDescribed:
        """What the holder says."""
        return await self._ask(message.node, message, PoolDescribed)

    async def release(self, message: ReleasePages, *, counted: bool) -> PagesReleased:
        """What the holder says. ``counted``: this worker's read stands for those of all its engine's ranks."""
        answer = await self._ask(message.node, message, PagesReleased)
        if counted and message.took_us:
            self._count(message, answer.intact)
        return answer

    def _count(self, message: ReleasePages, intact: bytes) -> None:
        service, source, took_s = self._service, Source(message.node, Tier.HBM), message.took_us / 1e6
        blocks, fetcher = intact.count(1), service.fetcher
        size = blocks * service.store.block_bytes(message.namespace)
        service.stats.hits_peer += blocks
        service.stats.bytes_peer += size
        service.savings.given(message.namespace, range(blocks))
        fetcher.stats.pulls += 1
        fetcher.stats.blocks_pulled += blocks
        fetcher.stats.bytes_pulled += size
        # Ranks read their parts in parallel, so one rank's time is that of the whole blocks, overwritten ones included.
        moved = len(intact) * service.store.block_bytes(message.namespace)
        fetcher.peers.began(source, moved)
        fetcher.peers.ended(source, moved, RateSample(0.0, took_s, moved))
        fetcher.on_pulled(Pulled(source, "direct", took_s, blocks, size, [Status.MISS] * intact.count(0)))

    async def _ask(self, node: int, message: msgspec.Struct, kind: type[A]) -> A:
        link = await self._network.reach(node, ASK_S)
        answer = await link.request(message, ASK_S)
        assert isinstance(answer, kind)  # the link has checked it
        return answer
