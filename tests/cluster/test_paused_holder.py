"""Tests that loads survive a paused holder, by waiting for it or by switching to another holder."""

from __future__ import annotations

import mmap
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from p2pkv import memfd
from p2pkv.client import AgentClient
from p2pkv.types import Status
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout, visible, wait_for_holders
from tests.cluster.blocks import block_of, blocks_of, new_keys
from tests.cluster.proxy import Proxy
from tests.cluster.transports import NIXL_TCP, TCP, long, options

pytestmark = [pytest.mark.cluster]

LAYOUT = make_layout(4 << 20)
SIZE = LAYOUT.block_bytes
COUNT = 24
DEADLINE_MS = 30_000
STALL_MS = 300
NOT_ASKED = "p2pkv_peers_not_asked"
IN_FLIGHT = "p2pkv_pulls_in_flight_blocks"


class Load:
    """An in-flight load of blocks into an engine's region."""

    def __init__(self, agent: AgentProcess, keys: list[bytes]) -> None:
        self._client = AgentClient(agent.socket, name="test")
        self._keys = keys
        cache = self._client.open(LAYOUT)
        fd = memfd.create("test-engine")
        os.ftruncate(fd, len(keys) * SIZE)
        self._region = mmap.mmap(fd, len(keys) * SIZE)
        region = cache.map_region(fd, slots=len(keys))
        os.close(fd)
        self._job = cache.load(keys, region, list(range(len(keys))), deadline_ms=DEADLINE_MS)
        self.statuses: list[Status] = []

    def over(self, wait_ms: int = 0) -> bool:
        """Return whether the load has completed, polling for up to ``wait_ms``."""
        if not self.statuses:
            for result in self._client.poll(wait_ms):
                assert result.job_id == self._job
                self.statuses = [Status(status) for status in result.statuses]
        return bool(self.statuses)

    def here(self, position: int) -> bool:
        """Return whether the block at ``position`` has been written to the region."""
        return self._region[position * SIZE : (position + 1) * SIZE] == block_of(self._keys[position], SIZE)

    def end(self) -> list[Status]:
        """Wait for the load, verify the loaded blocks, and return the statuses."""
        eventually(lambda: self.over(100), DEADLINE_MS / 1000 + 10, why="the load ends")
        assert all(self.here(i) for i, status in enumerate(self.statuses) if status is Status.OK), "WRONG BYTES"
        self._client.close()
        return self.statuses


def put(agent: AgentProcess, keys: list[bytes]) -> None:
    cache = agent.open(LAYOUT)
    for key in keys:
        assert cache.put([key], [block_of(key, SIZE)], deadline_ms=20_000) == [True]


@contextmanager
def slow_link(cluster: Cluster, kind: str, rate: int) -> Iterator[tuple[AgentProcess, AgentProcess]]:
    """Yield a holder and a reader whose TCP link is limited to ``rate`` bytes per second."""
    with Proxy() as proxy:
        advertised = {"peer.advertise": proxy.address} if kind == "tcp" else {}
        settings = {"transport.stall_ms": STALL_MS}
        [holder] = cluster.start(1, capacity="160MiB", **options(kind, **advertised))
        proxy.target = holder.peer_port
        [reader] = cluster.start(1, capacity="160MiB", seeds=(holder.address,), **options(kind, **settings))
        cluster.connected()
        proxy.rate = rate
        yield holder, reader
        proxy.rate = None


@pytest.mark.parametrize("kind", [TCP, *long(NIXL_TCP)])
def test_load_survives_short_holder_pauses(cluster: Cluster, kind: str) -> None:
    """Pause for 0.2 s at a time, as happens on a busy host or in a CPU-throttled container."""
    with slow_link(cluster, kind, 60 << 20) as (holder, reader):
        warm, keys = new_keys(1), new_keys(COUNT)
        put(holder, warm + keys)
        visible(reader.open(LAYOUT), warm + keys)
        assert Load(reader, warm).end() == [Status.OK], "connected"
        load, pauses = Load(reader, keys), 0
        while not load.over(50):
            holder.stop_tree()
            threading.Event().wait(0.2)
            holder.continue_tree()
            pauses += 1
        assert load.end() == [Status.OK] * COUNT
        assert pauses > (kind == "tcp"), "the load finished too early to test anything"


@pytest.mark.parametrize("kind", [TCP, *long(NIXL_TCP)])
def test_load_waits_for_only_holder_during_long_pause(cluster: Cluster, kind: str) -> None:
    """The pause is longer than ``transport.stall_ms``, but too short to mark the holder unreachable."""
    with slow_link(cluster, kind, 1 << 30) as (holder, reader):
        warm, keys = new_keys(1), new_keys(COUNT)
        put(holder, warm + keys)
        visible(reader.open(LAYOUT), warm + keys)
        assert Load(reader, warm).end() == [Status.OK], "connected"
        holder.stop_tree()
        load = Load(reader, keys)
        eventually(lambda: reader.metric(NOT_ASKED) == 1, why="the reader detects the stall")
        assert not load.over()
        holder.continue_tree()
        assert load.end() == [Status.OK] * COUNT
        eventually(lambda: reader.metric(NOT_ASKED) == 0, why="the holder is used again")


def test_load_resumes_after_only_holder_pauses(cluster: Cluster) -> None:
    """Blocks received before the pause are already in the region while the rest are in flight."""
    with slow_link(cluster, "tcp", 40 << 20) as (holder, reader):
        keys = new_keys(COUNT)
        put(holder, keys)
        visible(reader.open(LAYOUT), keys)
        load = Load(reader, keys)
        eventually(lambda: load.over() or load.here(0), why="the first block is loaded")
        assert not load.over()
        holder.stop_tree()
        eventually(lambda: reader.metric(NOT_ASKED) == 1, why="the reader detects the stall")
        assert not load.over()
        holder.continue_tree()
        assert load.end() == [Status.OK] * COUNT


@pytest.mark.parametrize("kind", [TCP, *long(NIXL_TCP)])
def test_load_switches_holder_during_long_pause(cluster: Cluster, kind: str) -> None:
    """All blocks arrive even though one of the two holders stays stopped."""
    first, second, reader = cluster.start(3, capacity="160MiB", **options(kind, **{"transport.stall_ms": STALL_MS}))
    cluster.connected()
    keys = new_keys(COUNT)
    for holder in (first, second):
        put(holder, keys)
    wait_for_holders(reader.open(LAYOUT), keys, 2)
    first.stop_tree()
    load = Load(reader, keys)
    assert load.end() == [Status.OK] * COUNT
    first.continue_tree()


def test_two_loads_of_the_same_blocks_both_get_them_and_they_are_pulled_once(cluster: Cluster) -> None:
    with slow_link(cluster, "tcp", 60 << 20) as (holder, reader):
        keys = new_keys(COUNT)
        put(holder, keys)
        visible(reader.open(LAYOUT), keys)
        loads = [Load(reader, keys), Load(reader, keys[::-1])]
        assert [load.end() for load in loads] == [[Status.OK] * COUNT] * 2
        reader.wait_for_counter("p2pkv_pulled_blocks_total", COUNT)


def test_agent_survives_disconnects_during_loads(cluster: Cluster) -> None:
    """The agent must unmap an engine's region only after all writes to it have finished."""
    holder, reader = cluster.start(2, capacity="256MiB", **options(TCP))
    cluster.connected()
    cache = reader.open(LAYOUT)
    for _ in range(12):
        keys = new_keys(COUNT)
        put(holder, keys)
        visible(cache, keys)
        load = Load(reader, keys)
        eventually(lambda load=load: load.over() or reader.metric(IN_FLIGHT) > 0, why="the pull begins")  # type: ignore[misc]
        load._client.close()
        assert reader.alive
    eventually(lambda: reader.metric(IN_FLIGHT) == 0, why="no pull is in flight")
    [key] = new_keys(1)
    assert holder.open(LAYOUT).put([key], blocks_of([key], SIZE), deadline_ms=10_000) == [True]
    visible(cache, [key])
    out = bytearray(SIZE)
    assert cache.get_into([key], [out], deadline_ms=10_000) == [True] and out == block_of(key, SIZE)
