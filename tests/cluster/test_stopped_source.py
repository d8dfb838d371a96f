"""Tests that a source that resumes after the reader timed out cannot corrupt the reader's arena.

The reader fills every reusable slot with new blocks before the source resumes.
``tests/contract/test_transport_faults.py`` tests the transports alone, including without the quarantine.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.cluster.agents import AgentProcess, Cluster, alive_peers, eventually, make_layout, state_of, visible
from tests.cluster.blocks import block_of, blocks_of, new_keys
from tests.cluster.peer_reads import Read, put
from tests.cluster.proxy import Proxy
from tests.cluster.transports import NIXL_TCP, TCP, options

pytestmark = [pytest.mark.cluster]

MIB = make_layout(1 << 20)
COUNT = 40
QUARANTINED = 'p2pkv_arena_used_bytes{use="quarantined"}'


def fill(agent: AgentProcess) -> list[bytes]:
    """Fill every usable slot of the agent with new blocks, and return the keys that are still cached."""
    cache = agent.open(MIB)
    keys: list[bytes] = []
    for _ in range(10):
        more = new_keys(10)
        stored = cache.put(more, blocks_of(more, MIB.block_bytes), deadline_ms=10_000)
        keys += [key for key, there in zip(more, stored, strict=True) if there]
    return [key for key, source in zip(keys, cache.match(keys).present, strict=True) if source == "local"]


def damaged(agent: AgentProcess, keys: list[bytes]) -> int:
    """Count the local blocks whose contents are corrupt."""
    cache = agent.open(MIB)
    count = 0
    for key in keys:
        content = bytearray(MIB.block_bytes)
        if cache.get_into([key], [content], deadline_ms=2_000) == [True]:
            count += content != block_of(key, MIB.block_bytes)
    return count


@contextmanager
def held_at(owner: AgentProcess, kind: str, proxy: Proxy) -> Iterator[None]:
    """Keep reads from the owner in flight.

    Over TCP, the proxy holds the data. Over NIXL's TCP backend, the owner's NIXL process is stopped.
    """
    if kind == "tcp":
        proxy.hold_after = proxy.passed + 5 * MIB.block_bytes
        yield
        proxy.resume()
        return
    [child] = owner.children()
    os.kill(child, signal.SIGSTOP)
    eventually(lambda: state_of(child) == "T", why="the NIXL process stops")
    yield


@pytest.mark.parametrize("kind", [TCP, NIXL_TCP])
def test_resumed_source_cannot_overwrite_reused_slots(cluster: Cluster, kind: str) -> None:
    patient = {"transport.stall_ms": 20_000, "transport.streams": 1}
    with Proxy() as proxy:
        advertised = {"peer.advertise": proxy.address} if kind == "tcp" else {}
        # The owner also has room for every block that the full reader forwards to it.
        [owner] = cluster.start(1, capacity="192MiB", **options(kind, **patient, **advertised))
        proxy.target = owner.peer_port
        seed = proxy.address if kind == "tcp" else owner.address
        [reader] = cluster.start(1, capacity="96MiB", seeds=(seed,), **options(kind, **patient))
        cluster.connected()
        cache = reader.open(MIB)
        first = put(owner, MIB, 1)
        visible(cache, first)
        assert Read(cache, first, 20_000).end() == 1, "the warm-up read succeeds"
        keys = put(owner, MIB, COUNT)
        visible(cache, keys)
        eventually(lambda: owner.metric("p2pkv_leases") == 0, 15.0, why="the previous read releases its lease")
        with held_at(owner, kind, proxy):
            read = Read(cache, keys, 2_000)
            eventually(lambda: owner.metric("p2pkv_leases") > 0, why="the owner pins the blocks")
            owner.stop_tree()
            assert read.end() < COUNT
            if kind != "tcp":
                eventually(lambda: reader.metric(QUARANTINED) > 0, why="the destination slots are quarantined")
            own = fill(reader)
            assert len(own) > 10
        owner.continue_tree()
        eventually(lambda: owner.node in alive_peers(reader), 20.0, why="the peer is alive again")
        eventually(lambda: reader.metric(QUARANTINED) == 0, 40.0, why="quarantine ends")
        assert damaged(reader, own) == 0
        visible(cache, keys)
        assert eventually(lambda: Read(cache, keys, 10_000).end() == COUNT, 30.0)
        assert damaged(reader, own) == 0
