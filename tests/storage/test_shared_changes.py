"""The leader lists shared storage when it has changed, and the cell withdraws blocks that have vanished."""

from __future__ import annotations

import os
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pkv.agent import daemon
from p2pkv.agent.daemon import Agent
from p2pkv.agent.tiers import shared
from p2pkv.config import Config, Engine, Http, Peer, Shared, Store, Transport
from p2pkv.index.hashing import index_keys
from p2pkv.store.shared import changes
from p2pkv.store.shared.blocks import NOTE, SharedStore, object_name
from p2pkv.store.shared.changes import MARKER, ChangeSignals, ListingSchedule
from p2pkv.store.shared.directory import DirectoryBackend
from p2pkv.store.shared.objects import ObjectInfo
from p2pkv.store.shared.urls import open_backend
from tests.cluster.agents import Cluster, eventually, until, visible
from tests.cluster.blocks import blocks_of, new_keys
from tests.storage.agents import BLOCK, LAYOUT, read, start, written
from tests.storage.stores import SPACE, key, open_store, put


def test_an_idle_storage_costs_one_list_request_a_minute_whatever_its_size() -> None:
    for blocks in 10_000, 500_000:
        schedule, signals, requests = ListingSchedule(), ChangeSignals(b"a", 1, 1), 0
        for minute in range(10_000):
            if schedule.is_due(signals, 60.0 * minute):
                schedule.on_listed(signals, 60.0 * minute, blocks=blocks, noted_bytes=1, keep_s=0, oldest_s=0)
                requests += blocks // 1_000
        assert 9_000 <= requests <= 10_000


def test_blocks_of_an_idle_storage_still_expire() -> None:
    schedule, signals = ListingSchedule(), ChangeSignals(b"a", None, 1)
    schedule.on_listed(signals, 0.0, blocks=1_000_000, noted_bytes=None, keep_s=3_600, oldest_s=3_000)
    assert not schedule.is_due(signals, 599.0) and schedule.is_due(signals, 600.0)


@pytest.mark.parametrize(("received", "listed"), [(6, False), (7, True)])
def test_a_peer_s_listing_counts_once_its_log_has_been_received(received: int, listed: bool) -> None:
    card = SimpleNamespace(node=1, features=[*shared.FEATURES, f"{shared.LISTED}7"])
    network: Any = SimpleNamespace(
        card=SimpleNamespace(node=2, features=shared.FEATURES),
        live_with=lambda feature: [SimpleNamespace(seq=received, card=card)],
    )
    assert shared.sharing(network).listed == listed


class Leader:
    """An in-process leader agent with shortened intervals that counts its storage listings and polls."""

    def __init__(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.url = str(tmp_path / "kv")
        self.listings = self.polls = 0
        self.may_list = threading.Event()
        self.may_list.set()
        entries, read_signals = DirectoryBackend.entries, SharedStore.read_signals

        def counted_entries(directory: DirectoryBackend) -> Iterator[ObjectInfo]:
            self.listings += 1
            self.may_list.wait(30)
            return entries(directory)

        def counted_signals(store: SharedStore, nodes: int) -> ChangeSignals | None:
            self.polls += 1
            return read_signals(store, nodes)

        monkeypatch.setattr(DirectoryBackend, "entries", counted_entries)
        monkeypatch.setattr(SharedStore, "read_signals", counted_signals)
        monkeypatch.setattr(changes, "IDLE_S_PER_BLOCK", 3_600.0)
        monkeypatch.setattr(daemon, "TICK_S", 0.005)
        for name in "CHECK_INTERVAL_S", "CHECK_INTERVAL_S_MIN":
            monkeypatch.setattr(shared, name, 0.005)
        self.agent = Agent(
            Config(
                state_dir=":memory:",
                store=Store(capacity="16MiB", prefault="0"),
                engine=Engine(socket=str(tmp_path / "s")),
                peer=Peer(port=0),
                http=Http(enabled=False),
                transport=Transport(kind="tcp"),
                shared=Shared(url=self.url),
            )
        )
        put(open_store(self.url), 1)

    def announces(self, i: int) -> bool:
        return bool(self.agent.plane.index.contains_any(index_keys(SPACE, [key(i)]))[0])

    async def idle(self) -> None:
        polls = self.polls
        await until(lambda: self.polls > polls + 5)


@pytest.fixture
async def leader(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Leader]:
    monkeypatch.setattr(daemon.gc, "freeze", lambda: None)
    open_store = Leader(tmp_path_factory.mktemp("k"), monkeypatch)
    yield open_store
    open_store.may_list.set()
    await open_store.agent.stop()


@pytest.mark.parametrize("other_cell", ["current", "1.0.0"])
async def test_idle_leader_lists_only_after_another_cell_writes(leader: Leader, other_cell: str) -> None:
    await leader.agent.start()
    await leader.idle()
    assert leader.listings == 1 and leader.announces(1)
    put(other := open_store(leader.url), 2)
    if other_cell == "current":
        other.mark_changed()
    else:
        other.list_and_evict(1 << 40, 0)  # a 1.0.0 leader writes a capacity note every minute
    await until(lambda: leader.announces(2))
    await leader.idle()
    listings = leader.listings
    await leader.idle()
    assert leader.listings == listings


async def test_an_agent_is_ready_only_when_shared_blocks_match(leader: Leader) -> None:
    leader.may_list.clear()
    await leader.agent.start()
    await until(lambda: leader.listings)
    assert not leader.agent.state.ready
    leader.may_list.set()
    await until(lambda: leader.agent.state.ready)
    assert leader.announces(1)
    await until(lambda: any(each.startswith(shared.LISTED) for each in leader.agent.network.card.features))


@pytest.mark.parametrize("fault", ["hangs", "fails"])
async def test_a_dead_storage_does_not_keep_an_agent_unready(
    leader: Leader, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(daemon, "LISTING_S", 0.05 if fault == "hangs" else 3_600.0)
    if fault == "hangs":
        leader.may_list.clear()
    else:
        os.symlink(loop := f"{leader.url}/{NOTE}", loop)
    await leader.agent.start()
    await until(lambda: leader.agent.state.ready)
    assert not leader.announces(1)


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("url", "fate"),
    [("directory", "deleted"), ("directory", "corrupt"), ("s3", "deleted"), ("redis", "deleted")],
    indirect=["url"],
)
def test_a_vanished_block_is_withdrawn_in_the_whole_cell_and_written_again(url: str, fate: str) -> None:
    objects, keys = open_backend(url), new_keys(4)
    with Cluster() as cluster:
        writer = start(cluster, url, **{"shared.write": "through"})
        assert all(writer.open(LAYOUT).put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
        written(writer, 4)
        eventually(lambda: objects.exists(MARKER))
        others = [start(cluster, url, writer.address, **{"shared.write": "through"}) for _ in range(2)]
        cluster.connected()
        assert writer.terminate() == 0
        eventually(lambda: sum(agent.metric("p2pkv_shared_keeper") for agent in others) == 1)
        reader, leader = sorted(others, key=lambda agent: agent.metric("p2pkv_shared_keeper"))
        caches = [reader.open(LAYOUT), leader.open(LAYOUT)]
        visible(caches[0], keys)
        name = object_name(LAYOUT.namespace, keys[2])
        if fate == "deleted":
            objects.delete([name])
        else:
            objects.write(name, b"", memoryview(b"junk"), lambda: True)
        # Retry, because the first miss may occur before the new leader has announced the block.
        eventually(lambda: read(caches[0], keys) == 3 and [each.match(keys).anywhere for each in caches] == [2, 2])
        assert caches[0].put(keys[2:3], blocks_of(keys[2:3], BLOCK)) == [True]
        eventually(lambda: objects.exists(name))


async def test_leader_lists_without_marker_while_usage_changes(leader: Leader) -> None:
    """Each listing renews the writers' allowance, and a writer's next marker may be minutes away."""
    await leader.agent.start()
    await leader.idle()
    listings, other = leader.listings, open_store(leader.url)
    put(other, 2)
    other.mark_changed()
    await until(lambda: leader.announces(2))
    await leader.idle()
    assert leader.listings == listings + 2
