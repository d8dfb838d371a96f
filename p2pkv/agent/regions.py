"""Engine memory mapped by descriptor. A region is used by jobs and unmapped only when the last of them has ended."""

from __future__ import annotations

import asyncio
import errno
import itertools
import logging
import mmap
import os
import stat
from bisect import bisect_right
from collections.abc import Sequence
from typing import Final

from p2pkv import _native
from p2pkv.errors import Busy, InvalidArgument
from p2pkv.wire.engine import MapRegion

log = logging.getLogger(__name__)

DESCRIPTORS_HINT: Final = "Raise its limit: ulimit -n; LimitNOFILE= for systemd."


class MappedRegion:
    """One mapped region: slots of equal size, in one file or several, none across two."""

    def __init__(self, fds: Sequence[int], request: MapRegion) -> None:
        """Map it; ``fds``, one per file, stay the caller's.

        Raises:
            InvalidArgument: not shared memory, or smaller than it says.
            Busy: this process is out of descriptors.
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
        """The first slot of each file."""
        # Where slot 0 would lie, if what is in this file were all there is.
        self._bases = [
            _native.address_of(mapped) - first * self.slot_bytes
            for mapped, first in zip(self._maps, self._firsts, strict=True)
        ]
        self._users = 0
        self._idle = asyncio.Event()
        self._idle.set()
        self._closing = False
        self._unmapping: asyncio.Future[None] | None = None
        self._failed = False

    def addresses(self, slots: Sequence[int]) -> list[int]:
        """Where these slots begin.

        Raises:
            InvalidArgument: a slot is outside the region, or the region is being unmapped.
        """
        if self._closing:
            raise InvalidArgument("the region is being unmapped")
        if slots and max(slots) >= self.slots:
            raise InvalidArgument("a slot is outside its region", slot=max(slots), slots=self.slots)
        size = self.slot_bytes
        if len(self._bases) == 1:
            base = self._bases[0]
            return [base + slot * size for slot in slots]
        return [self._bases[bisect_right(self._firsts, slot) - 1] + slot * size for slot in slots]

    def fail(self) -> None:
        """Say, once, that a page of it could not be had. The engine only sees that blocks do not come."""
        if not self._failed:
            self._failed = True
            hint = "Its file was cut off, or its file system is full: see df -h /dev/shm (docker run --shm-size)."
            log.warning("a page of an engine's region cannot be had, and its blocks fail. %s", hint)

    def use(self) -> None:
        """Stay mapped until :meth:`leave`."""
        self._users += 1
        self._idle.clear()

    def leave(self) -> None:
        """A job has ended."""
        self._users -= 1
        if not self._users:
            self._idle.set()

    async def close(self) -> None:
        """Unmap once no job uses it (jobs have deadlines). In a thread: if the engine has gone, this frees its memory,
        which takes 0.2 s per GiB."""
        self._closing = True
        while self._users:  # another job may have begun before we hear that the last one has ended
            await self._idle.wait()
        if self._unmapping is None:
            self._unmapping = asyncio.get_running_loop().run_in_executor(None, self._unmap)
        await asyncio.shield(self._unmapping)  # who is cancelled here, or closes it again, finds it under way

    def _unmap(self) -> None:
        while self._maps:
            self._maps.pop().close()


def _map(fd: int, offset: int, length: int) -> mmap.mmap:
    """Map so much of a file for reading and writing."""
    status = os.fstat(fd)
    if not stat.S_ISREG(status.st_mode):
        raise InvalidArgument("a region must be a memfd or a file", mode=oct(status.st_mode))
    if length == 0 or offset + length > status.st_size:
        raise InvalidArgument(
            "a region is smaller than it says",
            needs=offset + length,
            has=status.st_size,
            hint="Give the file its full size (ftruncate) before mapping it.",
        )
    if offset % mmap.ALLOCATIONGRANULARITY:
        raise InvalidArgument("a region's offset is not a multiple of the page size", offset=offset)
    try:
        return mmap.mmap(fd, length, offset=offset)
    except (OSError, ValueError, OverflowError) as error:
        if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):  # a mapping keeps one
            raise Busy("the agent is out of descriptors", hint=DESCRIPTORS_HINT) from error
        raise InvalidArgument("a region cannot be mapped for reading and writing", reason=error) from error
