"""Gets, holds and loads of adopted blocks, which must be verified first."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from typing import Any, cast
from unittest.mock import Mock

import pytest

from p2pkv import memfd
from p2pkv.agent.cache.gets import BlockGet
from p2pkv.agent.cache.loads import RegionLoad
from p2pkv.agent.cache.reader import SettledBlocks
from p2pkv.agent.cache.regions import MappedRegion
from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.state import NodeState
from p2pkv.agent.tiers.holders import KnownHolders
from p2pkv.fetch.cost_model import CostModel, EngineDeadlines
from p2pkv.index.chain import Chain
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store import verifier
from p2pkv.transport.io_workers import IoWorkers
from p2pkv.types import Status
from p2pkv.wire.engine import Done, MapRegion
from tests.unit.agent.cache.parts import local_blocks, prompt_heads
from tests.unit.store.kept_memory import PAGE, SMALL, Kept, content, key

KEYS = [key(number) for number in (1, 2, 3)]


class Restarted:
    """A cache service without peers that has adopted three blocks. The second is corrupt."""

    def __init__(self) -> None:
        self.kept = kept = Kept()
        kept.put(1)
        kept.view(kept.put(2))[0] ^= 1
        kept.put(3)
        kept.restart()
        index, self.dropped = PrefixIndex(), asyncio.Event()
        self.verifier = verifier.Verifier(kept.store, kept.arena, on_dropped=self.dropped.set, threads=1)
        self.service = CacheService(
            node=1,
            state=NodeState(),
            blocks=local_blocks(kept.store, kept.arena, index),
            heads=prompt_heads(kept.store),
            index=index,
            holders=KnownHolders(index, kept.store, lambda slot: None),
            fetcher=cast(Any, None),
            cost_model=Mock(CostModel),
            io=IoWorkers(kept.store.core, kept.arena.base_address, copy_threads=1, io_threads=1),
            lease_ttl_s=30.0,
            verifier=self.verifier,
        )
        self.fd = memfd.create("test-engine")
        os.ftruncate(self.fd, 3 * PAGE)
        self.region = MappedRegion([self.fd], MapRegion(1, 0, PAGE, 3))

    async def get(self, deadline_s: float = 60.0, *, hold: bool = False, cancel: bool = False) -> list[int]:
        """Return the positions of the blocks that a GET leases."""
        settled: list[SettledBlocks] = []
        done = asyncio.get_running_loop().create_future()
        get = BlockGet(
            self.service,
            Chain.of(SMALL.namespace, KEYS),
            deadline_s,
            1,
            lease_ttl_s=30.0,
            wait_for_room=not hold,
            on_settled=settled.append,
            on_done=done.set_result,
        )
        get.start()
        if cancel:
            get.cancel()
        await done
        return [i for each in settled if each.status is Status.OK for i in each.positions]


@pytest.fixture
async def agent(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Restarted]:
    monkeypatch.setattr(verifier, "BATCH_BYTES", PAGE)
    made = Restarted()
    made.service.io.start()
    yield made
    await made.verifier.stop()
    await made.region.close()
    made.service.io.stop()
    os.close(made.fd)
    made.kept.close()


@pytest.mark.parametrize("hold", [False, True])
async def test_get_misses_only_the_corrupt_block(agent: Restarted, hold: bool) -> None:
    assert await agent.get(hold=hold) == [0, 2]
    assert agent.dropped.is_set() and (agent.verifier.pending, agent.verifier.corrupt) == (0, 1)


async def test_get_omits_blocks_that_are_unverified_at_its_deadline(agent: Restarted) -> None:
    assert await agent.get(0.0) == [0]
    assert agent.verifier.pending == 2


async def test_get_cancelled_during_verification_takes_no_lease(agent: Restarted) -> None:
    assert await agent.get(cancel=True) == []
    assert agent.kept.store.stats().leases == 0


async def test_load_misses_only_the_corrupt_block(agent: Restarted) -> None:
    done = asyncio.get_running_loop().create_future()
    load = RegionLoad(agent.service, SMALL.namespace, KEYS, agent.region, range(3), 60.0, 1)
    load.start(EngineDeadlines(), None, lambda _, answer: done.set_result(answer))
    answer = await done
    assert isinstance(answer, Done) and answer.statuses == bytes([Status.OK, Status.MISS, Status.OK])
    assert os.pread(agent.fd, 3 * PAGE, 0) == content(KEYS[0]) + bytes(PAGE) + content(KEYS[2])


async def test_background_pass_drops_the_corrupt_block(agent: Restarted) -> None:
    agent.verifier.start()
    await agent.dropped.wait()
    assert agent.kept.order() == [1, 3]
