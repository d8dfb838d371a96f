"""Assemble this node's HBM tier, and handle the requests that engines send about their GPU pages."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from p2pkv.agent.cache.pins import PinRequest
from p2pkv.agent.cache.rendezvous import Rendezvous
from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.cache.stats import Counted
from p2pkv.agent.hbm.late_saves import LateSaves
from p2pkv.agent.hbm.leases import PageLeases
from p2pkv.agent.hbm.pools import Pool
from p2pkv.agent.hbm.reads import PageReads
from p2pkv.agent.hbm.save_queue import DroppedSaves, SaveQueue
from p2pkv.agent.hbm.saves import PagesTransport
from p2pkv.agent.hbm.shared_leases import LeaseRequest, RankLeases, SharedLeases
from p2pkv.agent.hbm.workers import WorkerConnection
from p2pkv.agent.peers.bundle import Transfers
from p2pkv.agent.placement import Lost, Placement
from p2pkv.agent.pool.claims import Claims
from p2pkv.agent.tiers.lower_tiers import LowerTiers
from p2pkv.errors import Busy, InvalidArgument
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.chain import Chain
from p2pkv.wire.engine import Ok, Tail
from p2pkv.wire.pages import (
    PAGES_MAX,
    AskFabric,
    AttachPool,
    AttachWorker,
    DescribePool,
    ExpirePages,
    Fabric,
    FinishSaves,
    LeaseRuns,
    PagesChanged,
    ReleasePages,
    UpdatePages,
    WorkerPages,
)

WORKERS_MAX: Final = 1_024

PagesRequest = (
    AskFabric | UpdatePages | PagesChanged | ExpirePages | FinishSaves | LeaseRuns | DescribePool | ReleasePages
)


class Replica(NamedTuple):
    """The workers of one page pool, which load the same blocks. ``holder`` is the id of the pool's connection."""

    holder: int
    ranks: int
    pins: Rendezvous[PinRequest]
    page_leases: Rendezvous[LeaseRequest]


class HbmTier:
    """This node's HBM cache tier, which consists of the GPU pages that local engines share with the agent. It manages
    the engines' page pools, peers' leases on the pages, and background saves to the arena.
    """

    def __init__(
        self,
        service: CacheService,
        network: PeerNetwork,
        transfers: Transfers,
        pages: PagesTransport,
        placement: Placement,
        lower: LowerTiers,
        claims: Claims,
    ) -> None:
        transports = transfers.transports
        self._service = service
        self._transports = transports
        self._stager = transfers.stager
        self._tails = placement.tails
        self.save_queues: dict[Pool, SaveQueue] = {}
        self.replicas: dict[str, Replica] = {}  # by worker name, for pools with several workers
        self.lease_ttl_s = service.lease_ttl_s
        self.reuse = placement.reuse
        self.dropped_saves = DroppedSaves()
        self.pools = pages.pools
        self.late_pages = placement.pages
        self.stop_order = placement.stop_order
        self.transport = pages
        self.late = LateSaves(self.pools, service, placement, lower, claims, self.dropped_saves)
        self.leases = PageLeases(self.pools, network, service.lease_ttl_s, transports.server.may_send)
        self.reads = PageReads(
            service, network, transports.allows_direct_reads, lambda node: transports.pick(node) is transports.nixl
        )

    @property
    def blocks(self) -> int:
        """The number of shared GPU pages that hold a block."""
        return sum(pool.blocks for pool in self.pools.all)

    @property
    def live_bytes(self) -> int:
        """The total size of the shared GPU pages that hold a block."""
        return sum(pool.blocks * pool.spec.page_bytes for pool in self.pools.all)

    @property
    def capacity_bytes(self) -> int:
        """The total size of all shared GPU pages."""
        return sum(pool.spec.pages * pool.spec.page_bytes for pool in self.pools.all)

    @property
    def fabric(self) -> Fabric:
        """The NIXL configuration for engine workers."""
        return self._transports.fabric

    def add_worker(self, pages: WorkerPages, fd: int) -> None:
        """Attach an engine worker process. ``fd`` is the socket on which the worker receives commands. The descriptor
        is duplicated, and the caller must close the original.
        """
        workers = self.pools.workers
        if pages.name in workers or len(workers) >= WORKERS_MAX:
            raise Busy(
                "cannot attach an engine worker: it is already attached, or the limit of workers is reached",
                limit=WORKERS_MAX,
            )

        def on_gone(worker: WorkerConnection) -> None:
            del workers[pages.name]

        duplicate, sock = os.dup(fd), None
        try:
            sock = socket.socket(fileno=duplicate)
            arena_fd = self._service.blocks.arena.writable_fd()
            try:
                workers[pages.name] = WorkerConnection(pages, sock, arena_fd, on_gone)
            finally:
                os.close(arena_fd)
        except OSError as error:
            os.close(duplicate if sock is None else sock.detach())
            raise InvalidArgument(
                "cannot attach an engine worker: its socket cannot be used", reason=error.strerror
            ) from error

    def add_pool(self, pool: Pool) -> None:
        """Make an engine's GPU page pool available for reads. If the engine has requested it, also start saving the
        pool's KV blocks to the arena.
        """
        self.pools.all.append(pool)
        if pool.spec.save:
            self.late_pages.add_pool(pool.number, pool.spec, pool.engine)
            self.save_queues[pool] = SaveQueue(
                pool,
                self.pools,
                self._service,
                self._stager,
                self.late_pages,
                self.dropped_saves,
                self.late.select_for_save,
                self.late.on_saved,
            )

    def remove_pool(self, pool: Pool) -> None:
        """Stop reading from an engine's GPU page pool. The caller must remove the pool's KV blocks from the block
        index.
        """
        self.pools.all.remove(pool)
        self.late.remove(pool)
        self.late_pages.remove_pool(pool.number)
        queue = self.save_queues.pop(pool, None)
        if queue is not None:
            queue.close()

    def on_tail(self, namespace: int, tail: Tail, *, is_windowed: bool) -> None:
        """Handle an engine's report of the pages that a request leaves beyond its prompt's last block boundary."""
        if tail.partial is not None and not is_windowed:
            self.dropped_saves.on_growing_page(Chain.of(namespace, [tail.partial]))
        # Another shard's report may arrive together with its lookup, whose checkpoints are recorded in the same way.
        asyncio.get_running_loop().call_soon(self._tails.on_report, namespace, tail)

    def stop(self) -> None:
        """Stop the background saves from GPU memory, and disconnect all engine workers."""
        for queue in self.save_queues.values():
            queue.close()
        for worker in self.pools.workers.values():
            worker.close()


class PagesSession:
    """Per-connection state for sharing GPU pages with an engine's scheduler or worker process. Methods raise P2PKVError
    to reject a request.

    Args:
        holder: the id of the connection.
        check: callback that takes a namespace, and raises an error if the connection has not opened it.
    """

    def __init__(
        self, tier: HbmTier, holder: int, check: Callable[[int], object], is_connected: Callable[[], bool]
    ) -> None:
        self._tier = tier
        self._check = check
        self._still_there = is_connected
        self._pool: Pool | None = None
        self._holder = holder
        self._leases = RankLeases(tier.reads)
        self.counted = Counted.BLOCKS_AND_SAVINGS
        self.worker = ""
        """The name of the worker that has attached on this connection, if any."""

    @property
    def replica(self) -> Replica | None:
        """The replica of this connection's worker, unless the worker loads alone."""
        return self._tier.replicas.get(self.worker) if self.worker else None

    def is_stored_elsewhere(self, namespace: int) -> bool:
        """Return whether this connection's worker loads a namespace's blocks from another shard of its replica."""
        specs = (pool.spec for pool in self._tier.pools.all)
        return any(namespace in spec.stored_elsewhere and self.worker in spec.workers for spec in specs)

    def attach(self, message: AttachPool | AttachWorker, fd: int, engine: str) -> None:
        """Attach an engine scheduler's GPU page pool, or an engine worker process. The caller keeps ownership of
        ``fd``.
        """
        if isinstance(message, AttachWorker):
            self._tier.add_worker(message.worker, fd)
            self.worker = message.worker.name
            if message.worker.rank:
                self.counted = Counted.NOTHING
            elif message.scheduler_counts_hits:
                self.counted = Counted.BLOCKS
            return
        if self._pool is not None:
            raise InvalidArgument("the engine has already attached a KV page pool on this connection")
        for namespace in message.namespaces:
            self._check(namespace)
        self._pool = Pool(message, fd, self._still_there, self._tier.pools.table, engine)
        self._tier.add_pool(self._pool)
        if len(workers := message.workers) > 1:
            replica = Replica(self._holder, len(workers), Rendezvous(workers), Rendezvous(workers))
            self._tier.replicas |= dict.fromkeys(workers, replica)

    def handle(self, message: PagesRequest) -> msgspec.Struct | Coroutine[Any, Any, msgspec.Struct]:
        """Execute a request about GPU pages, and return its response or a coroutine that produces it."""
        match message:
            case AskFabric():
                return self._tier.fabric
            case PagesChanged():
                return self.handle(UpdatePages.of(*msgspec.structs.astuple(message)))
            case UpdatePages():
                return self._update(message)
            case ExpirePages():
                if self._pool is None or self._pool not in self._tier.save_queues:
                    raise InvalidArgument("the engine has not attached a KV page pool that is saved")
                return self._tier.late.on_report(self._pool, self._tier.save_queues[self._pool], message)
            case FinishSaves():
                return self._finish_saves()
            case LeaseRuns():
                request = self._lease(message)
                return request.response() if request.pending else request.leased
            case DescribePool():
                return self._tier.reads.describe(message)
            case ReleasePages():
                return self._leases.release(message, self.counted)

    def _update(self, update: UpdatePages) -> Ok | Coroutine[None, None, Ok]:
        pool = self._pool
        if pool is None:
            if update.emptied or update.keys:
                raise InvalidArgument("the engine has not attached a KV page pool on this connection")
            return Ok()
        late = self._tier.late
        late.before_update(pool, update)
        filled = self._tier.pools.apply(pool, update)
        queue = self._tier.save_queues.get(pool)
        if queue is None:
            return Ok()
        for namespace, keys in filled.items():
            self._tier.late_pages.unmark(namespace, keys)
            blocks = Chain.of(namespace, keys)
            self._tier.stop_order.on_used(blocks)
            if late.applies_to(pool):
                late.on_filled(pool, blocks)
            else:
                queue.add(namespace, keys)
        if update.flush_ms:
            return self._flush(pool, queue, update.flush_ms / 1000)
        return Ok()

    async def _flush(self, pool: Pool, queue: SaveQueue, timeout_s: float) -> Ok:
        await self._tier.late.expire_all(pool)
        await queue.wait_until_saved(timeout_s)
        return Ok()

    async def _finish_saves(self) -> Ok:
        own_pools = [pool for pool in self._tier.pools.all if pool is self._pool or self.worker in pool.spec.workers]
        for pool in own_pools:
            await self._tier.late.finish_saves(pool)
        return Ok()

    def _lease(self, message: LeaseRuns) -> LeaseRequest:
        self._check(message.namespace)
        request = LeaseRequest(self._leases)
        replica = self.replica
        copies = self._tier.reads.copies(message, 1 if replica is None else replica.ranks)
        create = partial(SharedLeases, self._tier.reads, message, self._tier.lease_ttl_s, copies=copies)
        if replica is None:
            create(1).add(request)
        else:
            replica.page_leases.join(self.worker, message.namespace, message.keys, request, create)
        return request

    def on_prefix_hit(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Handle a hit in the engine's own GPU prefix cache. If the arena has evicted any KV blocks of the prefix,
        queue them to be saved again, unless the engine saves late and they need no copy.
        """
        if not keys or self._pool is None:
            return
        self._tier.late_pages.unmark(namespace, keys)
        queue = self._tier.save_queues.get(self._pool)
        if queue is None:
            return
        self._tier.stop_order.on_used(Chain.of(namespace, keys))
        self._tier.reuse.on_engine_hit(namespace, keys)
        if self._tier.late.applies_to(self._pool):
            self._tier.late.on_prefix_hit(self._pool, namespace, keys)
        else:
            queue.add_hit(namespace, keys)

    async def close(self) -> None:
        """Remove a disconnected engine's GPU pages from the block index, in batches so that the event loop stays
        responsive.
        """
        self._leases.close()
        pool = self._pool
        if pool is None:
            return
        self._pool = None
        pools = self._tier.pools
        loses_blocks = self._tier.late.would_lose_blocks(pool)
        self._tier.replicas = {name: each for name, each in self._tier.replicas.items() if each.holder != self._holder}
        self._tier.remove_pool(pool)
        pages = pools.table.filled_pages(pool.number)
        lost = Lost()
        for at in range(0, len(pages), PAGES_MAX):
            part = pages[at : at + PAGES_MAX]
            if loses_blocks:
                lost += self._tier.late.on_lost(pool, part)
            pools.apply(pool, UpdatePages.of(part))
            await asyncio.sleep(0)
        pools.table.remove_pool(pool.number)
        self._tier.late.on_engine_gone(pool, lost)
