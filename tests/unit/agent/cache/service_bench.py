"""A cache service and an engine's region, with a fake fetcher that the test controls."""

from __future__ import annotations

import asyncio
import mmap
import os
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, cast
from unittest.mock import Mock

import pytest
import xxhash

from p2pkv import memfd
from p2pkv.agent.cache.loads import RegionLoad
from p2pkv.agent.cache.regions import MappedRegion
from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.state import NodeState
from p2pkv.agent.tiers.holders import KnownHolders
from p2pkv.fetch.cost_model import CostModel, EngineDeadlines
from p2pkv.fetch.destination import Fetched, OnFetched
from p2pkv.fetch.single_flight import Flights
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import index_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.arena import Arena
from p2pkv.store.dram import DramStore
from p2pkv.transport.io_workers import IoWorkers
from p2pkv.types import Layout, Tier
from p2pkv.wire.engine import Done, MapRegion
from tests.unit.agent.cache.parts import local_blocks, prompt_heads

SLOTS = 4
SIZE = 262_144
LAYOUT = Layout(model="m", revision="r", kv_dtype="float16", block_tokens=16, block_bytes=SIZE)
KEYS = [bytes([i]) * 16 for i in range(SLOTS)]
ENGINE = 7
PEER = 3
"""The index slot of a peer that holds all the blocks."""


class FakeFetcher:
    """A fake fetcher with one fetch, which the test completes."""

    def __init__(self) -> None:
        self.flights = Flights()
        self.keys: list[bytes] = []
        self.places: list[int] = []
        self.on_fetched: OnFetched = lambda each: None
        self.asked = asyncio.Event()
        self.cancelled = asyncio.Event()
        self.end = asyncio.Event()

    def fetch(
        self,
        chain: Chain,
        deadline_s: float,
        on_fetched: OnFetched,
        *,
        positions: Sequence[int],
        places: Sequence[int],
        until: Callable[[int], float] | None,
        window: int | None,
        on_pulled: object,
    ) -> asyncio.Task[object]:
        self.window = window
        self.keys, self.places = [chain.hashes[i] for i in positions], [places[i] for i in positions if places]
        self.on_fetched = on_fetched
        self.asked.set()
        return asyncio.create_task(self.end.wait())

    def cancel(self, task: asyncio.Task[object]) -> None:
        self.cancelled.set()


class Bench:
    """A cache service and an engine's region."""

    def __init__(self) -> None:
        self.arena = Arena.create(32 << 20)
        self.store = DramStore(self.arena.capacity_bytes)
        self.io = IoWorkers(self.store.core, self.arena.base_address, copy_threads=1, io_threads=1)
        index = PrefixIndex()
        blocks = local_blocks(self.store, self.arena, index)
        self.fetcher = FakeFetcher()
        self.service = CacheService(
            node=1,
            state=NodeState(),
            blocks=blocks,
            heads=prompt_heads(self.store),
            index=index,
            holders=KnownHolders(index, self.store, lambda slot: None),
            fetcher=cast(Any, self.fetcher),
            cost_model=Mock(CostModel),
            io=self.io,
            lease_ttl_s=10.0,
        )
        self.namespace = blocks.layouts.open(LAYOUT)
        index.apply(PEER, index_keys(self.namespace, KEYS), Tier.DRAM)
        self.fd = memfd.create("test-engine")
        os.ftruncate(self.fd, SLOTS * SIZE)
        self.engine = mmap.mmap(self.fd, SLOTS * SIZE)
        self.region = MappedRegion([self.fd], MapRegion(1, 0, SIZE, SLOTS))

    def put(self, key: bytes) -> bytes:
        """Commit a block to the arena, and return its bytes."""
        content = os.urandom(SIZE)
        slots, _ = self.store.reserve_range(self.namespace, [key], 0.0)
        self.arena.view(int.from_bytes(slots.offsets(), "little"), SIZE)[:] = content
        self.store.commit_range(slots, xxhash.xxh3_128_digest(content), 0.0)
        return content

    def load(self, keys: Sequence[bytes] = KEYS, deadline_s: float = 10.0) -> asyncio.Future[Done]:
        done = asyncio.get_running_loop().create_future()
        self.last = RegionLoad(self.service, self.namespace, keys, self.region, range(len(keys)), deadline_s, ENGINE)
        self.last.start(EngineDeadlines(), None, lambda load, answer: done.set_result(answer))
        return done

    def bring(self, *fetched: Fetched) -> None:
        for each in fetched:
            self.fetcher.on_fetched(each)

    def slot(self, slot: int) -> bytes:
        return self.engine[slot * SIZE : (slot + 1) * SIZE]


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    made = Bench()
    made.io.start()
    yield made
    await made.region.close()
    made.io.stop()
    made.engine.close()
    os.close(made.fd)
    made.arena.close()
