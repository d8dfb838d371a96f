"""Mapping engine memory: bounds are checked, and a region stays mapped while it is in use."""

from __future__ import annotations

import asyncio
import ctypes
import errno
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pkv import memfd
from p2pkv.agent.cache.regions import MappedRegion
from p2pkv.errors import Busy, InvalidArgument
from p2pkv.wire.engine import MapRegion

SLOT = 4096
SLOTS = 8


@pytest.fixture
def memory() -> Iterator[int]:
    fd = memfd.create("test-region")
    os.ftruncate(fd, SLOTS * SLOT)
    yield fd
    os.close(fd)


def mapped_pages(address: int) -> int:
    with open("/proc/self/pagemap", "rb") as pages:
        entries = os.pread(pages.fileno(), 8 * SLOTS, address // SLOT * 8)
    return sum(entry >> 63 for entry in memoryview(entries).cast("Q"))


@pytest.mark.parametrize(("allocated", "mapped"), [(SLOTS, SLOTS), (SLOTS - 1, 0)])
def test_only_a_fully_allocated_region_is_prefaulted(memory: int, allocated: int, mapped: int) -> None:
    async def prefault() -> int:
        region = MappedRegion([memory], MapRegion(1, 0, SLOT, SLOTS))
        region.prefault()
        await (region.prefaulting or asyncio.sleep(0))
        count = mapped_pages(region.addresses([0])[0])
        await region.close()
        return count

    os.pwrite(memory, bytes(allocated * SLOT), 0)
    assert asyncio.run(prefault()) == mapped
    assert os.fstat(memory).st_blocks * 512 == allocated * SLOT


def test_slot_addresses(memory: int) -> None:
    region = MappedRegion([memory], MapRegion(1, SLOT, SLOT, SLOTS - 1))
    first, second = region.addresses([0, 1])
    assert second - first == SLOT
    assert region.addresses([SLOTS - 2]).tolist() == [first + (SLOTS - 2) * SLOT]
    assert region.addresses([]).tolist() == []
    asyncio.run(region.close())


@pytest.mark.parametrize(
    ("offset", "slot_bytes", "slots"),
    [(0, SLOT, SLOTS + 1), (SLOT, SLOT, SLOTS), (0, 0, 1), (0, SLOT, 0), (0, 1 << 63, 2), ((1 << 64) - SLOT, SLOT, 1),
     (1, SLOT, 1)],
)  # fmt: skip
def test_region_beyond_the_file_is_rejected(memory: int, offset: int, slot_bytes: int, slots: int) -> None:
    with pytest.raises(InvalidArgument):
        MappedRegion([memory], MapRegion(1, offset, slot_bytes, slots))


def test_only_writable_memory_is_mapped(memory: int, tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(bytes(SLOT))
    read_only = os.open(tmp_path / "f", os.O_RDONLY)
    read_end, write_end = os.pipe()
    try:
        for fd in (read_only, read_end):
            with pytest.raises(InvalidArgument):
                MappedRegion([fd], MapRegion(1, 0, SLOT, 1))
    finally:
        for fd in (read_only, read_end, write_end):
            os.close(fd)


def test_slots_are_numbered_across_files(memory: int) -> None:
    counts = [SLOTS - 1, 3, 1]
    others = [memfd.create(f"test-{n}") for n in range(2)]
    try:
        for fd, count in zip(others, counts[1:], strict=True):
            os.ftruncate(fd, count * SLOT)
        region = MappedRegion([memory, *others], MapRegion(1, SLOT, SLOT, counts[0], counts[1:]))
        for slot, address in enumerate(region.addresses(range(sum(counts)))):
            ctypes.memset(address, slot + 1, SLOT)
        contents = [os.pread(memory, SLOTS * SLOT, SLOT), *(os.pread(fd, SLOTS * SLOT, 0) for fd in others)]
        assert b"".join(contents) == b"".join(bytes([slot + 1]) * SLOT for slot in range(sum(counts)))
        with pytest.raises(InvalidArgument):
            region.addresses([sum(counts)])
        with pytest.raises(InvalidArgument, match="smaller"):
            MappedRegion([memory, *others], MapRegion(1, 0, SLOT, SLOTS, [3, 2]))
    finally:
        for fd in others:
            os.close(fd)
    asyncio.run(region.close())


@pytest.mark.parametrize("slots", [[SLOTS], [0, SLOTS], [0xFFFF_FFFF]])
def test_slot_outside_the_region_is_rejected(memory: int, slots: list[int]) -> None:
    region = MappedRegion([memory], MapRegion(1, 0, SLOT, SLOTS))
    with pytest.raises(InvalidArgument):
        region.addresses(slots)
    asyncio.run(region.close())


async def test_close_waits_for_users_and_rejects_new_ones(memory: int) -> None:
    region = MappedRegion([memory], MapRegion(1, 0, SLOT, SLOTS))
    region.acquire()
    region.acquire()
    closing = asyncio.ensure_future(region.close())
    await asyncio.sleep(0)
    region.release()
    await asyncio.sleep(0)
    assert not closing.done()
    with pytest.raises(InvalidArgument, match="unmapped"):
        region.addresses([0])
    region.release()
    await asyncio.wait_for(closing, 30)
    await region.close()


async def test_unmapping_does_not_block_the_event_loop(memory: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Unmapping the memory of a dead engine frees it, which is slow."""
    region = MappedRegion([memory], MapRegion(1, 0, SLOT, SLOTS))
    unmap, turn = region._unmap, threading.Event()

    def unmap_after_a_turn() -> None:
        assert turn.wait(30)
        unmap()

    monkeypatch.setattr(region, "_unmap", unmap_after_a_turn)
    first, second = asyncio.ensure_future(region.close()), asyncio.ensure_future(region.close())
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.sleep(0)
    assert region._maps and not second.done()
    turn.set()
    await second
    assert not region._maps


def test_descriptor_exhaustion_is_busy_not_invalid(memory: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """An engine that receives INVALID stops using its agent permanently."""

    def fail(*_: object, **__: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("p2pkv.agent.cache.regions.mmap.mmap", fail)
    with pytest.raises(Busy):
        MappedRegion([memory], MapRegion(1, 0, SLOT, SLOTS))
