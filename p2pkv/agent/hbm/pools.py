"""Which block is in which page of which engine.

A scheduler's messages arrive late, but its pages' generations are shared memory. A read of a page therefore counts only
if :meth:`Found.intact` confirms it *after* the read. The agent never pins a page, and never asks an engine.
"""

from __future__ import annotations

import fcntl
import mmap
from collections.abc import Callable, Sequence
from typing import NamedTuple

from p2pkv._native import PageTable
from p2pkv.agent.hbm.workers import Worker
from p2pkv.errors import InvalidArgument
from p2pkv.wire.pages import GENERATION_BYTES, AttachPool, PagesChanged

OnChange = Callable[[int, bytes, bytes, Sequence[bytes]], None]
"""Receives a namespace, the packed index keys that are new in this node's pages, those that have left them, and the
block hashes of the latter."""


class Pool:
    """One engine's pages, registered in ``table``. ``fd`` is the file of its generations, and stays the caller's.

    Raises:
        InvalidArgument: that file is too short or could shrink, or two groups have the same namespace.
    """

    def __init__(self, told: AttachPool, fd: int, still_there: Callable[[], bool], table: PageTable) -> None:
        self.groups = {namespace: group for group, namespace in enumerate(told.namespaces)}
        if len(self.groups) < len(told.namespaces):
            raise InvalidArgument("two KV-cache groups of the pool have the same namespace")
        try:
            if not fcntl.fcntl(fd, fcntl.F_GET_SEALS) & fcntl.F_SEAL_SHRINK:
                raise ValueError("it is not sealed against shrinking")
            memory = mmap.mmap(fd, told.pages * GENERATION_BYTES, prot=mmap.PROT_READ)
        except (OSError, ValueError) as error:
            raise InvalidArgument("the pool's generations cannot be mapped", reason=error) from error
        self.told = told
        self.still_there = still_there
        self.generations = memoryview(memory).cast("Q")
        self._table = table
        self.number = table.add_pool(told.namespaces, self.generations)

    @property
    def blocks(self) -> int:
        """The number of pages that hold a block."""
        return self._table.filled_count(self.number)

    def holding(self, namespace: int, keys: Sequence[bytes]) -> list[bytes]:
        """Return those of the blocks that are in this pool's pages now, in order."""
        return [keys[at] for _, positions, _, _ in self._table.find([self.number], namespace, keys) for at in positions]


class Found(NamedTuple):
    """The blocks of one query in one pool: their positions in the query, their pages, and the pages' generations."""

    pool: Pool
    workers: list[Worker]
    positions: list[int]
    pages: list[int]
    generations: list[int]

    def intact(self) -> bytes:
        """Return a byte for each page: 1 if it has held its block ever since the engine announced it."""
        if not (self.pool.still_there() and all(worker.still_there() for worker in self.workers)):
            return bytes(len(self.pages))
        now = self.pool.generations
        return bytes([now[page] == generation for page, generation in zip(self.pages, self.generations, strict=True)])

    def part(self, start: int, stop: int) -> Found:
        """Return a slice of these blocks."""
        cut = slice(start, stop)
        return Found(self.pool, self.workers, self.positions[cut], self.pages[cut], self.generations[cut])


class Pools:
    """All engines of this node that share their pages. ``all``: the pools that may be read."""

    def __init__(self, table: PageTable, on_change: OnChange) -> None:
        self.table = table
        self.all: list[Pool] = []
        self.workers: dict[str, Worker] = {}
        self._on_change = on_change

    def apply(self, pool: Pool, news: PagesChanged) -> dict[int, list[bytes]]:
        """Record a scheduler's changes. Return the hashes of the filled pages, by namespace.

        Raises:
            InvalidArgument: the message names a page or group that the pool does not have. Nothing is changed.
        """
        try:
            changes = self.table.apply(pool.number, news.emptied, news.filled)
        except ValueError as error:
            raise InvalidArgument(str(error)) from error
        namespaces = pool.told.namespaces
        for group, _, came, gone, gone_hashes in changes:
            self._on_change(namespaces[group], came, gone, gone_hashes)
        return {namespaces[group]: filled for group, filled, *_ in changes if filled}

    def workers_of(self, pool: Pool) -> list[Worker]:
        """Return the pool's workers by rank, or none unless all of them are attached."""
        workers = [self.workers[name] for name in pool.told.workers if name in self.workers]
        return workers if len(workers) == len(pool.told.workers) else []

    def takes_orders(self, pool: Pool) -> bool:
        """Return whether all of the pool's workers are attached and can take another order."""
        workers = self.workers_of(pool)
        return bool(workers) and not any(worker.busy for worker in workers)

    def find(self, namespace: int, keys: Sequence[bytes]) -> list[Found]:
        """Return where these blocks are now, each once.

        A pool counts only while all its workers are attached. Pools with a stalled worker are the last choice.
        """
        attached = self.workers.keys()
        pools = [pool for pool in self.all if namespace in pool.groups and attached >= set(pool.told.workers)]
        if busy := {name for name, worker in self.workers.items() if worker.busy}:
            pools.sort(key=lambda pool: not busy.isdisjoint(pool.told.workers))
        by_number = {pool.number: pool for pool in pools}
        return [
            Found(by_number[number], self.workers_of(by_number[number]), positions, pages, generations)
            for number, positions, pages, generations in self.table.find(list(by_number), namespace, keys)
        ]
