"""Reads ranges of blocks from shared storage. Each block is an object, which a Python thread requests on its own.

All reads share one queue, which is served in order. A long prompt has thousands of objects, so it meets the storage's
rare delays. An object that takes much longer than the others is therefore *hedged*: requested again, while the first
request continues. The first response wins.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final

from p2pkv.file_threads import FileThreads
from p2pkv.store.base import BlockRange
from p2pkv.store.shared.blocks import SharedBlock, SharedStore
from p2pkv.store.shared.concurrency import Concurrency, limits_for
from p2pkv.store.shared.destination import Destination, Superseded
from p2pkv.store.tier import REPORT_BYTES, RangeRead, ReadState, has_ended
from p2pkv.types import CHECKSUM_BYTES

log = logging.getLogger(__name__)

STARTING_MAX: Final = 2
"""Number of threads that are woken at a time. Each wakes further ones, which keeps that work off the event loop."""
THREAD_BYTES: Final = 4 << 20
"""From a storage without notable latency, a read gets one thread for every this many bytes."""
CHECK_S: Final = 0.05
HEDGE_FACTOR: Final = 3
HEDGE_S_MIN: Final = 0.2
"""A request is hedged after ``HEDGE_FACTOR`` times the typical duration, but not before this many seconds."""
HEDGE_S_FIRST: Final = 1.0
"""Seconds after which a request is hedged while no duration is known."""
FIRST_HEDGES_MAX: Final = 2
"""Number of hedges in flight while no duration is known. The link may be slow, and more would delay every block."""
HEDGES_PER_BLOCK_MAX: Final = 2
HEDGE_SHARE: Final = 0.1
HEDGE_BURST: Final = 16
"""Each block that arrives earns ``HEDGE_SHARE`` hedges, up to this many. That spares a storage that is slow overall."""
HEDGE_THREADS: Final = 64
"""Number of threads for hedges, and for the requests that have lost but not yet ended."""


@dataclass(eq=False, slots=True)
class _Transfer:
    """A block in flight, with its running requests."""

    read: _Read
    position: int
    block: SharedBlock
    destination: Destination
    began_at: float
    requested_at: float
    requests: int = 1
    hedges: int = 0


class SharedReader:
    """Shared storage's :class:`~p2pkv.store.tier.TierReader`.

    Args:
        threads: the number of blocks that are read at a time, or 0 to adapt it to the storage.
    """

    def __init__(self, store: SharedStore, memory: memoryview, threads: int) -> None:
        self._store = store
        self._memory = memory
        limits, _ = limits_for(threads, is_parallel=store.objects.is_parallel)
        self.concurrency = Concurrency(limits)
        self._threads = ThreadPoolExecutor(limits.blocks_max + HEDGE_THREADS, thread_name_prefix="p2pkv-shared")
        self._timer: asyncio.TimerHandle | None = None
        self._lock = threading.Lock()  # guards all that follows, and the states of the reads
        self._reads = deque[_Read]()  # those that may have queued blocks
        self._transfers: dict[_Transfer, None] = {}  # oldest first
        self._requests = 0
        self._starting = 0
        self._crowded_at = -math.inf  # when a block last began beyond the minimum concurrency
        self._hedge_budget = float(HEDGE_BURST)

    def start(self, slots: BlockRange, wanted: bytes, ttl_s: float, on_report: Callable[[], None]) -> RangeRead:
        read = _Read(slots, wanted, on_report, self._lock, self._is_receiving)
        with self._lock:
            self._reads.append(read)
        self._wake_thread()
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(CHECK_S, self._check)
        return read

    async def stop(self, timeout_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        ending = asyncio.create_task(FileThreads("stop").run(self._threads.shutdown, cancel_futures=True))
        await asyncio.wait([ending], timeout=timeout_s)

    def _is_receiving(self) -> bool:
        with self._lock:
            return any(transfer.destination.is_arriving for transfer in self._transfers)

    # ---- the queue

    def _next_read(self) -> _Read | None:
        """Return the oldest read with a queued block, if the window has room for it. The caller holds the lock."""
        while self._reads and ReadState.QUEUED not in self._reads[0].states:
            self._reads.popleft()
        if self._reads and len(self._transfers) < self.concurrency.limit(self._reads[0].slots.block_bytes):
            return self._reads[0]
        return None

    def _take(self) -> _Transfer | None:
        """Put the next queued block in flight. The caller holds the lock."""
        read = self._next_read()
        if read is None:
            return None
        position = read.states.index(ReadState.QUEUED)
        read.states[position] = ReadState.READING
        slot = read.slots[position]
        assert slot is not None  # every block of a pull has a slot
        block = SharedBlock(slot.namespace, slot.key, slot.length)
        destination = Destination(self._memory[slot.offset : slot.offset + block.length])
        now = time.monotonic()
        if self.concurrency.begin():
            self._crowded_at = now
        transfer = _Transfer(read, position, block, destination, began_at=now, requested_at=now)
        self._transfers[transfer] = None
        self._requests += 1
        return transfer

    # ---- the threads

    def _needs_threads(self, read: _Read) -> bool:
        """Return whether further threads are likely to speed up a read. Needs no lock."""
        block_bytes = read.slots.block_bytes
        threads = len(self._transfers) + self._starting
        if self._starting >= STARTING_MAX or threads >= self.concurrency.limit(block_bytes):
            return False
        has_bytes_to_share = threads * THREAD_BYTES < len(read.states) * block_bytes
        is_latency_known = self.concurrency.typical_s(block_bytes) > 0
        return has_bytes_to_share or not is_latency_known or threads < self.concurrency.hiding_latency(block_bytes)

    def _wake_thread(self) -> bool:
        """Wake another thread, and return True, if it would find a block to read."""
        with self._lock:
            if self._starting >= STARTING_MAX or self._next_read() is None:
                return False
            self._starting += 1
        # The reader has stopped, or the process has reached its limit of threads. Then a running one takes the job.
        with contextlib.suppress(RuntimeError):
            self._threads.submit(self._on_woken)
        return True

    def _on_woken(self) -> None:
        with self._lock:
            self._starting -= 1
            transfer = self._take()
        self._work(transfer)

    def _work(self, transfer: _Transfer | None) -> None:
        """Request a block, and then queued blocks for as long as the window has room."""
        while transfer is not None:
            for _ in range(STARTING_MAX):
                if not self._needs_threads(transfer.read) or not self._wake_thread():
                    break
            transfer = self._request(transfer)

    def _request(self, transfer: _Transfer) -> _Transfer | None:
        """Send one request for a block, and return the block that this thread reads next."""
        checksum = b""
        has_won = False
        errors: list[Exception] = []
        try:
            if not self._store.paused:
                checksum = self._store.read(transfer.block, transfer.destination, on_error=errors.append)
                has_won = not errors
        except Superseded:
            pass
        except Exception as error:  # the slot would otherwise stay quarantined
            log.exception("cannot read a block from the shared storage")
            errors.append(error)
        with self._lock:
            self._requests -= 1
            transfer.requests -= 1
            is_decided = has_won or not transfer.requests
            if is_decided and transfer in self._transfers:
                self._finish(transfer, checksum, errors[0] if errors else None)
            return self._take()

    def _finish(self, transfer: _Transfer, checksum: bytes, error: Exception | None) -> None:
        """Settle a block that one request has won, or whose requests have all ended. The caller holds the lock."""
        if not transfer.destination.is_claimed:
            transfer.destination.claim()  # a request that could not start a thread leaves its ranges queued
        now = time.monotonic()
        read = transfer.read
        if checksum:
            self.concurrency.on_transferred(transfer.block.length, now - transfer.began_at, now)
            self._hedge_budget = min(self._hedge_budget + HEDGE_SHARE, HEDGE_BURST)
        elif error is not None:
            self.concurrency.on_failed(transfer.block.length, now)
        self.concurrency.end()
        del self._transfers[transfer]
        may_retry = self._crowded_at >= transfer.began_at  # later requests slow down the first ones too
        if error is not None and not may_retry:
            self._store.backoff.record_failure("read", error)
        elif error is not None and not read.is_cancelled:
            # Each error halves the window, so the retries end when it has reached its minimum.
            self._store.record_retry(error)
            read.states[transfer.position] = ReadState.QUEUED
            self._reads.appendleft(read)
            return
        read.settle(transfer.position, checksum, now)

    # ---- hedging

    def _check(self) -> None:
        """Hedge the overdue requests. Runs on the event loop while any block is queued or in flight."""
        with self._lock:
            overdue = self._take_overdue(time.monotonic())
            is_busy = bool(self._transfers or self._reads)
        for transfer in overdue:
            with contextlib.suppress(RuntimeError):  # see _wake_thread()
                self._threads.submit(self._work, transfer)
        self._wake_thread()
        self._timer = asyncio.get_running_loop().call_later(CHECK_S, self._check) if is_busy else None

    def _take_overdue(self, now: float) -> list[_Transfer]:
        """Count another request for each block that needs and may have one. The caller holds the lock."""
        overdue = []
        for transfer in self._transfers:
            has_thread = self._requests - len(self._transfers) < HEDGE_THREADS
            if self._hedge_budget < 1 or not has_thread or now - transfer.began_at < HEDGE_S_MIN:
                break
            if self._needs_hedge(transfer, now):
                self._hedge_budget -= 1
                self._requests += 1
                self._store.counters.repeated_requests += 1
                transfer.requests += 1
                transfer.hedges += 1
                transfer.requested_at = now
                overdue.append(transfer)
        return overdue

    def _needs_hedge(self, transfer: _Transfer, now: float) -> bool:
        if transfer.read.is_cancelled or transfer.hedges >= HEDGES_PER_BLOCK_MAX or transfer.destination.is_claimed:
            return False
        if transfer.destination.is_being_written:  # a hedge would have to wait for that write
            return False
        typical_s = self.concurrency.typical_s(transfer.block.length)
        if not typical_s and self._requests - len(self._transfers) >= FIRST_HEDGES_MAX:
            return False
        patience_s = HEDGE_FACTOR * typical_s if typical_s else HEDGE_S_FIRST
        return now - transfer.requested_at >= max(patience_s, HEDGE_S_MIN)


class _Read:
    """A :class:`~p2pkv.store.tier.RangeRead` from shared storage. ``lock`` is the reader's."""

    def __init__(
        self,
        slots: BlockRange,
        wanted: bytes,
        on_report: Callable[[], None],
        lock: threading.Lock,
        is_receiving: Callable[[], bool],
    ) -> None:
        self.is_receiving = is_receiving
        self._on_report = on_report
        self._loop = asyncio.get_running_loop()
        self._lock = lock
        self._unreported_bytes = 0
        self.slots = slots
        self.states = bytearray(wanted)  # MISSING or QUEUED
        self.is_cancelled = False
        self.checksums = bytearray(len(slots) * CHECKSUM_BYTES)
        self.first_block_at = 0.0

    def poll(self) -> bytes:
        return bytes(self.states)

    def cancel(self) -> None:
        with self._lock:
            self.is_cancelled = True
            self.states = self.states.replace(bytes([ReadState.QUEUED]), bytes([ReadState.CANCELLED]))

    def settle(self, position: int, checksum: bytes, now: float) -> None:
        """Record a block's checksum, or ``b""`` for a miss. The caller holds the lock."""
        if checksum:
            self.checksums[position * CHECKSUM_BYTES : (position + 1) * CHECKSUM_BYTES] = checksum
            self.first_block_at = self.first_block_at or now
            self._unreported_bytes += self.slots.block_bytes
        self.states[position] = ReadState.READ if checksum else ReadState.MISSING
        if self._unreported_bytes >= REPORT_BYTES or has_ended(self.states):
            self._unreported_bytes = 0
            with contextlib.suppress(RuntimeError):  # the event loop has closed
                self._loop.call_soon_threadsafe(self._on_report)
