"""Writes and reads single blocks of the disk tier's store."""

from __future__ import annotations

import mmap
import random
import select

import xxhash

from p2pkv import _native
from p2pkv.store.backoff import ERRORS_IN_A_ROW
from p2pkv.store.base import BlockRange, slot_bytes_for
from p2pkv.store.disk import DiskStore
from p2pkv.store.disks import Disks
from p2pkv.store.dram import DramStore
from p2pkv.store.tier import ReadState, WriteOutcome, has_ended

MIB = 1 << 20
SIZE = 100_000


def memory(content: bytes) -> memoryview:
    """Return a page-aligned buffer that starts with ``content``."""
    pages = memoryview(mmap.mmap(-1, slot_bytes_for(len(content))))
    pages[: len(content)] = content
    return pages


def content(i: int, size: int = SIZE) -> bytes:
    return random.Random(i).randbytes(size)


def reserve(namespace: int, key: bytes, size: int) -> tuple[_native.Store, BlockRange]:
    """Return a store with a single slot, and that slot."""
    core = DramStore(slot_bytes_for(size), extent_bytes=slot_bytes_for(size)).core
    assert core.open(namespace, size, slot_bytes_for(size))
    return core, core.reserve_range(namespace, [key], 0.0)[0]


def as_disks(disk: DiskStore | Disks) -> Disks:
    if isinstance(disk, Disks):
        return disk
    disks = Disks([], 0)
    disks.all, disks.files = [disk], (disk.file,)
    return disks


def put(disk: DiskStore | Disks, namespace: int, key: bytes, data: bytes, checksum: bytes = b"") -> bool:
    core, block = reserve(namespace, key, len(data))
    core.commit_range(block, checksum or xxhash.xxh3_128_digest(data), 0.0)
    return as_disks(disk).write_range(block, memory(data), 0.0)[0] == WriteOutcome.WRITTEN


def get(disk: DiskStore | Disks, namespace: int, key: bytes, size: int = SIZE) -> bytes | None:
    """Read a block. Return its bytes, ``b""`` if they fail verification, or None on a miss."""
    if not any(disk.present(namespace, [key])):
        return None
    disks, pages = as_disks(disk), memory(bytes(size))
    readers = _native.DiskReaders(disks.files, pages, 1, size, ERRORS_IN_A_ROW)
    read = readers.start(0, reserve(namespace, key, size)[1], b"\1", bytes(not each.paused for each in disks.all), 60)
    if not has_ended(readers.states(read)):
        (poll := select.poll()).register(readers.fd, select.POLLIN)
        poll.poll()
    for each in disks.all:
        each.record_results()
    if readers.states(read)[0] != ReadState.READ:
        return None
    return bytes(pages[:size]) if xxhash.xxh3_128_digest(pages[:size]) == read.checksums else b""
