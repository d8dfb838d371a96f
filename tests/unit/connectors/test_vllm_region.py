"""Tests of finding the files that back vLLM's primary tier, given only its memory."""

from __future__ import annotations

import ctypes
import mmap
import os
from pathlib import Path

import numpy as np
import pytest

from p2pkv import memfd
from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.vllm.tier.region import region_files

ROW = 4096
MAP_FIXED = 0x10


def rows_of(memory: mmap.mmap, row_bytes: int = ROW) -> memoryview:
    return memoryview(np.frombuffer(memory, np.int8).reshape(-1, row_bytes))


def in_files(*files: tuple[int, int]) -> mmap.mmap:
    """Map files with these row counts back to back over an anonymous mapping, as vLLM does."""
    libc_mmap = ctypes.CDLL(None, use_errno=True).mmap
    libc_mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
    libc_mmap.restype = ctypes.c_void_p
    memory = mmap.mmap(-1, sum(rows for _, rows in files) * ROW)
    at = np.frombuffer(memory, np.int8).ctypes.data
    for fd, rows in files:
        os.ftruncate(fd, rows * ROW)
        access = mmap.PROT_READ | mmap.PROT_WRITE
        assert libc_mmap(at, rows * ROW, access, mmap.MAP_SHARED | MAP_FIXED, fd, 0) == at
        at += rows * ROW
    return memory


def test_files_are_listed_in_order_with_their_row_counts(tmp_path: Path) -> None:
    files = [(os.open(tmp_path / f"region.{n}", os.O_RDWR | os.O_CREAT), rows) for n, rows in enumerate([3, 1, 2])]
    memory = in_files(*files)
    with region_files(rows_of(memory)) as found:
        assert [rows for _, rows in found] == [3, 1, 2]
        assert [os.fstat(fd).st_ino for fd, _ in found] == [os.fstat(fd).st_ino for fd, _ in files]
        assert {fd for fd, _ in found}.isdisjoint(fd for fd, _ in files)
    for fd, _ in found:
        with pytest.raises(OSError):
            os.fstat(fd)
    for fd, _ in files:
        os.close(fd)


@pytest.mark.parametrize("unlinked", [False, True])
def test_unlinked_file_is_found_by_its_descriptor(tmp_path: Path, unlinked: bool) -> None:
    fd = os.open(tmp_path / "region", os.O_RDWR | os.O_CREAT) if unlinked else memfd.create("region")
    memory = in_files((fd, 4))
    if unlinked:
        os.unlink(tmp_path / "region")
        (tmp_path / "region").write_bytes(bytes(4 * ROW))  # a new file with the same name must not be used
    with region_files(rows_of(memory)) as [(found, rows)]:
        assert (os.fstat(found).st_ino, rows) == (os.fstat(fd).st_ino, 4)
    os.close(fd)
    with pytest.raises(CheckFailed), region_files(rows_of(memory)):
        pass


def test_private_or_misaligned_memory_is_rejected() -> None:
    with pytest.raises(CheckFailed, match="shared memory"), region_files(memoryview(np.zeros((4, ROW), np.int8))):
        pass
    fds = [memfd.create("a"), memfd.create("b")]
    memory = in_files((fds[0], 3), (fds[1], 1))
    with pytest.raises(CheckFailed, match="not aligned"), region_files(rows_of(memory, 2 * ROW)):
        pass
    for fd in fds:
        os.close(fd)
