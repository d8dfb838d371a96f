"""Promotion and demotion with a lower tier that has corrupt blocks or rejects a layout."""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

from p2pkv.agent.tiers import promotion
from p2pkv.agent.tiers.demotion import Demotion
from p2pkv.agent.tiers.promotion import TierTransport
from p2pkv.store.arena import Arena
from p2pkv.store.disk_reader import DiskReader
from p2pkv.store.disks import Disks
from p2pkv.store.dram import DramStore
from p2pkv.transport.base import CancelToken, PullRequest
from p2pkv.transport.io_workers import IoWorkers
from p2pkv.types import Status
from tests.cluster.agents import until
from tests.unit.agent.cache.parts import tier_placement
from tests.unit.agent.tiers.sizes import LAYOUT, MIB, SIZE
from tests.unit.store.disk_blocks import put
from tests.unit.store.kept_memory import Kept

KEYS = [bytes([i]) * 16 for i in range(3)]


class SlowToDelete(Disks):
    """Disks that delete corrupt blocks only once the test allows it."""

    def __init__(self, path: Path) -> None:
        super().__init__([str(path)], 8 * MIB)
        self.may_delete = threading.Event()

    def discard_corrupt(self, namespace: int, key: bytes) -> None:
        self.may_delete.wait(5)
        super().discard_corrupt(namespace, key)


class Scene:
    """A disk on which all of ``KEYS`` are corrupt."""

    def __init__(self, path: Path) -> None:
        self.arena, self.store, self.disk = Arena.create(16 * MIB), DramStore(16 * MIB), SlowToDelete(path)
        self.io = IoWorkers(self.store.core, self.arena.base_address)
        reader = DiskReader(self.disk, self.arena.view(0, 16 * MIB), threads=1)
        self.transport = TierTransport("disk", self.disk, reader, self.io, on_clear=lambda token: None)
        self.store.register(LAYOUT)
        self.disk.register(LAYOUT)
        for key in KEYS:
            assert put(self.disk, LAYOUT.namespace, key, bytes(SIZE), b"another checksum")

    async def pull(self, keys: list[bytes]) -> list[int]:
        slots, _ = self.store.reserve_range(LAYOUT.namespace, keys, 0.0)
        pulled = await self.transport.pull(
            PullRequest(0, LAYOUT.namespace, keys, slots, 10.0, lambda *news: None, CancelToken())
        )
        self.store.abort_range(slots)
        return list(pulled.statuses)


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[Scene]:
    scene = Scene(tmp_path)
    scene.io.start()
    yield scene
    scene.disk.may_delete.set()
    await scene.transport.stop()
    scene.io.stop()
    scene.disk.close()


async def test_corrupt_block_misses_and_is_deleted_once(scene: Scene) -> None:
    key, disk = KEYS[0], scene.disk
    assert await scene.pull([key]) == [Status.MISS] and disk.counters.bad_blocks == 0
    assert await scene.pull([key]) == [Status.MISS] and disk.counters.read_blocks == 1, "it is not read again"
    assert not put(disk, LAYOUT.namespace, key, bytes(SIZE)), "the delete would hit the good copy"
    disk.may_delete.set()
    await until(lambda: not scene.transport._deleting)
    assert put(disk, LAYOUT.namespace, key, bytes(SIZE))
    assert await scene.pull([key]) == [Status.OK] and disk.counters.bad_blocks == 1


async def test_corrupt_blocks_beyond_the_limit_wait_for_the_next_read(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(promotion, "DELETING_MAX", 2)
    scene.disk.may_delete.set()
    for left in 1, 0:
        assert await scene.pull(KEYS) == [Status.MISS] * 3
        await until(lambda: not scene.transport._deleting)
        assert scene.disk.count(LAYOUT.namespace) == left


async def test_corrupt_adopted_block_is_not_demoted(tmp_path: Path) -> None:
    with closing(Kept()) as kept, closing(Disks([str(tmp_path)], 4 * MIB)) as disk:
        good, bad = kept.put(1), kept.put(2)
        kept.view(bad)[0] ^= 1
        kept.restart()
        demotion = Demotion(
            kept.store,
            kept.arena,
            disk,
            tier_placement(kept.store).writes_to(disk, "through"),
            stop_s=0,
        )
        demotion.stored(good.namespace, keys := [good.key, bad.key])
        await until(lambda: not demotion.waiting)
        await demotion.stop()
        assert disk.present(good.namespace, keys) == b"\1\0"


async def test_rejected_layout_counts_as_missed_and_is_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    arena, store = Arena.create(32 * MIB), DramStore(32 * MIB)
    namespace = store.register(LAYOUT.replace(block_bytes=6 * MIB))
    store.commit_range(store.reserve_range(namespace, KEYS, 0.0)[0], bytes(16 * len(KEYS)), 0.0)
    with closing(Disks([str(tmp_path)], 4 * MIB)) as disk:
        demotion = Demotion(store, arena, disk, tier_placement(store).writes_to(disk, "through"), stop_s=0)
        demotion.stored(namespace, KEYS)
        await until(lambda: not demotion.waiting)
        await demotion.stop()
    assert demotion.missed_blocks == 3 and caplog.text.count("rejects the blocks") == 1
