"""Tests that an owner reclaims all leased memory after a reader hangs or dies during a pull."""

from __future__ import annotations

import pytest

from tests.cluster.agents import Cluster, eventually, visible
from tests.cluster.blocked_transfers import blocked_transfer, expired_leases, warm_up
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.peer_reads import MIB, Read, put
from tests.cluster.proxy import Proxy
from tests.cluster.transports import NIXL, TCP, options

pytestmark = [pytest.mark.cluster]

COUNT = 24
TTL_MS = 1_500
PINNED = 'p2pkv_arena_used_bytes{use="pinned"}'


@pytest.mark.parametrize("fate", ["is stopped", "is killed"])
@pytest.mark.parametrize("kind", [TCP, NIXL])
def test_leased_memory_is_reclaimed_after_reader_failure(cluster: Cluster, kind: str, fate: str) -> None:
    """Refill the owner's whole arena to prove that no slot stays pinned after the lease expires.

    The transfer is blocked, so that the pull is certain to be in flight when the reader stops.
    """
    patient = {"store.lease_ttl_ms": TTL_MS, "transport.stall_ms": 20_000}
    with Proxy() as proxy:
        advertised = {"peer.advertise": proxy.address} if kind == "tcp" else {}
        [owner] = cluster.start(1, capacity="64MiB", **options(kind, **patient, **advertised))
        proxy.target = owner.peer_port
        [reader] = cluster.start(1, capacity="64MiB", seeds=(proxy.address,), **options(kind, **patient))
        cluster.connected()
        cache = reader.open(MIB)
        warm_up(owner, cache, put(owner, MIB, 1))
        expired = expired_leases(owner)
        keys = put(owner, MIB, COUNT)
        visible(cache, keys)
        with blocked_transfer(kind, reader, proxy):
            read = Read(cache, keys, 3_000)
            # On a busy machine, the lease may begin and expire between two scrapes.
            eventually(lambda: owner.metric(PINNED) > 0 or expired_leases(owner) > expired, why="the owner pins blocks")
            reader.stop_tree()
            if fate == "is killed":
                reader.kill()
            eventually(lambda: owner.metric("p2pkv_leases") == 0, why="the lease expires")
            assert owner.metric(PINNED) == 0
            filled = owner.open(MIB)
            room = int(owner.metric("p2pkv_arena_bytes")) // MIB.block_bytes
            fresh: list[bytes] = []
            while len(fresh) < room:
                more = new_keys(min(16, room - len(fresh)))
                stored = filled.put(more, blocks_of(more, MIB.block_bytes), deadline_ms=10_000)
                assert all(stored), f"after {len(fresh)} blocks"
                fresh += more
            here = filled.match(fresh).present.count("local")
            assert here >= room - 2, "every slot but those of another layout's extent"
            assert read.end() == 0
