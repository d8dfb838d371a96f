"""Tests in which 64 engines request the same prefix concurrently."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.client import AgentClient
from p2pkv.client.cache import Cache
from p2pkv.types import Status
from tests.cluster.agents import AgentProcess, Cluster, eventually, visible, wait_for_holders
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.peer_reads import SMALL, put
from tests.cluster.transports import NIXL, TCP, long, options

pytestmark = [pytest.mark.cluster]

CLIENTS = 64
BLOCKS = 24
DEADLINE_S = 20.0
SERVED_BYTES = 'p2pkv_served_bytes_total{transport="tcp"}'
PULLS = [f'p2pkv_pulls_total{{result="{result}"}}' for result in ("complete", "incomplete")]


@pytest.fixture
def clients() -> Iterator[list[AgentClient]]:
    made: list[AgentClient] = []
    yield made
    for client in made:
        client.close()


def open_caches(agent: AgentProcess, clients: list[AgentClient]) -> list[Cache]:
    clients += [AgentClient(agent.socket) for _ in range(CLIENTS)]
    return [client.open(SMALL, deadline_ms=10_000) for client in clients]


def get_concurrently(caches: list[Cache], keys: list[bytes]) -> list[tuple[list[Status], list[bytearray]]]:
    """Get all keys from every cache concurrently, starting at a barrier."""
    together = threading.Barrier(len(caches))

    def get(cache: Cache) -> tuple[list[Status], list[bytearray]]:
        out = [bytearray(SMALL.block_bytes) for _ in keys]
        together.wait(30.0)
        return cache.get_statuses(keys, out, int(DEADLINE_S * 1000)), out

    with ThreadPoolExecutor(len(caches)) as threads:
        running = [threads.submit(get, cache) for cache in caches]
        return [future.result(DEADLINE_S / 2) for future in running]


@pytest.mark.parametrize("kind", [TCP, *long(NIXL)])
def test_concurrent_gets_of_one_prefix_fetch_it_once(cluster: Cluster, clients: list[AgentClient], kind: str) -> None:
    """Without single-flight deduplication, the holders would send up to 64 times as much data."""
    reader, *holders = cluster.start(3, **options(kind))
    cluster.connected()
    keys = new_keys(BLOCKS)
    for holder in holders:
        assert all(holder.open(SMALL).put(keys, blocks_of(keys, SMALL.block_bytes), deadline_ms=30_000))
    caches = open_caches(reader, clients)
    wait_for_holders(caches[0], keys, 2)
    right = blocks_of(keys, SMALL.block_bytes)
    for statuses, out in get_concurrently(caches, keys):
        assert statuses == [Status.OK] * BLOCKS
        assert out == right

    def over_tcp() -> float:
        return sum(holder.metric(SERVED_BYTES) for holder in holders)

    if kind == "tcp":  # what the holders sent; the reader counts only what it kept
        eventually(lambda: over_tcp() >= BLOCKS * SMALL.block_bytes, why="the served bytes are counted")
        assert over_tcp() < 2 * BLOCKS * SMALL.block_bytes, "only late blocks are requested twice"
    else:  # holders cannot see NIXL reads, so count the reader's pulls instead
        assert over_tcp() == 0
        eventually(lambda: sum(reader.metric(name) for name in PULLS) > 0, why="pulls are counted")
        assert sum(reader.metric(name) for name in PULLS) <= BLOCKS < CLIENTS


def test_concurrent_gets_from_stopped_holder_share_one_timeout(cluster: Cluster, clients: list[AgentClient]) -> None:
    """Gets that joined a failed pull must not each retry it: 64 sequential timeouts would take half a minute."""
    reader, holder = cluster.start(2, **options(TCP))
    cluster.connected()
    keys = put(holder, SMALL, BLOCKS)
    caches = open_caches(reader, clients)
    visible(caches[0], keys)
    holder.stop_tree()
    for statuses, _ in get_concurrently(caches, keys):
        assert Status.OK not in statuses
    holder.continue_tree()
