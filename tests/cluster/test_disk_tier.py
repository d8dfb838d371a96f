"""Tests for agents with a disk tier: blocks evicted from memory are served from disk, even after a restart."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pkv.client import Cache
from p2pkv.types import Status
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout, visible
from tests.cluster.blocks import block_of, blocks_of, new_keys

pytestmark = [pytest.mark.cluster]

BLOCK = 1 << 20
LAYOUT = make_layout(BLOCK, model="disk")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as made:
        yield made


def start(cluster: Cluster, path: Path, **settings: object) -> AgentProcess:
    disk = {"disk.path": path, "disk.capacity": "256MiB", "disk.write": "all"}
    return cluster.launch(capacity="32MiB", settings=disk | settings).ready()


def read(cache: Cache, keys: list[bytes]) -> int:
    """Get blocks, verify their contents, and return the number of hits."""
    out = [bytearray(BLOCK) for _ in keys]
    statuses = cache.get_statuses(keys, out, 10_000)
    for key, block, status in zip(keys, out, statuses, strict=True):
        assert status in (Status.OK, Status.MISS) and (status is Status.MISS or block == block_of(key, BLOCK))
    return statuses.count(Status.OK)


def written(agent: AgentProcess, blocks: int) -> None:
    """Wait until at least ``blocks`` blocks have been written to disk and no write is pending."""
    eventually(lambda: agent.metric("p2pkv_disk_written_blocks_total") >= blocks, 20.0)
    eventually(lambda: agent.metric("p2pkv_disk_waiting_blocks") == 0, 20.0)


def test_evicted_blocks_are_served_from_disk_across_restart(cluster: Cluster, tmp_path: Path) -> None:
    agent = start(cluster, tmp_path)
    cache, keys = agent.open(LAYOUT), new_keys(100)
    for i, key in enumerate(keys):  # three times the arena's capacity
        assert cache.put([key], blocks_of([key], BLOCK)) == [True]
        written(agent, i - 30)
    assert cache.match(keys).local < 40 and cache.match(keys).anywhere == len(keys)
    for first in range(0, 100, 5):
        eventually(lambda: agent.metric("p2pkv_disk_waiting_blocks") == 0)  # evicted blocks have reached the disk
        assert read(cache, keys[first : first + 5]) == 5
    assert agent.terminate() == 0
    agent.launch()
    agent.ready()
    cache = agent.open(LAYOUT)
    assert cache.match(keys).anywhere == len(keys), "includes blocks that were only in memory at shutdown"
    for first in range(0, 100, 5):
        eventually(lambda: agent.metric("p2pkv_disk_waiting_blocks") == 0)
        assert read(cache, keys[first : first + 5]) == 5
    assert agent.metric("p2pkv_disk_read_blocks_total") >= 60


def test_peer_reads_disk_only_blocks(cluster: Cluster, tmp_path: Path) -> None:
    owner = start(cluster, tmp_path)
    cache, keys = owner.open(LAYOUT), new_keys(60)
    for i, key in enumerate(keys):
        assert cache.put([key], blocks_of([key], BLOCK)) == [True]
        written(owner, i - 30)
    reader = cluster.launch(capacity="128MiB", seeds=(owner.address,)).ready()
    there = reader.open(LAYOUT)
    visible(there, keys)
    for first in range(0, 60, 5):
        eventually(lambda: owner.metric("p2pkv_leases") == 0)  # two reads exceed the 8 blocks that are written ahead
        assert read(there, keys[first : first + 5]) == 5
    assert owner.metric("p2pkv_disk_read_blocks_total") >= 28
    assert reader.metric('p2pkv_peer_blocks_total{place="host",tier="ssd",transport="tcp"}') >= 28


def test_peer_reads_disk_blocks_after_owner_restart(cluster: Cluster, tmp_path: Path) -> None:
    """The owner serves its disk blocks even though no engine has reconnected to it."""
    owner = start(cluster, tmp_path)
    keys = new_keys(8)
    assert all(owner.open(LAYOUT).put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
    assert owner.terminate() == 0
    owner.launch()
    there = cluster.launch(seeds=(owner.ready().address,)).ready().open(LAYOUT)
    visible(there, keys)
    assert read(there, keys) == 8


def test_disk_blocks_survive_sigkill(cluster: Cluster, tmp_path: Path) -> None:
    agent = start(cluster, tmp_path)
    cache, keys = agent.open(LAYOUT), new_keys(60)
    for i, key in enumerate(keys):
        assert cache.put([key], blocks_of([key], BLOCK)) == [True]
        written(agent, i - 30)
    there = int(agent.metric("p2pkv_disk_blocks"))
    agent.kill()
    agent.launch()
    agent.ready()
    cache = agent.open(LAYOUT)
    assert sum(read(cache, [key]) for key in keys) >= there >= 28


def test_reused_policy_skips_blocks_used_once(cluster: Cluster, tmp_path: Path) -> None:
    agent = start(cluster, tmp_path, **{"disk.write": "reused", "disk.stop_s": 0})
    cache, hot, scan = agent.open(LAYOUT), new_keys(8), new_keys(320)  # ten times the memory
    cache.put(hot, blocks_of(hot, BLOCK))
    assert read(cache, hot) == 8
    for first in range(0, len(scan), 4):
        keys = scan[first : first + 4]
        assert all(cache.put(keys, blocks_of(keys, BLOCK), deadline_ms=10_000))
        eventually(lambda: agent.metric("p2pkv_disk_waiting_blocks") == 0)
    assert read(cache, hot) == len(hot)
    assert agent.metric("p2pkv_disk_written_blocks_total") <= 8 + 16, "the hot blocks plus 5% of the scan"


def test_write_through_survives_crash_and_added_disk(cluster: Cluster, tmp_path: Path) -> None:
    def on(*names: str) -> AgentProcess:
        paths = ",".join((tmp_path / name).as_uri() for name in names)
        return start(cluster, tmp_path, **{"disk.path": paths, "disk.write": "through"})

    agent, keys = on("a", "b"), new_keys(12)  # all blocks fit in memory
    assert all(agent.open(LAYOUT).put(keys, blocks_of(keys, BLOCK), deadline_ms=10_000))
    written(agent, len(keys))
    agent.kill()
    agent = on("c", "b", "a")
    assert read(agent.open(LAYOUT), keys) == len(keys)
    assert agent.metric("p2pkv_disk_bytes") == 3 * (256 << 20) and (tmp_path / "c" / "blocks").exists()


def test_deleted_disk_directory_is_logged(cluster: Cluster, tmp_path: Path) -> None:
    agent = start(cluster, tmp_path / "disk")
    shutil.rmtree(tmp_path / "disk")
    eventually(lambda: f"the disk tier's files in {tmp_path / 'disk'} were deleted" in agent.log())
    assert agent.terminate() == 0
