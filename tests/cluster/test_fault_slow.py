"""Tests for a slow source: other holders take over its blocks, and without them a get ends at its deadline.

Over TCP the proxy throttles the link. NIXL data bypasses the proxy, so the source runs only 1% of the time instead.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest

from p2pkv.client.cache import Cache
from tests.cluster.agents import FOREVER_MS, AgentProcess, Cluster, eventually, visible, wait_for_holders
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.peer_reads import MIB, Read
from tests.cluster.proxy import Proxy
from tests.cluster.transports import NIXL_TCP, TCP, long, options

pytestmark = [pytest.mark.cluster]

COUNT = 48
SLOW = 0.01
PERIOD_S = 0.1


class Throttler(threading.Thread):
    """A thread that lets an agent and its children run only 1% of the time."""

    def __init__(self, agent: AgentProcess) -> None:
        super().__init__(name="test-throttler")
        self._pids = [agent.pid, *agent.children()]
        self._over = threading.Event()

    def _signal(self, number: int) -> None:
        for pid in self._pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def run(self) -> None:
        while not self._over.wait(PERIOD_S * SLOW):
            self._signal(signal.SIGSTOP)
            self._over.wait(PERIOD_S * (1.0 - SLOW))
            self._signal(signal.SIGCONT)
        self._signal(signal.SIGCONT)

    def end(self) -> None:
        self._over.set()
        self.join(30.0)


@contextmanager
def slowed(agent: AgentProcess, proxy: Proxy, kind: str, rate: int) -> Iterator[None]:
    """Limit the agent to ``rate`` bytes per second over TCP, or to 1 % of the time over NIXL."""
    if kind == "tcp":
        proxy.rate = rate
        try:
            yield
        finally:
            proxy.rate = None
        return
    throttler = Throttler(agent)
    throttler.start()
    try:
        yield
    finally:
        throttler.end()


class Scenario:
    """A source behind a proxy, an optional second source, and a reader."""

    def __init__(self, cluster: Cluster, kind: str, proxy: Proxy, *, another: bool) -> None:
        advertised = {"peer.advertise": proxy.address} if kind == "tcp" else {}
        [self.slow] = cluster.start(1, capacity="160MiB", **options(kind, **advertised))
        proxy.target = self.slow.peer_port
        self.owners = [self.slow]
        if another:
            self.owners += cluster.start(1, capacity="160MiB", seeds=(self.slow.address,), **options(kind))
        [self.reader] = cluster.start(1, capacity="160MiB", seeds=(self.slow.address,), **options(kind))
        cluster.connected()
        self.cache: Cache = self.reader.open(MIB)

    def put(self, count: int) -> list[bytes]:
        """Store new blocks on every owner, and return their keys."""
        keys = new_keys(count)
        for owner in self.owners:
            assert all(owner.open(MIB).put(keys, blocks_of(keys, MIB.block_bytes), deadline_ms=20_000))
        wait_for_holders(self.cache, keys, len(self.owners))
        return keys


@pytest.mark.parametrize("kind", [TCP, *long(NIXL_TCP)])
def test_fast_source_takes_over_from_slow_source(cluster: Cluster, kind: str) -> None:
    """The idle source takes over from the late one. Over TCP a single block from the slow one would take minutes."""
    with Proxy() as proxy:
        scenario = Scenario(cluster, kind, proxy, another=True)
        assert Read(scenario.cache, scenario.put(COUNT), 20_000).end() == COUNT
        keys = scenario.put(COUNT)
        with slowed(scenario.slow, proxy, kind, 8 << 10):
            read = Read(scenario.cache, keys, FOREVER_MS)
            assert read.end() == COUNT, read.statuses


def test_get_from_only_slow_source_ends_at_deadline(cluster: Cluster) -> None:
    """Blocks received before the deadline are correct, and the source is used again once it recovers."""
    with Proxy() as proxy:
        scenario = Scenario(cluster, TCP, proxy, another=False)
        assert Read(scenario.cache, scenario.put(COUNT), 20_000).end() == COUNT
        keys = scenario.put(COUNT)
        with slowed(scenario.slow, proxy, TCP, 4 << 20):
            read = Read(scenario.cache, keys, 1_000)
            assert read.end() < COUNT
        visible(scenario.cache, keys)
        eventually(lambda: Read(scenario.cache, keys, 10_000).end() == COUNT, 20.0, why="all blocks arrive")
        assert scenario.reader.metric("p2pkv_rejected_blocks_total") == 0
