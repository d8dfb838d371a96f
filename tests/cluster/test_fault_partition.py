"""Tests for a temporary network partition that silently drops traffic between two agents.

Over NIXL, the proxy blocks only the control connection that carries requests; block data bypasses it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.cluster.agents import FOREVER_MS, AgentProcess, Cluster, alive_peers, eventually, visible
from tests.cluster.peer_reads import MIB, SMALL, Read, put
from tests.cluster.proxy import Proxy
from tests.cluster.transports import NIXL, TCP, long, options

pytestmark = [pytest.mark.cluster]

STALL_MS = 3_000
COUNT = 40


@contextmanager
def through_a_proxy(cluster: Cluster, kind: str) -> Iterator[tuple[AgentProcess, AgentProcess, Proxy]]:
    """Yield an owner, a reader, and the proxy through which the reader reaches the owner."""
    with Proxy() as proxy:
        [owner] = cluster.start(1, **options(kind, **{"peer.advertise": proxy.address}))
        proxy.target = owner.peer_port
        [reader] = cluster.start(1, seeds=(proxy.address,), **options(kind, **{"transport.stall_ms": STALL_MS}))
        cluster.connected(owner, reader)
        yield owner, reader, proxy
        proxy.heal()


@pytest.mark.parametrize("kind", [TCP, *long(NIXL)])
def test_unreachable_source_times_out_once(cluster: Cluster, kind: str) -> None:
    """Later reads skip the unreachable source until the partition heals."""
    with through_a_proxy(cluster, kind) as (owner, reader, proxy):
        keys, own = put(owner, SMALL, 20), put(reader, SMALL, 4)
        cache = reader.open(SMALL)
        visible(cache, keys)
        assert Read(cache, keys[:4], FOREVER_MS).end() == 4
        proxy.partition()
        assert Read(cache, keys[4:12], FOREVER_MS).end() == 0
        pulls = reader.pulls()
        assert Read(cache, keys[4:], FOREVER_MS).end() == 0
        assert reader.pulls() == pulls, "the unreachable source was contacted again"
        assert Read(cache, own, 5_000).end() == 4 and Read(cache, keys[:4], 5_000).end() == 4
        proxy.heal()
        eventually(lambda: owner.node in alive_peers(reader), 20.0, why="the peer is alive again")
        visible(cache, keys)
        eventually(lambda: Read(cache, keys, 5_000).end() == 20, 20.0, why="all blocks arrive")


def test_partition_during_read_fails_only_remaining_blocks(cluster: Cluster) -> None:
    """The read ends when the source is marked unreachable, long before its deadline."""
    with through_a_proxy(cluster, TCP) as (owner, reader, proxy):
        keys = put(owner, MIB, COUNT)
        cache = reader.open(MIB)
        visible(cache, keys)
        read = Read(cache, keys, FOREVER_MS)
        eventually(lambda: read.over or reader.metric("p2pkv_pulls_in_flight_blocks") > 0, why="the pull begins")
        proxy.partition()
        received = read.end()
        pulls = reader.pulls()
        assert Read(cache, keys, FOREVER_MS).end() >= received
        assert reader.pulls() == pulls, "the unreachable source was contacted again"
        proxy.heal()
        eventually(lambda: owner.node in alive_peers(reader), 20.0, why="the peer is alive again")
        visible(cache, keys)
        eventually(lambda: Read(cache, keys, 10_000).end() == COUNT, 20.0, why="all blocks arrive")
        assert reader.metric("p2pkv_rejected_blocks_total") == 0
