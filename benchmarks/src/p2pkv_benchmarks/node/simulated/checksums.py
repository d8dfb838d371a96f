"""Simulated checksum threads. The real ones would read every block, and so allocate the whole arena."""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from p2pkv import _native
from p2pkv.types import CHECKSUM_BYTES, Status
from p2pkv_benchmarks.node.simulated.hardware import Channel, sleep_until

CHECKSUM: Final = b"\1" * CHECKSUM_BYTES
OFFSET_BYTES: Final = 8
DRAIN_JOBS_MAX: Final = 4_096

Result = tuple[int, bytes, bytes, bytes]


class ChecksumThreads:
    """A replacement for :class:`p2pkv._native.Workers`, for which every block has the same checksum."""

    def __init__(self, bytes_per_s: float) -> None:
        self._cores = Channel(bytes_per_s)
        self._thread = ThreadPoolExecutor(1)
        self._results = deque[Result]()
        self.fd, self._notify_fd = os.pipe()
        os.set_blocking(self.fd, False)

    def submit_blocks(self, job: int, work: int, to: bytes, source: bytes, length: int, *unused: float) -> None:
        """Queue a job that copies or checksums the blocks at the offsets in ``source``."""
        count = memoryview(source).nbytes // OFFSET_BYTES
        self._queue(count * length, lambda: (job, b"\1" * count, CHECKSUM * count, b""))

    def verify(
        self,
        job: int,
        store: _native.Store,
        arena: int,
        blocks: _native.BlockRange,
        places: bytes,
        checksums: bytes,
        deadline_s: float,
    ) -> None:
        """Queue a job that commits received blocks."""

        def commit() -> Result:
            store.commit_range(blocks, bytes(checksums), time.monotonic())
            return job, bytes(len(blocks)), b"", bytes([Status.OK]) * len(blocks)

        self._queue(len(blocks) * blocks.block_bytes, commit)

    def drain(self) -> list[Result]:
        """Return the results of finished jobs."""
        try:
            notifications = os.read(self.fd, DRAIN_JOBS_MAX)
        except BlockingIOError:
            return []
        return [self._results.popleft() for _ in notifications]

    def stop(self) -> None:
        """Finish the queued jobs."""
        self._thread.shutdown()

    def _queue(self, size_bytes: int, finish: Callable[[], Result]) -> None:
        ends_at = self._cores.enqueue(size_bytes, time.monotonic())

        def run() -> None:
            sleep_until(ends_at)
            self._results.append(finish())
            os.write(self._notify_fd, b"\0")

        self._thread.submit(run)
