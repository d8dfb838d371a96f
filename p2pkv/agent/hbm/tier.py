"""Tier HBM of one node, put together; and what one engine's connection asks of it."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final

import msgspec

from p2pkv.agent.hbm.leases import PageLeases
from p2pkv.agent.hbm.pools import Pool, Pools
from p2pkv.agent.hbm.reads import PageReads
from p2pkv.agent.hbm.save_queue import DroppedSaves, SaveQueue
from p2pkv.agent.hbm.saves import PagesTransport
from p2pkv.agent.hbm.workers import Worker
from p2pkv.agent.service import CacheService
from p2pkv.agent.staging import Stager
from p2pkv.agent.transports import Transports
from p2pkv.errors import Busy, InvalidArgument
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.wire.engine import Ok
from p2pkv.wire.pages import (
    PAGES_MAX,
    AskFabric,
    AttachPool,
    AttachWorker,
    DescribePool,
    Fabric,
    LeasePages,
    PagesChanged,
    ReleasePages,
    WorkerPages,
)

WORKERS_MAX: Final = 1_024

PagesRequest = AskFabric | PagesChanged | LeasePages | DescribePool | ReleasePages


class HbmTier:
    """The parts are attributes, for metrics."""

    def __init__(self, service: CacheService, network: PeerNetwork, transports: Transports, stager: Stager) -> None:
        self._service = service
        self._transports = transports
        self._stager = stager
        self.save_queues: dict[Pool, SaveQueue] = {}
        self.dropped_saves = DroppedSaves()
        self.pools = Pools(service.blocks.pages, service.blocks.on_pages_changed)
        self.transport = transports.hbm = PagesTransport(self.pools, service.blocks, service.io)
        self.leases = PageLeases(self.pools, network, service.lease_ttl_s, transports.server.may_send)
        self.reads = PageReads(service, network, lambda node: transports.pick(node) is transports.nixl)

    @property
    def blocks(self) -> int:
        """Pages that hold a block."""
        return sum(pool.blocks for pool in self.pools.all)

    @property
    def live_bytes(self) -> int:
        """Of these pages."""
        return sum(pool.blocks * pool.told.page_bytes for pool in self.pools.all)

    @property
    def capacity_bytes(self) -> int:
        """Of all pages."""
        return sum(pool.told.pages * pool.told.page_bytes for pool in self.pools.all)

    @property
    def fabric(self) -> Fabric:
        """Workers run NIXL where the agent does, and as it does."""
        return Fabric(self._transports.nixl is not None, self._transports.ucx)

    def add_worker(self, pages: WorkerPages, fd: int) -> None:
        """``fd``: of its socket; stays the caller's."""
        workers = self.pools.workers
        if pages.name in workers or len(workers) >= WORKERS_MAX:
            raise Busy("this worker is attached already, or too many are", limit=WORKERS_MAX)

        def on_gone(worker: Worker) -> None:
            del workers[pages.name]

        ours, sock = os.dup(fd), None
        try:
            sock = socket.socket(fileno=ours)
            workers[pages.name] = Worker(pages, sock, self._service.blocks.arena.fd, on_gone)
        except OSError as error:
            os.close(ours if sock is None else sock.detach())
            raise InvalidArgument("the worker's socket cannot be used", reason=error.strerror) from error

    def add_pool(self, pool: Pool) -> None:
        """Start sharing a pool, and saving its blocks if its engine asks for that."""
        self.pools.all.append(pool)
        if pool.told.save:
            self.save_queues[pool] = SaveQueue(pool, self.pools, self._service, self._stager, self.dropped_saves)

    def remove_pool(self, pool: Pool) -> None:
        """Stop reading from a pool. The caller withdraws its blocks."""
        self.pools.all.remove(pool)
        if (queue := self.save_queues.pop(pool, None)) is not None:
            queue.close()

    def stop(self) -> None:
        """Stop saving, and disconnect the workers."""
        for queue in self.save_queues.values():
            queue.close()
        for worker in self.pools.workers.values():
            worker.close()


class PagesSession:
    """One connection: a scheduler's, or a worker's. Its methods raise P2PKVError for a request that is refused.

    Args:
        check: raises for a namespace that the connection has not opened.
    """

    def __init__(self, tier: HbmTier, check: Callable[[int], object], still_there: Callable[[], bool]) -> None:
        self._tier = tier
        self._check = check
        self._still_there = still_there
        self._pool: Pool | None = None
        self.counted = True
        """Every rank of an engine reads the same blocks; those of the first are counted."""

    def attach(self, message: AttachPool | AttachWorker, fd: int) -> None:
        """The descriptor stays the caller's."""
        if isinstance(message, AttachWorker):
            self._tier.add_worker(message.worker, fd)
            self.counted = message.worker.rank == 0
            return
        if self._pool is not None:
            raise InvalidArgument("this connection has a pool already")
        for namespace in message.namespaces:
            self._check(namespace)
        self._pool = Pool(message, fd, self._still_there, self._tier.pools.table)
        self._tier.add_pool(self._pool)

    def answer(self, message: PagesRequest) -> msgspec.Struct | Coroutine[Any, Any, msgspec.Struct]:
        """The answer to a request."""
        match message:
            case AskFabric():
                return self._tier.fabric
            case PagesChanged():
                if self._pool is None:
                    raise InvalidArgument("this connection has no pool")
                filled = self._tier.pools.apply(self._pool, message)
                if (queue := self._tier.save_queues.get(self._pool)) is not None:
                    for namespace, keys in filled.items():
                        queue.add(namespace, keys)
                return Ok()
            case LeasePages():
                self._check(message.namespace)
                return self._tier.reads.lease(message)
            case DescribePool():
                return self._tier.reads.describe(message)
            case ReleasePages():
                return self._tier.reads.release(message, counted=self.counted)

    def used(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Save again what the engine found in its own pages, if the arena has evicted any of it."""
        if keys and self._pool is not None and (queue := self._tier.save_queues.get(self._pool)) is not None:
            queue.add_hit(namespace, keys)

    async def close(self) -> None:
        """Withdraw the blocks of a disconnected engine, in slices so that others are served in between."""
        if (pool := self._pool) is None:
            return
        self._pool, pools = None, self._tier.pools
        self._tier.remove_pool(pool)
        pages = pools.table.filled_pages(pool.number)
        for at in range(0, len(pages), PAGES_MAX):
            pools.apply(pool, PagesChanged(pages[at : at + PAGES_MAX], []))
            await asyncio.sleep(0)
        pools.table.remove_pool(pool.number)
