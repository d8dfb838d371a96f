"""Tests for graceful shutdown: leased reads finish, new work is rejected, and the agent exits 0 in bounded time."""

from __future__ import annotations

import os
import signal
import threading
from pathlib import Path

import pytest

from p2pkv.errors import AgentUnavailable, Busy, DeadlineExceeded
from p2pkv.fetch.window import UNSURE_BYTES
from p2pkv.wire import engine
from tests.cluster.agents import COMMAND, FOREVER_MS, Cluster, eventually, make_layout, visible
from tests.cluster.blocks import block_of, blocks_of, new_keys
from tests.cluster.peer_reads import Read
from tests.cluster.proxy import Proxy
from tests.cluster.raw import engine_connection, pin
from tests.cluster.transports import NIXL, TCP, long, options

pytestmark = [pytest.mark.cluster]

MIB = make_layout(1 << 20)
SMALL = make_layout(65_536)
LONG_DRAIN = [
    "-c",
    "import sys, p2pkv.agent.daemon as daemon, p2pkv.cli as cli;"
    "daemon.DRAIN_S *= 120; cli.main(['agent', *sys.argv[1:]])",
]
"""A ``program`` value for an agent that waits up to ten minutes for leases during shutdown."""


@pytest.mark.parametrize("kind", [TCP, *long(NIXL)])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_idle_agent_exits_and_cleans_up(cluster: Cluster, kind: str, number: signal.Signals) -> None:
    [agent] = cluster.start(1, program=COMMAND, **options(kind))
    client = agent.client()
    client.open(SMALL)
    children = agent.children()
    agent.signal(number)
    assert agent.wait() == 0
    assert not os.path.exists(agent.socket)
    for pid in children:
        eventually(lambda pid=pid: not Path(f"/proc/{pid}").exists(), why="the NIXL process is gone")  # type: ignore[misc]
    assert "Traceback" not in agent.log() and "nanobind" not in agent.log(), agent.log()


def test_read_in_flight_completes_during_shutdown(cluster: Cluster) -> None:
    with Proxy() as proxy:
        [owner] = cluster.start(1, program=LONG_DRAIN, **options(TCP, **{"peer.advertise": proxy.address}))
        proxy.target = owner.peer_port
        patient = {"transport.stall_ms": 10_000, "transport.streams": 1}
        [reader] = cluster.start(1, seeds=(proxy.address,), **options(TCP, **patient))
        cluster.connected()
        first, *keys = new_keys(1 + UNSURE_BYTES // MIB.block_bytes)
        assert all(owner.open(MIB).put([first, *keys], blocks_of([first, *keys], MIB.block_bytes), deadline_ms=30_000))
        cache = reader.open(MIB)
        visible(cache, [first, *keys])
        assert Read(cache, [first], 20_000).end() == 1
        proxy.hold_after = 1 << 18  # no block completes before the owner drains
        read = Read(cache, keys, 20_000)
        assert proxy.holding.wait(10)
        owner.signal(signal.SIGTERM)
        eventually(lambda: owner.http("/readyz")[0] == 503, why="the owner drains")
        proxy.resume()
        assert read.end() >= 1, (read.statuses, "the in-flight request completes, whatever its size")
        assert owner.wait() == 0


def test_new_work_is_rejected_while_draining(cluster: Cluster) -> None:
    """A lease that an engine holds keeps the agent draining, until the engine releases it."""
    [agent] = cluster.start(1, program=LONG_DRAIN, settings={"store.lease_ttl_ms": FOREVER_MS})
    cache = agent.open(SMALL)
    [key] = new_keys(1)
    assert cache.put([key], [block_of(key, SMALL.block_bytes)]) == [True]
    with engine_connection(agent, layout=SMALL) as holder:
        got = holder.ask(pin(SMALL.namespace, [key], 100))
        assert isinstance(got, engine.Pinned) and got.lease
        agent.signal(signal.SIGTERM)
        eventually(lambda: agent.http("/readyz")[0] == 503, why="the agent drains")
        with pytest.raises((Busy, AgentUnavailable, DeadlineExceeded)):
            cache.put(new_keys(1), [bytes(SMALL.block_bytes)])
        assert cache.get_into(new_keys(1), [bytearray(SMALL.block_bytes)]) == [False]
        refused = holder.ask(pin(SMALL.namespace, [key], 100))
        assert isinstance(refused, engine.EngineError) and refused.code == "draining"
        holder.send(engine.CODEC.encode(engine.ReleaseLease(got.lease)))
        assert agent.wait() == 0


def test_unreleased_lease_does_not_block_shutdown(cluster: Cluster) -> None:
    [agent] = cluster.start(1, settings={"store.lease_ttl_ms": 60_000})
    cache = agent.open(SMALL)
    [key] = new_keys(1)
    assert cache.put([key], [block_of(key, SMALL.block_bytes)]) == [True]
    with engine_connection(agent, layout=SMALL) as holder:
        assert isinstance(holder.ask(pin(SMALL.namespace, [key], 100)), engine.Pinned)
        assert agent.terminate() == 0


@pytest.mark.parametrize("kind", [TCP, *long(NIXL)])
def test_pull_from_stopped_peer_does_not_block_shutdown(cluster: Cluster, kind: str) -> None:
    """Shutdown must not wait for the read's long deadline."""
    owner, reader = cluster.start(2, **options(kind, **{"transport.stall_ms": 60_000}))
    cluster.connected()
    keys = new_keys(4)
    assert all(owner.open(SMALL).put(keys, blocks_of(keys, SMALL.block_bytes), deadline_ms=30_000))
    cache = reader.open(SMALL)
    visible(cache, keys)
    owner.stop_tree()
    read = Read(cache, keys, 60_000)
    eventually(lambda: reader.metric("p2pkv_pulls_in_flight_blocks") > 0, why="the pull begins")
    assert reader.terminate() == 0
    assert read.end() == 0


def test_second_signal_changes_nothing(cluster: Cluster) -> None:
    [agent] = cluster.start(1, program=COMMAND)
    stop = threading.Event()

    def nag() -> None:
        while not stop.wait(0.000_2) and agent.alive:
            agent.signal(signal.SIGTERM)

    thread = threading.Thread(target=nag)
    thread.start()
    try:
        assert agent.wait() == 0
    finally:
        stop.set()
        thread.join()


def test_sigterm_during_startup_exits_cleanly(cluster: Cluster) -> None:
    agent = cluster.launch()
    eventually(lambda: os.path.exists(agent.socket) or not agent.alive, 30.0, why="the agent has partly started")
    agent.signal(signal.SIGTERM)
    assert agent.wait() == 0
