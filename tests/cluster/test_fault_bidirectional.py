"""Tests that two agents fetching from each other under full load neither deadlock nor corrupt data."""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.client.cache import Cache
from tests.cluster.agents import AgentProcess, Cluster, eventually, visible
from tests.cluster.blocks import block_of
from tests.cluster.peer_reads import MIB, put
from tests.cluster.transports import NIXL, NIXL_TCP, TCP, long, options

pytestmark = [pytest.mark.cluster]

COUNT = 32
READERS = 4
ROUNDS = 3
TIMEOUT_S = 30.0


def read_all(cache: Cache, keys: list[bytes], seed: int) -> int:
    """Read all blocks repeatedly in random order, and return the number of hits."""
    rng = random.Random(seed)
    buffers = [bytearray(MIB.block_bytes) for _ in range(8)]
    hits = 0
    for _ in range(ROUNDS):
        mine = rng.sample(keys, len(keys))
        for first in range(0, len(mine), len(buffers)):
            some = mine[first : first + len(buffers)]
            for key, good, content in zip(some, cache.get_into(some, buffers, 20_000), buffers, strict=True):
                assert not good or content == block_of(key, MIB.block_bytes), "WRONG BYTES"
                hits += good
    return hits


def read_from_each_other(pair: list[AgentProcess]) -> list[int]:
    """Store blocks on both agents, read them concurrently from the other agent, and return each reader's hits."""
    keys = [put(agent, MIB, COUNT) for agent in pair]

    def tasks(agent: AgentProcess, wanted: list[bytes]) -> list[tuple[Cache, list[bytes], int]]:
        visible(agent.open(MIB), wanted)
        return [(agent.open(MIB), wanted, seed) for seed in range(READERS)]

    jobs = [job for pulls in (tasks(pair[0], keys[1]), tasks(pair[1], keys[0])) for job in pulls]
    with ThreadPoolExecutor(len(jobs)) as threads:
        running = [threads.submit(read_all, *job) for job in jobs]
        hits = [reading.result(TIMEOUT_S) for reading in running]
    for agent in pair:
        assert agent.metric("p2pkv_rejected_blocks_total") == 0
        eventually(lambda a=agent: a.metric("p2pkv_leases") == 0, why="all leases are released")  # type: ignore[misc]
        eventually(lambda a=agent: a.metric("p2pkv_pulls_in_flight_blocks") == 0, why="no pull is in flight")  # type: ignore[misc]
    return hits


@pytest.mark.parametrize("kind", [TCP, *long(NIXL, NIXL_TCP)])
def test_bidirectional_fetches_complete(cluster: Cluster, kind: str) -> None:
    """The in-flight budget is a quarter of the data, so holding slots while waiting for the peer would deadlock."""
    pair = cluster.start(2, capacity="128MiB", **options(kind, **{"transport.in_flight": "8MiB"}))
    cluster.connected()
    assert read_from_each_other(pair) == [ROUNDS * COUNT] * (2 * READERS)
    for agent in pair:
        agent.wait_for_counter("p2pkv_pulled_blocks_total", COUNT)


@pytest.mark.parametrize("kind", [TCP, *long(NIXL)])
def test_bidirectional_fetches_make_progress_under_eviction(cluster: Cluster, kind: str) -> None:
    """Neither arena fits all blocks, so some are evicted before the peer reads them and become misses."""
    pair = cluster.start(2, capacity="56MiB", **options(kind, **{"transport.in_flight": "8MiB"}))
    cluster.connected()
    assert min(read_from_each_other(pair)) > 0
    eventually(lambda: all(agent.metric("p2pkv_pulled_blocks_total") >= COUNT / 2 for agent in pair))
    assert sum(agent.metric("p2pkv_evictions_total") for agent in pair) > 0
