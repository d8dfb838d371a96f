"""Verifies the checksums of adopted blocks: those that an engine requests first, and the others in the background.

Until then, the store keeps a block out of the block directory and does not lease it to engines. Peers need not wait,
because they verify every block that they receive against the checksum that it was stored with.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from p2pkv.store.arena import Arena
from p2pkv.store.base import BlockRange
from p2pkv.store.dram import DramStore

log = logging.getLogger(__name__)

BATCH_BYTES: Final = 32 << 20
"""Bytes that a thread hashes at once, in about 10 ms. Requests take turns and check their deadlines between batches."""


class Verifier:
    """Verifies a store's adopted blocks on a thread pool, and deletes the corrupt ones. Used on the event loop.

    Args:
        on_dropped: callback invoked after corrupt blocks have been deleted.
        threads: the number of threads for requests. The background pass adds one.
    """

    def __init__(self, store: DramStore, arena: Arena, *, on_dropped: Callable[[], None], threads: int) -> None:
        self._core = store.core
        self._arena = arena
        self._on_dropped = on_dropped
        self._threads = threads
        self._pool = ThreadPoolExecutor(threads + 1, thread_name_prefix="p2pkv-verify")
        self._background: asyncio.Task[None] | None = None
        self._stopped = False
        self._reported = 0

    @property
    def pending(self) -> int:
        """The number of adopted blocks that have yet to be verified."""
        return self._core.unverified_blocks()

    @property
    def corrupt(self) -> int:
        """The number of adopted blocks that failed verification."""
        return self._core.corrupt_blocks()

    def start(self) -> None:
        """Start verifying all adopted blocks, most recently used first."""
        if self.pending:
            self._background = asyncio.get_running_loop().create_task(self._verify_all())

    async def stop(self) -> None:
        """Wait for the batches in flight. Afterwards, no thread reads the arena."""
        self._stopped = True
        if self._background is not None:
            await self._background
        await asyncio.to_thread(self._pool.shutdown)

    def verify(self, namespace: int, keys: Sequence[bytes], deadline: float) -> asyncio.Task[None] | None:
        """Start verifying the unverified blocks among ``keys``, or return None if there are none.

        Only each thread's first batch may start after the monotonic time ``deadline``.
        """
        if not self.pending or not (blocks := self._core.unverified(namespace, keys)):
            return None
        self._core.touch(namespace, keys, time.monotonic())  # no lease protects them from eviction yet
        return asyncio.get_running_loop().create_task(self._verify(blocks, deadline))

    async def _verify(self, blocks: BlockRange, deadline: float) -> None:
        size = max(1, BATCH_BYTES // blocks.block_bytes)
        batches = (blocks[first : first + size] for first in range(0, len(blocks), size))
        loop = asyncio.get_running_loop()

        async def take_batches() -> None:
            while not self._stopped and (batch := next(batches, None)):
                await loop.run_in_executor(self._pool, self._core.verify_range, self._arena.base_address, batch)
                if time.monotonic() >= deadline:
                    return

        await asyncio.gather(*(take_batches() for _ in range(self._threads)))
        self._report_corrupt()

    async def _verify_all(self) -> None:
        loop, began = asyncio.get_running_loop(), time.monotonic()
        while not self._stopped:
            more = await loop.run_in_executor(self._pool, self._core.verify_next, self._arena.base_address, BATCH_BYTES)
            self._report_corrupt()
            if not more:
                log.info("verified the adopted blocks in %.1f s: %d corrupt", time.monotonic() - began, self.corrupt)
                self._stopped = True
                self._pool.shutdown(wait=False)

    def _report_corrupt(self) -> None:
        if self._stopped or (corrupt := self.corrupt) == self._reported:
            return
        if not self._reported:
            log.error("adopted blocks failed checksum verification and were dropped: check this node's DIMMs")
        self._reported = corrupt
        self._on_dropped()
