"""Connects the native threads that read the disk tier to the event loop."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from functools import partial

from p2pkv import _native
from p2pkv.store.backoff import ERRORS_IN_A_ROW
from p2pkv.store.base import BlockRange
from p2pkv.store.disks import Disks
from p2pkv.store.tier import REPORT_BYTES, RangeRead, has_ended


class DiskReader:
    """The disk tier's :class:`~p2pkv.store.tier.TierReader`. Each disk reads up to ``threads`` blocks at a time."""

    def __init__(self, disks: Disks, memory: memoryview, threads: int) -> None:
        self._disks = disks.all
        self._threads = _native.DiskReaders(disks.files, memory, threads, REPORT_BYTES, ERRORS_IN_A_ROW)
        self._jobs = itertools.count()
        self._on_report: dict[int, Callable[[], None]] = {}
        asyncio.get_running_loop().add_reader(self._threads.fd, self._report)

    def start(self, slots: BlockRange, wanted: bytes, ttl_s: float, on_report: Callable[[], None]) -> RangeRead:
        job, usable = next(self._jobs), bytes([not disk.paused for disk in self._disks])
        read = self._threads.start(job, slots, wanted, usable, ttl_s)
        self._on_report[job] = on_report
        return _Read(read, partial(self._poll, job, read), partial(self._threads.cancel, read))

    def _poll(self, job: int, read: _native.DiskRead) -> bytes:
        states = self._threads.states(read)
        if has_ended(states):
            self._on_report.pop(job, None)
        for disk in self._disks:
            disk.record_results()
        return states

    def _report(self) -> None:
        for job in self._threads.drain():
            if on_report := self._on_report.get(job):
                on_report()

    async def stop(self, timeout_s: float) -> None:
        asyncio.get_running_loop().remove_reader(self._threads.fd)
        if not await asyncio.to_thread(self._threads.stop, timeout_s):
            _native.never_free(self._threads)


class _Read:
    """A :class:`~p2pkv.store.tier.RangeRead` from the disks."""

    def __init__(self, read: _native.DiskRead, poll: Callable[[], bytes], cancel: Callable[[], None]) -> None:
        self._read = read
        self.checksums = read.checksums
        self.poll = poll
        self.cancel = cancel

    def is_receiving(self) -> bool:
        return False  # a slow read looks like a hung one

    @property
    def first_block_at(self) -> float:
        return self._read.first_block_at
