"""Real agents with shared storage: any node can read a stored block, even after its writer has exited."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pkv.store.shared.blocks import NOTE
from p2pkv.store.shared.room import read_note
from p2pkv.store.shared.urls import open_backend
from tests.cluster.agents import Cluster, eventually, visible
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.commands import command
from tests.storage.agents import BLOCK, LAYOUT, read, start, written
from tests.storage.usage import used

pytestmark = [pytest.mark.cluster]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as made:
        yield made


def test_a_fresh_cell_has_what_an_earlier_one_wrote(cluster: Cluster, url: str) -> None:
    agent = start(cluster, url)
    keys = new_keys(12)
    assert all(agent.open(LAYOUT).put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
    assert agent.terminate() == 0, "the agent flushes its memory to storage on shutdown"
    first = start(cluster, url)
    second = start(cluster, url, first.address)
    for agent in first, second:  # one lists the storage, the other learns through gossip
        cache = agent.open(LAYOUT)
        visible(cache, keys)
        assert cache.match(keys).local == 0 and read(cache, keys) == 12
    eventually(lambda: first.metric("p2pkv_shared_keeper") + second.metric("p2pkv_shared_keeper") == 1)
    assert first.metric("p2pkv_shared_read_blocks_total") == 12, "the second agent reads from the first one's memory"


def test_a_storage_that_was_emptied_takes_blocks_again_at_once(cluster: Cluster, tmp_path: Path) -> None:
    objects, looks = open_backend(url := str(tmp_path / "kv")), set()
    agent = start(cluster, url, **{"shared.write": "through"})
    eventually(lambda: looks.add(read_note(objects, NOTE)) or len(looks) > 1, 30.0, why="the startup listings are done")
    shutil.rmtree(tmp_path / "kv" / "v1")
    keys = new_keys(2)
    assert all(agent.open(LAYOUT).put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
    written(agent, 2)


def test_blocks_evicted_from_memory_are_served_from_shared_storage(cluster: Cluster, url: str) -> None:
    agent = start(cluster, url)
    cache, keys = agent.open(LAYOUT), new_keys(60)
    for i, key in enumerate(keys):
        assert cache.put([key], blocks_of([key], BLOCK)) == [True]
        written(agent, i - 30)
    eventually(lambda: cache.match(keys).anywhere == len(keys))
    for first in range(0, 60, 5):
        eventually(lambda: agent.metric("p2pkv_shared_waiting_blocks") == 0)  # eviction candidates are written
        assert read(cache, keys[first : first + 5]) == 5


def test_evicted_blocks_are_gone_from_the_shared_storage(cluster: Cluster, tmp_path: Path) -> None:
    tokens, kv = tmp_path / "tokens", tmp_path / "kv"
    assert command("token", "--file", str(tokens), "--name", "alice").returncode == 0
    agent = start(cluster, str(kv), **{"http.tokens": tokens})
    cache, keys = agent.open(LAYOUT), new_keys(40)
    for i, key in enumerate(keys):
        assert cache.put([key], blocks_of([key], BLOCK)) == [True]
        written(agent, i - 30)
    ended = command("evict", "--model", "shared", "--json", agent=agent, P2PKV_HTTP_TOKENS=str(tokens))
    assert json.loads(ended.stdout)["blocks"] == 40, ended.stderr
    eventually(lambda: cache.match(keys).anywhere == 0)
    assert {file.name for file in kv.rglob("*") if file.is_file()} - {"changed"} == {"layout.json", "used.json"}


def test_full_storage_evicts_and_stays_within_capacity(cluster: Cluster, tmp_path: Path) -> None:
    kv = tmp_path / "kv"
    agent = start(cluster, str(kv), **{"shared.capacity": "40MiB"})
    cache = agent.open(LAYOUT)

    def evicted() -> bool:
        keys = new_keys(4)
        cache.put(keys, blocks_of(keys, BLOCK))
        assert used(kv) <= 40 * BLOCK
        return agent.metric("p2pkv_shared_evicted_blocks_total") > 0

    eventually(evicted, 60.0)
    before = agent.metric("p2pkv_shared_written_blocks_total")
    eventually(lambda: evicted() and agent.metric("p2pkv_shared_written_blocks_total") > before + 2, 30.0)


@pytest.mark.parametrize("url", ["s3"], indirect=True)
def test_a_block_that_is_written_through_is_uploaded_once(cluster: Cluster, url: str) -> None:
    """The block is also an eviction candidate, which must not cause a second upload."""
    agent = start(cluster, url, **{"shared.write": "through"})
    keys = new_keys(8)
    assert all(agent.open(LAYOUT).put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
    written(agent, 8)
    assert agent.metric("p2pkv_shared_written_blocks_total") == 8
