"""Maps engines' shared memory regions from file descriptors. A region stays mapped until all LOAD and STORE requests
that use it have finished.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import logging
import mmap
import os
import stat
from array import array
from bisect import bisect_right
from collections.abc import Sequence
from operator import add, mul
from typing import Final

from p2pkv import _native, memfd
from p2pkv.errors import Busy, InvalidArgument
from p2pkv.wire.engine import MapRegion

log = logging.getLogger(__name__)

DESCRIPTORS_HINT: Final = "Raise the agent's open file limit: ulimit -n, or LimitNOFILE= for systemd."
PREFAULT_BYTES: Final = 4 << 20
"""Bytes to map at once. The kernel locks the agent's address space meanwhile, for about a millisecond."""


class MappedRegion:
    """An engine's shared memory: equal-sized slots in one or more files. No slot spans two files."""

    def __init__(self, fds: Sequence[int], request: MapRegion) -> None:
        """Map the region from ``fds``, one per file. The caller keeps ownership of the descriptors.

        Raises:
            InvalidArgument: a file cannot be mapped, or is smaller than the request declares.
            Busy: the agent is out of file descriptors.
        """
        self.slot_bytes = request.slot_bytes
        counts = (request.slots, *request.more)
        self.slots = sum(counts)
        self._maps: list[mmap.mmap] = []
        try:
            for fd, slots in zip(fds, counts, strict=True):
                self._maps.append(_map(fd, request.offset if not self._maps else 0, slots * request.slot_bytes))
        except BaseException:
            self._unmap()
            raise
        self._firsts = [0, *itertools.accumulate(counts[:-1])]
        """Index of the first slot in each of the shared memory region's backing files."""
        # For each file, the address that slot 0 would have if the mapping extended back that far.
        self._bases = [
            _native.address_of(mapped) - first * self.slot_bytes
            for mapped, first in zip(self._maps, self._firsts, strict=True)
        ]
        self.copies = 0
        """The number of running copies from the arena into this region. Each holds one of the engine's leases."""
        self._users = 0
        self._idle = asyncio.Event()
        self._idle.set()
        self._closing = False
        self._unmapping: asyncio.Future[None] | None = None
        self._failed = False
        self._resident = all(map(_is_resident, fds))
        self.prefaulting: asyncio.Task[None] | None = None

    def prefault(self) -> None:
        """Start mapping the region's pages in the background. Otherwise page faults slow an engine's first loads down
        by a third. Pages that the engine has not allocated are left alone, because the agent would be charged for them.
        """
        if self._resident:
            self.acquire()
            self.prefaulting = asyncio.create_task(self._prefault())
            self.prefaulting.add_done_callback(lambda _: self.release())

    async def _prefault(self) -> None:
        for address, length in [(_native.address_of(mapped), len(mapped)) for mapped in self._maps]:
            for at in range(0, length, PREFAULT_BYTES):
                error = await asyncio.to_thread(_native.populate, address + at, min(PREFAULT_BYTES, length - at))
                if error or self._closing:
                    return

    def addresses(self, slots: Sequence[int]) -> array[int]:
        """Return the start address of each slot.

        Raises:
            InvalidArgument: a slot is outside the region, or the region is being unmapped.
        """
        if self._closing:
            raise InvalidArgument("the engine's shared memory region is being unmapped")
        if slots and max(slots) >= self.slots:
            raise InvalidArgument(
                "a requested slot is outside the engine's shared memory region", slot=max(slots), slots=self.slots
            )
        # Nested ``map`` calls keep the loop over thousands of slots in C.
        files = map(bisect_right, itertools.repeat(self._firsts[1:]), slots)
        bases = map(self._bases.__getitem__, files) if len(self._bases) > 1 else itertools.repeat(self._bases[0])
        return array("Q", map(add, bases, map(mul, slots, itertools.repeat(self.slot_bytes))))

    def fail(self) -> None:
        """Log a warning, once per region, that a page of the engine's shared memory is inaccessible.

        The engine itself receives only a failure status for the affected blocks.
        """
        if not self._failed:
            self._failed = True
            hint = "The file was truncated, or its file system is full: see df -h /dev/shm (docker run --shm-size)."
            log.warning("KV loads and stores fail: the agent cannot access part of an engine's shared memory. %s", hint)

    def acquire(self) -> None:
        """Take a reference that keeps the shared memory region mapped until :meth:`release` is called."""
        self._users += 1
        self._idle.clear()

    def release(self) -> None:
        """Release a reference to the shared memory region. The region can be unmapped once no references remain."""
        self._users -= 1
        if not self._users:
            self._idle.set()

    async def close(self) -> None:
        """Wait until no LOAD or STORE request uses the shared memory region, then unmap it. The wait is bounded by the
        deadlines of those requests.

        Unmapping runs in a separate thread because it can be slow. If the engine has exited, unmapping also frees the
        memory, which takes 0.2 s per GiB.
        """
        self._closing = True
        while self._users:  # another user may have started before this task woke up
            await self._idle.wait()
        if self._unmapping is None:
            self._unmapping = asyncio.get_running_loop().run_in_executor(None, self._unmap)
        await asyncio.shield(self._unmapping)  # unmapping continues if this caller is cancelled

    def _unmap(self) -> None:
        while self._maps:
            self._maps.pop().close()


def _is_resident(fd: int) -> bool:
    """Return whether a file is in memory, and has all its pages allocated."""
    try:
        memfd.get_seals(fd)  # only tmpfs and hugetlbfs have seals
    except OSError:
        return False
    status = os.fstat(fd)
    return status.st_blocks * 512 >= status.st_size


def _map(fd: int, offset: int, length: int) -> mmap.mmap:
    """Map ``length`` bytes of a file, starting at ``offset``, for reading and writing."""
    status = os.fstat(fd)
    if not stat.S_ISREG(status.st_mode):
        raise InvalidArgument(
            "cannot map the engine's shared memory: it must be a memfd or a file", mode=oct(status.st_mode)
        )
    if length == 0 or offset + length > status.st_size:
        raise InvalidArgument(
            "the engine's shared memory file is smaller than the declared size",
            needs=offset + length,
            has=status.st_size,
            hint="Give the file its full size (ftruncate) before mapping it.",
        )
    if offset % mmap.ALLOCATIONGRANULARITY:
        raise InvalidArgument(
            "the offset into the engine's shared memory file is not a multiple of the OS page size", offset=offset
        )
    try:
        return memfd.map_blocks(fd, length, offset=offset)
    except (OSError, ValueError, OverflowError) as error:
        if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):  # mmap duplicates the fd
            raise Busy("the agent is out of file descriptors", hint=DESCRIPTORS_HINT) from error
        raise InvalidArgument(
            "the engine's shared memory cannot be mapped for reading and writing", reason=error
        ) from error
