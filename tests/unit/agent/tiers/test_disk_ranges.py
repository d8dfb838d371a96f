"""Ranges of blocks between an arena and two disks, of which one may fail or hang."""

from __future__ import annotations

import asyncio
import fcntl
import math
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
import xxhash

from p2pkv.agent.tiers import promotion
from p2pkv.agent.tiers.promotion import TierTransport
from p2pkv.ranges import Ranges
from p2pkv.store import backoff
from p2pkv.store.arena import Arena
from p2pkv.store.disk import DiskStore
from p2pkv.store.disk_files import BLOCKS, replace_fd
from p2pkv.store.disk_reader import DiskReader
from p2pkv.store.disks import Disks
from p2pkv.store.dram import DramStore
from p2pkv.store.tier import WriteOutcome
from p2pkv.transport.base import CancelToken, PullRequest, PullResult
from p2pkv.transport.io_workers import IoWorkers
from p2pkv.types import Status
from tests.cluster.agents import until
from tests.unit.agent.tiers.sizes import LAYOUT, MIB, SIZE
from tests.unit.store.disk_blocks import content, memory, put, reserve

KEYS = [bytes([i]) * 16 for i in range(64)]
SPACE = LAYOUT.namespace
FOREVER_S = 500.0


class Node:
    """An arena with all of ``KEYS``, and two empty disks with one reader thread each."""

    def __init__(self, path: Path) -> None:
        self.arena, self.store = Arena.create(4 * MIB), DramStore(4 * MIB)
        self.memory = self.arena.view(0, 4 * MIB)
        self.disks = Disks([str(path / name) for name in "ab"], 8 * MIB)
        self.io = IoWorkers(self.store.core, self.arena.base_address)
        self.cleared: list[tuple[str, int]] = []
        self.reports: list[Ranges] = []
        self.cancel = CancelToken()
        reader = DiskReader(self.disks, self.memory, threads=1)
        self.transport = TierTransport("disk", self.disks, reader, self.io, on_clear=self.cleared.append)
        self.disks.register(LAYOUT)
        self.blocks, _ = self.store.reserve_range(self.store.register(LAYOUT), KEYS, 0.0)
        for i, block in enumerate(self.blocks):
            self.arena.view(block.offset, SIZE)[:] = content(i, SIZE)
            self.store.commit_range(self.blocks[i : i + 1], xxhash.xxh3_128_digest(content(i, SIZE)), 0.0)

    def write(self, seconds: float = FOREVER_S) -> bytes:
        return self.disks.write_range(self.blocks, self.memory, seconds)

    def demote(self) -> list[Ranges]:
        """Move all blocks to the disks, and return each disk's share."""
        assert set(self.write()) == {WriteOutcome.WRITTEN}
        self.store.delete_range(SPACE, KEYS)
        self.memory[:] = bytes(len(self.memory))
        return [Ranges.where(disk.present(SPACE, KEYS)) for disk in self.disks.all]

    async def pull(self) -> PullResult:
        slots, _ = self.store.reserve_range(SPACE, KEYS, 0.0)
        return await self.transport.pull(
            PullRequest(0, SPACE, KEYS, slots, FOREVER_S, lambda blocks, *_: self.reports.append(blocks), self.cancel)
        )


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    node = Node(tmp_path)
    node.io.start()
    yield node
    await node.transport.stop()
    node.io.stop()
    node.disks.close()


@contextmanager
def hung_journal(disk: DiskStore) -> Iterator[None]:
    """Block every write, and every failed read, in the kernel: their journal records go to a full pipe."""
    (source, sink), journal = os.pipe(), os.dup(disk._journal._fd)
    size = os.write(sink, bytes(fcntl.fcntl(sink, fcntl.F_GETPIPE_SZ)))
    replace_fd(disk._journal._fd, sink)
    try:
        yield
    finally:
        replace_fd(disk._journal._fd, journal)
        while os.read(source, size):
            pass
        os.close(source)


async def test_a_range_on_several_disks_is_reported_once(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(promotion, "REPORT_S", FOREVER_S)
    assert min(map(len, node.demote())) >= 20
    node.disks.delete(SPACE, KEYS[::2])
    assert (await node.pull()).statuses == bytes([Status.MISS, Status.OK]) * 32
    assert node.reports == [Ranges.of(range(1, 64, 2))] and node.disks.stats().leases == 0
    blocks = node.store.lookup_range(SPACE, KEYS)
    assert all(node.arena.view(blocks[i].offset, SIZE) == content(i, SIZE) for i in node.reports[0])


async def test_a_failing_disk_is_paused_before_it_loses_the_whole_range(node: Node) -> None:
    (on_bad, on_good), bad = node.demote(), node.disks.all[0]
    os.truncate(bad.directory / BLOCKS, 0)
    statuses = (await node.pull()).statuses
    assert (Ranges.where(statuses, Status.MISS), Ranges.where(statuses, Status.OK)) == (on_bad, on_good)
    assert bad.paused and bad.count(SPACE) == len(on_bad) - backoff.ERRORS_IN_A_ROW and not bad.stats().leases


async def test_a_hung_read_holds_only_its_own_slot(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    (on_good, on_hung), hung = node.demote(), node.disks.all[1]
    os.truncate(hung.directory / BLOCKS, 0)
    with hung_journal(hung):
        pulling = asyncio.create_task(node.pull())
        await until(lambda: sum(map(len, node.reports)) == len(on_good) and hung.count(SPACE) < len(on_hung))
        node.cancel()
        pulled = await pulling
        assert Ranges.where(pulled.statuses, Status.TIMEOUT) == on_hung
        assert pulled.unsafe == on_hung[:1] and not node.cleared
        monkeypatch.setattr("p2pkv.store.disks.TIMEOUT_SILENT_S", FOREVER_S)
        node.disks.record_timeout()
        assert "timed out" not in hung.backoff.health.reads.last_error, "a disk that is only busy is not blamed"
        monkeypatch.setattr("p2pkv.store.disks.TIMEOUT_SILENT_S", 0.0)
        node.disks.record_timeout()
        assert "timed out" in hung.backoff.health.reads.last_error and not node.disks.all[0].backoff.errors
    await until(lambda: node.cleared == [("disk", pulled.token)])
    assert hung.count(SPACE) == len(on_hung) - 1 and not hung.stats().leases, "cancelled blocks are not read"


async def test_a_hung_write_is_an_error_of_its_disk(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backoff, "HUNG_S", 0.0)
    with hung_journal(hung := node.disks.all[1]):
        writing = asyncio.create_task(asyncio.to_thread(node.write))
        await until(lambda: hung.count(SPACE))
        for disk in node.disks.all:
            disk.check_hangs()
        assert [disk.write_failing for disk in node.disks.all] == [False, True]
    await writing
    assert not hung.write_failing


async def test_a_write_postpones_the_rest_after_its_time_or_an_error(node: Node) -> None:
    assert node.write(0.0) == bytes([WriteOutcome.WRITTEN]) + bytes(63)
    for disk in node.disks.all:
        replace_fd(disk._fd, os.open("/dev/full", os.O_RDWR))
    assert node.write() == bytes([WriteOutcome.DECLINED, WriteOutcome.FAILED]) + bytes(62)
    assert all("No space left" in disk.backoff.health.writes.last_error for disk in node.disks.all)
    assert not node.disks.stats().blocks_writing


async def test_a_block_evicted_during_its_write_is_discarded(tmp_path: Path) -> None:
    """The write stalls after it has begun, because it must first move a retained block."""
    small, large = (LAYOUT.replace(block_bytes=size, model=str(size)) for size in (MIB // 4, MIB))
    with closing(Disks([str(tmp_path)], 8 * MIB)) as disks:
        assert disks.register(small) and disks.register(large)
        assert all(put(disks, small.namespace, key, bytes(MIB // 4)) for key in KEYS[:24])
        disks.retain(small.namespace, KEYS[:24:8], True)
        core, block = reserve(large.namespace, KEYS[0], MIB)
        core.commit_range(block, bytes(16), 0.0)
        with hung_journal(disks.all[0]):
            writing = asyncio.create_task(asyncio.to_thread(disks.write_range, block, memory(bytes(MIB)), 0.0))
            await until(lambda: disks.files[0].busy_since(writing=True) < math.inf)
            core.delete_range(large.namespace, KEYS[:1])
        assert await writing == bytes([WriteOutcome.EVICTED])
        assert not disks.count(large.namespace) and not disks.stats().blocks_writing
