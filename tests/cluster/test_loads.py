"""Tests for loading local and remote blocks into an engine's memory region."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from p2pkv.client.jobs import JobResult
from p2pkv.errors import AgentUnavailable
from p2pkv.types import Layout
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout, visible
from tests.cluster.blocks import block_of, blocks_of, new_keys
from tests.cluster.loading_engine import SLOTS, Engine

pytestmark = [pytest.mark.cluster]

SMALL = make_layout(65_536)
MIB = make_layout(1 << 20)


Attach = Callable[[AgentProcess, Layout], Engine]


@pytest.fixture
def attach() -> Iterator[Attach]:
    engines: list[Engine] = []

    def attach_one(agent: AgentProcess, layout: Layout) -> Engine:
        engines.append(Engine(agent, layout))
        return engines[-1]

    yield attach_one
    for engine in engines:
        engine.close()


def put(agent: AgentProcess, layout: Layout, count: int) -> list[bytes]:
    keys = new_keys(count)
    assert all(agent.open(layout).put(keys, blocks_of(keys, layout.block_bytes), deadline_ms=10_000))
    return keys


def test_load_fills_slots_in_requested_order(cluster: Cluster, attach: Attach) -> None:
    [agent] = cluster.start(1, http_on=False)
    keys = put(agent, SMALL, 3)
    engine = attach(agent, SMALL)
    assert engine.load(keys, [9, 2, 5]).ok == [True] * 3
    assert [engine.slot(i) for i in (9, 2, 5)] == blocks_of(keys, SMALL.block_bytes)
    assert engine.slot(0) == bytes(SMALL.block_bytes), "nothing else was touched"


def test_load_fetches_missing_blocks_from_peers(pair: list[AgentProcess], attach: Attach) -> None:
    here, there = put(pair[1], MIB, 2), put(pair[0], MIB, 2)
    engine = attach(pair[1], MIB)
    visible(engine.cache, there)
    keys = [here[0], there[0], new_keys(1)[0], here[1], there[1]]
    result = engine.load(keys)
    assert result.ok == [True, True, False, True, True]
    assert result.sources == ["local", "peer", None, "local", "peer"]
    for slot in (0, 1, 3, 4):
        assert engine.slot(slot) == block_of(keys[slot], MIB.block_bytes)


def test_concurrent_loads_complete_correctly(cluster: Cluster, attach: Attach) -> None:
    [agent] = cluster.start(1, http_on=False)
    keys = put(agent, MIB, SLOTS)
    engine = attach(agent, MIB)
    jobs = [engine.cache.load(keys, engine.region, list(range(SLOTS))) for _ in range(20)]
    results: list[JobResult] = []
    eventually(lambda: len(results.extend(engine.client.poll(1_000)) or results) == 20, why="all loads end")  # type: ignore[func-returns-value]
    assert {result.job_id for result in results} == set(jobs) and all(all(result.ok) for result in results)
    assert [engine.slot(i) for i in range(SLOTS)] == blocks_of(keys, MIB.block_bytes)


def test_region_can_be_unmapped_with_loads_in_flight(cluster: Cluster, attach: Attach) -> None:
    [agent] = cluster.start(1, http_on=False)
    keys = put(agent, MIB, SLOTS)
    engine = attach(agent, MIB)
    jobs = {engine.cache.load(keys, engine.region, list(range(SLOTS))) for _ in range(5)}
    engine.region.unmap()
    engine.map[:] = bytes(len(engine.map))
    ended: set[int] = set()

    def all_ended() -> bool:
        ended.update(result.job_id for result in engine.client.poll(100))
        return ended == jobs

    eventually(all_ended, why="all loads end")
    assert not any(engine.map[::4096]), "the region was written after unmapping"


def test_loads_resume_after_agent_restart(cluster: Cluster, attach: Attach) -> None:
    [agent] = cluster.start(1, http_on=False)
    keys = put(agent, SMALL, 2)
    engine = attach(agent, SMALL)
    assert engine.load(keys).ok == [True, True]
    agent.kill()
    eventually(lambda: not engine.client.connected or lost(engine, keys), why="the client notices the agent's exit")
    agent.launch()
    agent.ready()
    eventually(lambda: stored(engine, keys), why="the client reconnects")
    assert engine.load(keys).ok == [True, True]
    assert [engine.slot(i) for i in range(2)] == blocks_of(keys, SMALL.block_bytes)


def lost(engine: Engine, keys: list[bytes]) -> bool:
    engine.client.poll(1)
    return not any(engine.cache.get_into(keys, [bytearray(SMALL.block_bytes) for _ in keys], deadline_ms=200))


def stored(engine: Engine, keys: list[bytes]) -> bool:
    try:
        return all(engine.cache.put(keys, blocks_of(keys, SMALL.block_bytes)))
    except AgentUnavailable:
        return False
