"""Tests that a pull is cancelled when the requesting engine disconnects, without waiting for its deadline."""

from __future__ import annotations

import os

import pytest

from p2pkv import memfd
from tests.cluster.agents import Cluster, eventually, visible
from tests.cluster.peer_reads import MIB, Read, put
from tests.cluster.proxy import Proxy
from tests.cluster.transports import TCP, options

pytestmark = [pytest.mark.cluster]

COUNT = 16
MINUTES_MS = 300_000


def test_pull_is_cancelled_when_engine_disconnects(cluster: Cluster) -> None:
    """Another engine can still fetch the same blocks afterwards."""
    with Proxy() as proxy:
        [owner] = cluster.start(1, **options(TCP, **{"peer.advertise": proxy.address}))
        proxy.target = owner.peer_port
        [reader] = cluster.start(
            1, seeds=(proxy.address,), **options(TCP, **{"transport.stall_ms": 60_000, "engine.directory": False})
        )
        cluster.connected(owner, reader)
        keys = put(owner, MIB, COUNT)
        engine = reader.client()
        cache = engine.open(MIB)
        visible(cache, keys)
        fd = memfd.create("region")
        os.ftruncate(fd, COUNT * MIB.block_bytes)
        region = cache.map_region(fd, slots=COUNT)
        os.close(fd)
        proxy.rate = MIB.block_bytes // 4  # a minute for all blocks
        cache.load(keys, region, list(range(COUNT)), deadline_ms=MINUTES_MS)
        eventually(lambda: reader.metric("p2pkv_pulls_in_flight_blocks") > 0, why="the pull begins")
        engine.close()
        eventually(lambda: reader.metric("p2pkv_pulls_in_flight_blocks") == 0, why="the pull is cancelled")
        eventually(lambda: owner.metric("p2pkv_leases") == 0, 15.0, why="all leases are released")
        proxy.rate = None
        again = reader.open(MIB)
        eventually(lambda: Read(again, keys, 20_000).end() == COUNT, 30.0, why="all blocks arrive")
