"""Tests for calls with a deadline of 0 or 1 ms, which return only what is available without waiting."""

from __future__ import annotations

import mmap
import os

import pytest

from p2pkv import memfd
from p2pkv.client import AgentClient
from p2pkv.client.cache import Cache
from p2pkv.errors import DeadlineExceeded
from p2pkv.types import Status
from tests.cluster.agents import FOREVER_MS, Cluster, eventually, visible
from tests.cluster.blocks import block_of, blocks_of, new_keys
from tests.cluster.peer_reads import SMALL, Read, owner_and_reader, put
from tests.cluster.transports import NIXL, NIXL_TCP, TCP, long

pytestmark = [pytest.mark.cluster]

BLOCK = SMALL.block_bytes
ROUNDS = 20
ALLOWED_STATUSES = {Status.OK, Status.MISS, Status.TIMEOUT, Status.UNREACHABLE}
NO_TIMEOUTS = dict.fromkeys(
    ["store.lease_ttl_ms", "transport.deadline_ms", "transport.stall_ms", "peer.silence_ms"], FOREVER_MS
)
"""Settings that disable timeouts, so that a get waiting on a stopped peer hangs and a leaked lease persists."""


def get(cache: Cache, keys: list[bytes], deadline_ms: int) -> list[Status]:
    out = [bytearray(BLOCK) for _ in keys]
    statuses = cache.get_statuses(keys, out, deadline_ms)
    for key, status, content in zip(keys, statuses, out, strict=True):
        assert status is not Status.OK or content == block_of(key, BLOCK), "WRONG BYTES"
    return statuses


@pytest.mark.parametrize("kind", [TCP, *long(NIXL, NIXL_TCP)])
def test_zero_deadline_gets_return_local_hits_without_penalizing_peer(cluster: Cluster, kind: str) -> None:
    """A caller's short deadline must not count as a peer failure, or the peer's circuit breaker would open."""
    owner, reader = owner_and_reader(cluster, kind, **NO_TIMEOUTS)
    own = put(reader, SMALL, 2)
    cache = reader.open(SMALL)
    for stopped in (False, True):
        keys = put(owner, SMALL, 2 * ROUNDS)
        visible(cache, keys)
        if stopped:
            owner.stop_tree()
        for i in range(ROUNDS):
            for deadline_ms in (0, -1, 1):
                assert set(get(cache, keys[i : i + 2], deadline_ms)) <= ALLOWED_STATUSES
            mixed = get(cache, [own[0], keys[-1 - i], own[1]], 0)
            assert mixed[0] is mixed[2] is Status.OK, mixed
            assert get(cache, own, 0) == [Status.OK] * 2, "local hits need no waiting"
            assert cache.get_into(own, [bytearray(BLOCK) for _ in own], deadline_ms=0) == [True] * 2
        owner.continue_tree()
        last = Read(cache, keys, 10_000)
        assert last.end() == len(keys) or stopped, last.statuses
        eventually(lambda k=keys: Read(cache, k, 10_000).end() == len(k), 10.0, why="all blocks arrive")  # type: ignore[misc]
    eventually(lambda: owner.metric("p2pkv_leases") == 0, why="the owner's leases are released")
    for gauge in ("p2pkv_leases", "p2pkv_pulls_in_flight_blocks"):
        eventually(lambda g=gauge: reader.metric(g) == 0, why=f"{gauge} falls to 0")  # type: ignore[misc]


@pytest.mark.parametrize("kind", [TCP, *long(NIXL)])
def test_other_zero_deadline_calls_return_immediately(cluster: Cluster, kind: str) -> None:
    owner, reader = owner_and_reader(cluster, kind)
    keys, own = put(owner, SMALL, 4), put(reader, SMALL, 4)
    fd = memfd.create("test-engine")
    os.ftruncate(fd, 4 * BLOCK)
    with AgentClient(reader.socket) as client, mmap.mmap(fd, 4 * BLOCK) as memory:
        cache = client.open(SMALL)
        visible(cache, keys)
        region = cache.map_region(fd, slots=4)
        os.close(fd)
        assert cache.put(new_keys(2), blocks_of(new_keys(2), BLOCK), deadline_ms=0) == [False] * 2
        with pytest.raises(DeadlineExceeded):
            cache.match(keys, deadline_ms=0)
        for wanted in (own, keys):
            job = cache.load(wanted, region, [0, 1, 2, 3], deadline_ms=0)
            [result] = eventually(lambda: client.poll(100), why="the job ends")
            assert result.job_id == job
            for slot, (key, good) in enumerate(zip(wanted, result.ok, strict=True)):
                assert not good or memory[slot * BLOCK : (slot + 1) * BLOCK] == block_of(key, BLOCK), "WRONG BYTES"
        fresh = new_keys(4)
        job = cache.store(fresh, region, [0, 1, 2, 3], deadline_ms=0)
        [result] = eventually(lambda: client.poll(100), why="the job ends")
        assert result.job_id == job
        assert cache.put(own, blocks_of(own, BLOCK)) == [True] * 4
        assert get(cache, keys, 10_000) == [Status.OK] * 4
