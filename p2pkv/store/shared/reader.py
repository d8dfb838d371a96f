"""Reads ranges of blocks from shared storage. Each block is an object, which a Python thread requests on its own."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

from p2pkv.file_threads import FileThreads
from p2pkv.store.base import BlockRange
from p2pkv.store.shared.blocks import SharedBlock, SharedStore
from p2pkv.store.tier import REPORT_BYTES, RangeRead, ReadState, has_ended
from p2pkv.types import CHECKSUM_BYTES

log = logging.getLogger(__name__)

THREAD_BYTES: Final = 4 << 20
"""A read gets one thread for every this many bytes."""


class SharedReader:
    """Shared storage's :class:`~p2pkv.store.tier.TierReader`. It reads up to ``threads`` blocks at a time."""

    def __init__(self, store: SharedStore, memory: memoryview, threads: int) -> None:
        self._store = store
        self._memory = memory
        self._threads_max = threads
        self._threads = ThreadPoolExecutor(threads, thread_name_prefix="p2pkv-shared")

    def start(self, slots: BlockRange, wanted: bytes, ttl_s: float, on_report: Callable[[], None]) -> RangeRead:
        read = _Read(self._store, self._memory, slots, wanted, on_report)
        threads = min(self._threads_max, len(slots), -(-len(slots) * slots.block_bytes // THREAD_BYTES))
        read.workers.extend(self._threads.submit(read.run) for _ in range(threads))
        return read

    async def stop(self, timeout_s: float) -> None:
        ending = asyncio.create_task(FileThreads("stop").run(self._threads.shutdown, cancel_futures=True))
        await asyncio.wait([ending], timeout=timeout_s)


class _Read:
    """A :class:`~p2pkv.store.tier.RangeRead` from shared storage."""

    def __init__(
        self, store: SharedStore, memory: memoryview, slots: BlockRange, wanted: bytes, on_report: Callable[[], None]
    ) -> None:
        self._store = store
        self._memory = memory
        self._slots = slots
        self._on_report = on_report
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._states = bytearray(wanted)  # MISSING or QUEUED
        self._unreported_bytes = 0
        self.workers: list[Future[None]] = []
        self.checksums = bytearray(len(slots) * CHECKSUM_BYTES)
        self.first_block_at = 0.0

    def poll(self) -> bytes:
        return bytes(self._states)

    def cancel(self) -> None:
        with self._lock:
            self._states = self._states.replace(bytes([ReadState.QUEUED]), bytes([ReadState.CANCELLED]))
        for worker in self.workers:
            worker.cancel()

    def run(self) -> None:
        """Read queued blocks until none is left. Runs in a reader thread."""
        while True:
            with self._lock:
                if (at := self._states.find(ReadState.QUEUED)) < 0:
                    return
                self._states[at] = ReadState.READING
            self._finish(at, b"" if self._store.paused else self._read(at))

    def _read(self, at: int) -> bytes:
        slot = self._slots[at]
        assert slot is not None  # every block of a pull has a slot
        try:
            return self._store.read(SharedBlock(slot.namespace, slot.key, slot.length), self._memory[slot.offset :])
        except Exception as error:  # the slot would otherwise stay quarantined
            log.exception("cannot read a block from the shared storage")
            self._store.backoff.record_failure("read", repr(error))
            return b""

    def _finish(self, at: int, checksum: bytes) -> None:
        with self._lock:
            if checksum:
                self.checksums[at * CHECKSUM_BYTES : (at + 1) * CHECKSUM_BYTES] = checksum
                self.first_block_at = self.first_block_at or time.monotonic()
                self._unreported_bytes += self._slots.block_bytes
            self._states[at] = ReadState.READ if checksum else ReadState.MISSING
            if self._unreported_bytes < REPORT_BYTES and not has_ended(self._states):
                return
            self._unreported_bytes = 0
        with contextlib.suppress(RuntimeError):  # the event loop has closed
            self._loop.call_soon_threadsafe(self._on_report)
