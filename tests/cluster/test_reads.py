"""Tests for fault-free reads between agents: full and partial chains, concurrent readers, and both directions."""

from __future__ import annotations

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.client.cache import Cache
from p2pkv.types import Status
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout, visible
from tests.cluster.blocks import block_of, blocks_of, new_keys

pytestmark = [pytest.mark.cluster]

BLOCK = 65_536
LAYOUT = make_layout(BLOCK)


def shared(pair: list[AgentProcess], count: int, block_bytes: int = BLOCK) -> tuple[Cache, list[bytes]]:
    """Store blocks on the first agent, and return the second agent's cache and the keys once they are visible."""
    layout = make_layout(block_bytes)
    keys = new_keys(count)
    owner, reader = (agent.open(layout) for agent in pair)
    assert all(owner.put(keys, blocks_of(keys, block_bytes), deadline_ms=30_000))
    visible(reader, keys)
    return reader, keys


@pytest.mark.parametrize(("block_bytes", "count"), [(1, 5), (4_096, 500), (65_536, 100), ((5 << 20) + 13, 4)])
def test_blocks_are_readable_from_peer(pair: list[AgentProcess], block_bytes: int, count: int) -> None:
    reader, keys = shared(pair, count, block_bytes)
    out = [bytearray(block_bytes) for _ in keys]
    assert reader.get_into(keys, out, deadline_ms=10_000) == [True] * count
    assert out == blocks_of(keys, block_bytes)
    assert reader.match(keys).local == count, "the reader is a holder now"


def test_chain_mixes_local_remote_and_missing_blocks(pair: list[AgentProcess]) -> None:
    reader, there = shared(pair, 3)
    here, nowhere = new_keys(3), new_keys(3)
    assert all(reader.put(here, blocks_of(here, BLOCK), deadline_ms=30_000))
    keys = [key for row in zip(here, there, nowhere, strict=True) for key in row]
    assert reader.match(keys).present == ["local", "peer", None] * 3
    out = [bytearray(BLOCK) for _ in keys]
    assert reader.get_statuses(keys, out) == [Status.OK, Status.OK, Status.MISS] * 3
    for i, key in enumerate(keys):
        if i % 3 != 2:
            assert out[i] == block_of(key, BLOCK)


def test_concurrently_requested_block_is_fetched_once(pair: list[AgentProcess]) -> None:
    reader, keys = shared(pair, 8, 1 << 18)
    before = pair[1].metric("p2pkv_pulled_blocks_total")
    answers: list[list[bool]] = []

    def read() -> None:
        out = [bytearray(1 << 18) for _ in keys]
        answers.append(reader.get_into(keys, out, deadline_ms=10_000))
        assert out == blocks_of(keys, 1 << 18)

    threads = [threading.Thread(target=read) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert answers == [[True] * 8] * 6
    pair[1].wait_for_counter("p2pkv_pulled_blocks_total", before + 8)


def test_duplicate_key_in_get_is_returned_twice(pair: list[AgentProcess]) -> None:
    reader, [key] = shared(pair, 1)
    out = [bytearray(BLOCK), bytearray(BLOCK)]
    assert reader.get_into([key, key], out) == [True, True]
    assert out == [block_of(key, BLOCK)] * 2


def test_duplicate_key_in_put_succeeds(pair: list[AgentProcess]) -> None:
    """``put`` returns True for every block that is stored afterwards."""
    cache = pair[0].open(LAYOUT)
    [key] = new_keys(1)
    assert cache.put([key, key], [block_of(key, BLOCK)] * 2) == [True, True]


def test_two_threads_that_put_the_same_block_write_it_once(pair: list[AgentProcess]) -> None:
    """A put may return False for a block that the other thread is still writing."""
    layout = make_layout(4 << 20)
    caches = [pair[0].open(layout) for _ in range(2)]
    keys = new_keys(4)
    answers: list[list[bool]] = []
    threads = [
        threading.Thread(
            target=lambda c=cache: answers.append(c.put(keys, blocks_of(keys, 4 << 20), deadline_ms=10_000))
        )  # type: ignore[misc]
        for cache in caches
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert [any(both) for both in zip(*answers, strict=True)] == [True] * 4
    out = [bytearray(4 << 20) for _ in keys]
    assert caches[0].get_into(keys, out) == [True] * 4
    assert out == blocks_of(keys, 4 << 20)


def test_local_blocks_beyond_lease_quota_are_not_misses(pair: list[AgentProcess]) -> None:
    """Get local blocks that fill more than half of the arena in one call."""
    layout = make_layout(1 << 20)
    cache = pair[0].open(layout)
    keys = new_keys(40)
    for first in range(0, 40, 10):
        assert all(
            cache.put(keys[first : first + 10], blocks_of(keys[first : first + 10], 1 << 20), deadline_ms=30_000)
        )
    assert cache.match(keys).local == 40
    out = [bytearray(1 << 20) for _ in keys]
    statuses = cache.get_statuses(keys, out, 5_000)
    assert set(statuses) <= {Status.OK, Status.BUSY}, "a local block must not be a miss"
    for key, status, content in zip(keys, statuses, out, strict=True):
        assert status is not Status.OK or content == block_of(key, 1 << 20)


def test_short_deadline_does_not_affect_other_gets(pair: list[AgentProcess]) -> None:
    """One caller's 1 ms deadline must not count as a failure of the peer."""
    reader, keys = shared(pair, 30)
    for first in range(0, 20, 2):
        reader.get_into(keys[first : first + 2], [bytearray(BLOCK) for _ in range(2)], deadline_ms=1)
    rest = keys[20:]
    out = [bytearray(BLOCK) for _ in rest]
    assert reader.get_into(rest, out, deadline_ms=5_000) == [True] * 10
    assert out == blocks_of(rest, BLOCK)


def test_timed_out_get_leaks_no_lease(pair: list[AgentProcess]) -> None:
    """The late response carries a lease, which the client must release when it reads the response."""
    reader, keys = shared(pair, 200)
    for key in keys:
        reader.get_into([key], [bytearray(BLOCK)], deadline_ms=1)

    def nothing_held() -> bool:
        reader.match(keys[:1])
        return pair[1].metric("p2pkv_leases") == 0

    eventually(nothing_held, 8.0, why="leases are released before they expire")


def test_both_agents_read_each_other_at_the_same_time(cluster: Cluster) -> None:
    """Earlier tests have filled the shared pair's arenas, in which one read may evict the other's blocks."""
    cluster.start(2)
    cluster.connected()
    pair = cluster.agents
    a, b = (agent.open(LAYOUT) for agent in pair)
    of_a, of_b = new_keys(100), new_keys(100)
    assert all(a.put(of_a, blocks_of(of_a, BLOCK))) and all(b.put(of_b, blocks_of(of_b, BLOCK)))
    visible(a, of_b)
    visible(b, of_a)
    out_a, out_b = ([bytearray(BLOCK) for _ in range(100)] for _ in pair)
    with ThreadPoolExecutor(2) as threads:
        read_by_a = threads.submit(a.get_statuses, of_b, out_a, 10_000)
        read_by_b = threads.submit(b.get_statuses, of_a, out_b, 10_000)
    assert Counter(read_by_a.result() + read_by_b.result()) == {Status.OK: 200}
    assert out_a == blocks_of(of_b, BLOCK)
    assert out_b == blocks_of(of_a, BLOCK)
    eventually(lambda: not any(agent.metric("p2pkv_leases") for agent in pair), why="no lease is left")


def test_leases_are_released(pair: list[AgentProcess]) -> None:
    for agent in pair:
        eventually(lambda a=agent: a.metric("p2pkv_leases") == 0, why="no lease is left")  # type: ignore[misc]
