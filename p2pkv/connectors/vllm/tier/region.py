"""Finds the shared memory files that back vLLM's primary (CPU) offloading tier, so that the agent can map them.

The files are found by reading the process's memory mappings from ``/proc/self/maps``, which works with every vLLM
version. vLLM itself keeps the file names in private attributes that differ between versions. vLLM 0.35 and later use
several files.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from p2pkv.connectors.link.checks import CheckFailed

MAPS: Final = Path("/proc/self/maps")
DESCRIPTORS: Final = Path("/proc/self/fd")


class RegionFile(NamedTuple):
    """One of the files that back vLLM's shared offload region: its file descriptor, and the number of chunks (rows)
    that it holds, starting at offset 0.
    """

    fd: int
    rows: int


class _Mapped(NamedTuple):
    """One file mapping, as listed in ``/proc/self/maps``."""

    begin: int
    end: int
    offset: int
    file: tuple[int, int, int]  # device (major, minor) and inode
    path: str


@contextlib.contextmanager
def region_files(view: memoryview) -> Iterator[list[RegionFile]]:
    """Context manager that opens the files that back vLLM's primary (CPU) offloading tier, and yields them in address
    order. The files are closed on exit.

    Args:
        view: the memory of the primary tier, of shape (rows, bytes per row). Each row holds one chunk of KV blocks.

    Raises:
        CheckFailed: the memory is not backed by files that another process can map, or a file does not hold a whole
            number of rows.
    """
    rows, row_bytes = len(view), (view.strides or (0,))[0]
    fds: list[int] = []
    try:
        files = []
        for part in _mapped(np.asarray(view).ctypes.data, rows * row_bytes):
            length = part.end - part.begin
            if part.offset or length % row_bytes:
                raise _unshareable("the KV chunks are not aligned with the backing files", path=part.path)
            fds.append(_open(part))
            files.append(RegionFile(fds[-1], length // row_bytes))
        yield files
    finally:
        for fd in fds:
            os.close(fd)


def _mapped(address: int, length: int) -> list[_Mapped]:
    """Return the memory mappings of this process that cover an address range. Adjacent mappings of one file are merged
    into one entry.
    """
    parts: list[_Mapped] = []
    at, end = address, address + length
    for line in MAPS.read_text().splitlines():
        place, _, offset, device, inode, *path = line.split(maxsplit=5)
        begin, until = (int(each, 16) for each in place.split("-"))
        if until <= at or at >= end:
            continue
        if begin > at or inode == "0":
            raise _unshareable("the CPU offloading buffer is not shared memory")
        major, minor = (int(each, 16) for each in device.split(":"))
        file = (major, minor, int(inode))
        part = _Mapped(at, min(until, end), int(offset, 16) + at - begin, file, path[0] if path else "")
        last = parts[-1] if parts else None
        if last is not None and last.file == file and last.offset + last.end - last.begin == part.offset:
            parts[-1] = last._replace(end=part.end)  # the kernel may split one file into several mappings
        else:
            parts.append(part)
        at = part.end
    if at < end:
        raise _unshareable("the CPU offloading buffer is not shared memory")
    return parts


def _open(part: _Mapped) -> int:
    """Open the file behind a memory mapping, and return a file descriptor. If the file has been unlinked, it is
    reopened through an existing descriptor in ``/proc/self/fd``.
    """
    for path in (Path(part.path), *DESCRIPTORS.iterdir()):
        with contextlib.suppress(OSError):
            status = path.stat()
            if (os.major(status.st_dev), os.minor(status.st_dev), status.st_ino) == part.file:
                return os.open(path, os.O_RDWR | os.O_CLOEXEC)
    raise _unshareable("the backing file was deleted and is no longer open", path=part.path)


def _unshareable(why: str, path: str = "") -> CheckFailed:
    return CheckFailed("shared_pool", f"the agent cannot map vLLM's CPU pool: {why}" + (path and f" ({path})"))
