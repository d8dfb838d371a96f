"""Tests for peers that die, hang, corrupt data or leave during a read: readers get timely misses, never bad data."""

from __future__ import annotations

import pytest

from p2pkv.types import Status
from tests.cluster.agents import (
    FOREVER_MS,
    Cluster,
    alive_peers,
    eventually,
    visible,
    wait_for_holders,
)
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.peer_reads import COUNT, MIB, SMALL, Read, owner_and_reader, put
from tests.cluster.proxy import Proxy
from tests.cluster.transports import NIXL, NIXL_TCP, TCP, options

pytestmark = [pytest.mark.cluster]


@pytest.mark.parametrize("kind", [TCP, NIXL])
def test_dead_peers_blocks_miss_immediately_and_leave_the_index(cluster: Cluster, kind: str) -> None:
    owner, reader = owner_and_reader(cluster, kind, **{"transport.stall_ms": FOREVER_MS})
    keys = put(owner, SMALL, 8)
    cache = reader.open(SMALL)
    visible(cache, keys)
    assert Read(cache, keys[:4], 20_000).end() == 4
    owner.kill()
    first = Read(cache, keys[4:], FOREVER_MS)
    assert first.end() == 0
    eventually(lambda: cache.match(keys).anywhere == 4, why="the dead peer's index entries are excluded")
    second = Read(cache, keys, FOREVER_MS)
    assert second.end() == 4, "previously fetched blocks remain local"


@pytest.mark.parametrize(
    ("kind", "fault"),
    [
        (TCP, "kill"),
        (TCP, "stop_tree"),
        pytest.param(*NIXL.values, "kill", marks=NIXL.marks),
        pytest.param(*NIXL_TCP.values, "stop_tree", marks=NIXL_TCP.marks),
    ],
)
def test_peer_failure_during_read_fails_only_remaining_blocks(cluster: Cluster, kind: str, fault: str) -> None:
    owner, reader = owner_and_reader(cluster, kind)
    keys = put(owner, MIB, COUNT)
    local = put(reader, SMALL, 4)
    cache, small = reader.open(MIB), reader.open(SMALL)
    visible(cache, keys)
    read = Read(cache, keys, FOREVER_MS)
    eventually(lambda: read.over or reader.metric("p2pkv_pulls_in_flight_blocks") > 0, why="the pull begins")
    getattr(owner, fault)()
    read.end()
    assert Read(small, local, 5_000).end() == 4, "local hits are unaffected"
    if fault == "stop_tree":
        owner.continue_tree()
        eventually(lambda: owner.node in alive_peers(reader), 20.0, why="the peer is alive again")
        visible(cache, keys)
        eventually(lambda: Read(cache, keys, 10_000).end() == COUNT, 30.0, why="all blocks arrive")


@pytest.mark.parametrize(
    ("kind", "fault"), [(TCP, "stop_tree"), (TCP, "kill"), pytest.param(*NIXL.values, "stop_tree", marks=NIXL.marks)]
)
def test_block_comes_from_another_holder_when_the_first_one_fails(cluster: Cluster, kind: str, fault: str) -> None:
    """When one holder fails, the other holder serves the blocks within the deadline."""
    first, second, reader = cluster.start(3, **options(kind))
    cluster.connected()
    keys = new_keys(6)
    for holder in (first, second):
        assert all(holder.open(SMALL).put(keys, blocks_of(keys, SMALL.block_bytes), deadline_ms=30_000))
    cache = reader.open(SMALL)
    wait_for_holders(cache, keys, 2)
    # The planner breaks ties with a salted hash, so this holder is not always the first choice.
    victim = min((first, second), key=lambda agent: int(agent.node, 16))
    getattr(victim, fault)()
    read = Read(cache, keys, 10_000)
    assert read.end() == 6, read.statuses
    victim.continue_tree()


def test_graceful_exit_removes_blocks_from_peer_index(cluster: Cluster) -> None:
    owner, reader = owner_and_reader(cluster, TCP)
    keys = put(owner, SMALL, 4)
    cache = reader.open(SMALL)
    visible(cache, keys)
    assert owner.terminate() == 0
    eventually(lambda: cache.match(keys).anywhere == 0, why="the peer's departure is received")
    assert Read(cache, keys, 1_000).end() == 0


def test_corruption_in_transit_fails_one_block_and_is_counted(cluster: Cluster) -> None:
    """If another holder has the block, the read succeeds despite the corruption."""
    with Proxy() as proxy:
        [liar] = cluster.start(1, **options(TCP, **{"peer.advertise": proxy.address}))
        proxy.target = liar.peer_port
        [reader] = cluster.start(1, seeds=(proxy.address,))
        cluster.connected(liar, reader)
        keys = put(liar, SMALL, 5)
        cache = reader.open(SMALL)
        visible(cache, keys)
        proxy.flip_at = 2 * 65_536 + 32_768  # in the third block
        read = Read(cache, keys, 5_000)
        assert read.end() == 4
        assert [i for i, status in enumerate(read.statuses) if status is not Status.OK] == [2]
        reader.wait_for_counter("p2pkv_rejected_blocks_total", 1)
        assert proxy.flipped == 1

        [honest] = cluster.start(1, seeds=(proxy.address,))
        cluster.connected()
        assert all(honest.open(SMALL).put(keys, blocks_of(keys, SMALL.block_bytes), deadline_ms=30_000))
        more = put(liar, SMALL, 5)
        assert all(honest.open(SMALL).put(more, blocks_of(more, SMALL.block_bytes), deadline_ms=30_000))
        wait_for_holders(cache, more, 2)
        assert Read(cache, more, 5_000).end() == 5
        assert Read(cache, keys, 5_000).end() == 5


def test_stalled_connection_is_retried_without_losing_blocks(cluster: Cluster) -> None:
    """The peer still responds on other connections, so missing blocks are retried long before the deadline."""
    with Proxy() as proxy:
        [owner] = cluster.start(1, **options(TCP, **{"peer.advertise": proxy.address}))
        proxy.target = owner.peer_port
        [reader] = cluster.start(1, seeds=(proxy.address,), **options(TCP, **{"transport.stall_ms": 300}))
        cluster.connected()
        keys = put(owner, MIB, 8)
        cache = reader.open(MIB)
        visible(cache, keys)
        proxy.hold_after = 5 << 20  # of each connection
        read = Read(cache, keys, FOREVER_MS)
        assert read.end() == 8, read.statuses
        assert proxy.holding.is_set()
        proxy.resume()


@pytest.mark.parametrize("kind", [TCP, NIXL])
def test_killed_readers_leases_are_released(cluster: Cluster, kind: str) -> None:
    owner, reader = owner_and_reader(cluster, kind, **{"store.lease_ttl_ms": 1_500})
    keys = put(owner, MIB, COUNT)
    cache = reader.open(MIB)
    visible(cache, keys)
    read = Read(cache, keys, 5_000)
    eventually(lambda: read.over or owner.metric("p2pkv_leases") > 0, why="the owner holds the blocks")
    reader.kill()
    read.end()
    eventually(lambda: owner.metric("p2pkv_leases") == 0, why="the leases are released or expire")
    assert owner.metric('p2pkv_arena_used_bytes{use="pinned"}') == 0
