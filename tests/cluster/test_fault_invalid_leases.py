"""Tests for owners that break or misreport leases: bad blocks are rejected and fetched from a correct holder.

See ``test_slot_reuse.py`` for an owner whose leases pin nothing.
"""

from __future__ import annotations

import pytest

from p2pkv.types import Status
from tests.cluster.agents import AgentProcess, Cluster, eventually, visible, wait_for_holders
from tests.cluster.blocked_transfers import MUTANT, WARM, blocked_transfer, expired_leases, warm_up
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.peer_reads import SMALL, Read, put
from tests.cluster.proxy import Proxy
from tests.cluster.transports import NIXL, TCP, options

pytestmark = [pytest.mark.cluster]

BLOCK = SMALL.block_bytes
COUNT = 256


def overwrite(agent: AgentProcess) -> None:
    """Store more new blocks than the agent's arena can hold."""
    cache = agent.open(SMALL)
    for _ in range(15):
        fresh = new_keys(64)
        cache.put(fresh, blocks_of(fresh, BLOCK), deadline_ms=10_000)


@pytest.mark.parametrize(("kind", "lie"), [(TCP, ""), pytest.param(*NIXL.values, "boast", marks=NIXL.marks)])
def test_lease_expiry_during_read_returns_no_corrupt_block(cluster: Cluster, kind: str, lie: str) -> None:
    """The lease expires and its slots are reused during the transfer.

    Over NIXL the owner also claims that the lease stayed valid, so only the checksum protects the reader.
    """
    patient = {"transport.stall_ms": 20_000, "transport.streams": 1, "transport.in_flight": "64MiB"}
    with Proxy() as proxy:
        advertised = {"peer.advertise": proxy.address} if kind == "tcp" else {}
        [owner] = cluster.start(
            1,
            capacity="40MiB",
            program=[MUTANT, lie] if lie else None,
            **options(kind, **{"store.lease_ttl_ms": 500}, **patient, **advertised),
        )
        proxy.target = owner.peer_port
        [reader] = cluster.start(1, capacity="40MiB", seeds=(proxy.address,), **options(kind, **patient))
        cluster.connected()
        cache = reader.open(SMALL)
        warm_up(owner, cache, put(owner, SMALL, WARM))
        expired = expired_leases(owner)
        keys = put(owner, SMALL, COUNT)
        visible(cache, keys)
        with blocked_transfer(kind, reader, proxy):
            read = Read(cache, keys, 20_000)
            eventually(lambda: expired_leases(owner) > expired, why="the lease expires")
            eventually(lambda: owner.metric("p2pkv_leases") == 0, why="no block is pinned")
            assert not read.over
            overwrite(owner)
        received = read.end()
        assert received < COUNT
        assert owner.metric("p2pkv_evictions_total") > COUNT


@pytest.mark.parametrize("kind", [NIXL])
def test_wrong_extents_from_owner_are_rejected(cluster: Cluster, kind: str) -> None:
    """One owner reports other blocks' offsets and one reports offsets beyond its arena. A third serves correctly."""
    settings = options(kind)
    [liar] = cluster.start(1, program=[MUTANT, "wrong-places"], **settings)
    another = cluster.launch(program=[MUTANT, "no-places"], seeds=(liar.address,), **settings)
    honest, reader = (cluster.launch(seeds=(liar.address,), **settings) for _ in range(2))
    for agent in (another, honest, reader):
        agent.ready()
    cluster.connected()
    cache = reader.open(SMALL)
    for holder in (liar, another):
        keys = put(holder, SMALL, 16)
        visible(cache, keys)
        read = Read(cache, keys, 30_000)
        assert read.end() == 0, "every received block was wrong"
        assert Status.TIMEOUT not in read.statuses
    keys = new_keys(16)
    for holder in (liar, another, honest):
        assert all(holder.open(SMALL).put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
    wait_for_holders(cache, keys, 3)
    assert Read(cache, keys, 20_000).end() == 16
    eventually(lambda: reader.metric("p2pkv_rejected_blocks_total") >= 16, why="the rejections are counted")
