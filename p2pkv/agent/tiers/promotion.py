"""Reads KV blocks from a lower storage tier (disk or shared storage) into the arena.

Each tier is exposed as a transport (:mod:`p2pkv.transport.base`), so its blocks are verified and delivered in the same
way as blocks from peers.

A storage read cannot be cancelled once it has started. If a read is still running at the request's deadline, its
destination arena slots are reported as unsafe to reuse until the read finishes.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Final, Generic

from p2pkv.ranges import Ranges
from p2pkv.store.arena import Arena
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.tier import B, LowerTier
from p2pkv.transport.base import PullRequest, PullResult
from p2pkv.transport.io_workers import IoWorkers
from p2pkv.types import Status

log = logging.getLogger(__name__)

RUN_BYTES: Final = 4 << 20
"""Target size in bytes of a batch of consecutive small blocks that one reader thread reads sequentially."""
REPORT_S: Final = 0.05
"""Seconds between progress reports while a thread reads a batch of blocks. Without the reports, the fetch would treat a
slow but working tier as stalled.
"""
LEASE_MARGIN_S: Final = 1.0
LATE_S: Final = 1.0
"""Minimum time in seconds that a read must run before it is recorded as a timeout of the storage tier. A read that only
exceeds a shorter request deadline does not count against the tier's health.
"""
SHUTDOWN_TIMEOUT_S: Final = 5.0
"""Seconds that shutdown waits for a tier's reads and writes before it abandons them."""
DELETE_THREADS: Final = 4
DELETING_MAX: Final = 256
"""Maximum number of corrupt blocks queued for deletion. A corrupt block that does not fit in the queue is deleted the
next time it is read.
"""


async def shutdown_pool(threads: ThreadPoolExecutor) -> None:
    """Shut down a thread pool, waiting at most :data:`SHUTDOWN_TIMEOUT_S` seconds. The wait is bounded because I/O on a
    network file system can hang.
    """
    ending = asyncio.get_running_loop().create_task(asyncio.to_thread(threads.shutdown, cancel_futures=True))
    await asyncio.wait([ending], timeout=SHUTDOWN_TIMEOUT_S)


class TierTransport(Generic[B]):
    """A transport that reads KV blocks from a lower storage tier. Runs on the event loop, and performs the reads in a
    thread pool.

    Args:
        name: the name of the storage tier.
        threads: the maximum number of concurrent reads.
        on_clear: callback invoked once all reads that outlived a request have finished. It receives a token that
            identifies the arena slots of those reads, which are now safe to reuse.
        on_read: callback invoked with the namespace and hashes of the blocks that a request has read.
    """

    def __init__(
        self,
        name: str,
        tier: LowerTier[B],
        io: IoWorkers,
        arena: Arena,
        *,
        threads: int,
        on_clear: Callable[[tuple[str, int]], None],
        on_read: Callable[[int, Sequence[bytes]], None] = lambda namespace, keys: None,
    ) -> None:
        self._on_read = on_read
        self.name = name
        self.tier = tier
        self._io = io
        self._arena = arena
        self._threads = ThreadPoolExecutor(threads, thread_name_prefix=f"p2pkv-{name}")
        self._on_clear = on_clear
        self._tokens = itertools.count(1)
        self._delete_threads = ThreadPoolExecutor(DELETE_THREADS, thread_name_prefix=f"p2pkv-{name}-bad")
        self._deleting: set[tuple[int, bytes]] = set()

    async def start(self) -> None:
        """Do nothing: this transport needs no startup."""

    async def stop(self) -> None:
        """Stop the transport, waiting a bounded time for in-flight reads and deletes to finish."""
        await asyncio.gather(shutdown_pool(self._threads), shutdown_pool(self._delete_threads))

    async def pull(self, request: PullRequest) -> PullResult:
        """Read the requested KV blocks from the storage tier into their arena slots."""
        count = len(request.hashes)
        if self.tier.paused:
            return PullResult(bytes([Status.MISS]) * count, 0, "the tier is paused after errors")
        pinned = self.tier.pin(request.namespace, request.hashes, request.deadline_s + LEASE_MARGIN_S)
        blocks = [
            None if (request.namespace, key) in self._deleting else block
            for key, block in zip(request.hashes, pinned.blocks, strict=False)
        ]
        pull = _Pull(request, blocks, self.tier, self._arena, self._io, self._delete_corrupt)
        loop, until = asyncio.get_running_loop(), time.monotonic() + request.deadline_s
        progress = asyncio.Event()
        for i in range(pinned.considered, count):  # other reads have used up the tier's pin limit
            pull.statuses[i] = Status.BUSY
        wake = partial(loop.call_soon_threadsafe, progress.set)
        reads: dict[Future[None], list[int]] = {}
        for run in _runs(blocks):
            read = self._threads.submit(pull.read, run, wake)
            reads[read] = run
            read.add_done_callback(lambda _: wake())
        request.cancel.on_cancel(progress.set)
        verifications = []
        while reads and not request.cancel.cancelled and (left_s := until - time.monotonic()) > 0:
            timer = loop.call_later(left_s, progress.set)
            await progress.wait()
            timer.cancel()
            progress.clear()
            for read in [read for read in reads if read.done()]:
                del reads[read]
                read.result()
            if found := pull.take_found():
                verifications.append(loop.create_task(pull.verify(found)))
        pull.ended = True
        late = {read: run for read, run in reads.items() if not read.cancel() and not read.done()}
        for verification in verifications:
            await verification
        token = next(self._tokens) if late else 0
        waiting = set(late)
        if late and not request.cancel.cancelled:
            if request.deadline_s >= LATE_S:
                self.tier.record_timeout()
            else:
                loop.call_later(LATE_S - request.deadline_s, lambda: self.tier.record_timeout() if waiting else None)

        def on_late(read: Future[None]) -> None:
            waiting.discard(read)
            if not waiting:
                self.tier.release(pinned.lease_id)
                self._on_clear((self.name, token))

        for read in late:
            read.add_done_callback(lambda read: loop.call_soon_threadsafe(partial(on_late, read)))
        if not late:
            self.tier.release(pinned.lease_id)
        unsafe = Ranges.of(i for run in late.values() for i in run if i not in pull.settled)
        for run in reads.values():
            for i in run:
                if i not in pull.settled:
                    pull.statuses[i] = Status.TIMEOUT
        self._on_read(request.namespace, [request.hashes[i] for i in sorted(pull.settled)])
        return PullResult(bytes(pull.statuses), pull.bytes_moved, "", unsafe, token, pull.waited_s)

    def _delete_corrupt(self, namespace: int, key: bytes) -> None:
        """Delete a corrupt block from the storage tier in the background.

        Only one delete is queued per block, because a second delete could remove a valid copy written in the meantime.
        Until the delete completes, reads of the block miss, and the tier does not rewrite the block because its key
        still exists.
        """
        if (namespace, key) in self._deleting or len(self._deleting) >= DELETING_MAX:
            return

        def on_deleted(deleted: asyncio.Future[None]) -> None:
            self._deleting.remove((namespace, key))
            if not deleted.cancelled() and deleted.exception() is not None:
                log.error("cannot delete a corrupt block from a lower tier: %r", deleted.exception())

        with contextlib.suppress(RuntimeError):  # the threads have been stopped
            deleted = asyncio.get_running_loop().run_in_executor(
                self._delete_threads, self.tier.discard_corrupt, namespace, key
            )
            self._deleting.add((namespace, key))
            deleted.add_done_callback(on_deleted)

    def setup_s(self, node: int) -> float:
        """Return the connection setup time in seconds, which is always 0 for a disk or shared storage tier."""
        return 0.0

    async def prepare(self, node: int) -> None:
        """Do nothing: a lower tier needs no connection setup."""

    def peer_gone(self, node: int) -> None:
        """Do nothing: this transport has no per-peer state."""


class _Pull(Generic[B]):
    """The state of one request to read KV blocks from a lower storage tier. The blocks are read into arena slots,
    verified, and copied to their destination.
    """

    def __init__(
        self,
        request: PullRequest,
        blocks: Sequence[B | None],
        tier: LowerTier[B],
        arena: Arena,
        io: IoWorkers,
        on_corrupt: Callable[[int, bytes], None],
    ) -> None:
        self._request = request
        self._blocks = blocks
        self._tier = tier
        self._arena = arena
        self._io = io
        self._on_corrupt = on_corrupt
        self._began = time.monotonic()
        self.statuses = [Status.MISS] * len(blocks)
        self._found: deque[tuple[int, bytes]] = deque()
        self.settled: set[int] = set()
        self.bytes_moved = 0
        self.waited_s = 0.0
        self.ended = False
        """Whether the read request has ended. Once this is set, reader threads do not start reading any more blocks."""

    def read(self, run: Sequence[int], wake: Callable[[], object]) -> None:
        """Read a batch of blocks into their arena slots, calling ``wake`` periodically to report progress. Runs in a
        reader thread.
        """
        report_at = time.monotonic() + REPORT_S
        for i in run:
            block, slot = self._blocks[i], self._request.slots[i]
            assert block is not None and slot is not None  # runs contain only blocks that the tier has
            if self.ended or self._tier.paused:
                break
            if checksum := self._tier.read(block, self._arena.view(slot.offset, slot_bytes_for(slot.length))):
                self._found.append((i, checksum))
            if (now := time.monotonic()) >= report_at and not self.ended:
                report_at = now + REPORT_S
                wake()

    def take_found(self) -> list[tuple[int, bytes]]:
        """Return the (index in the request, checksum) pair of each block that was read from the tier since the last
        call.
        """
        return [self._found.popleft() for _ in range(len(self._found))]

    async def verify(self, found: list[tuple[int, bytes]]) -> None:
        """Verify the checksums of blocks that were read. Commit the intact ones, and delete the corrupt ones."""
        found.sort()
        read = Ranges.of(i for i, _ in found)
        request = self._request
        self.waited_s = self.waited_s or time.monotonic() - self._began
        verified = await self._io.verify(
            *request.select(read),
            b"".join(checksum for _, checksum in found),
            deadline_s=max(0.0, self._began + request.deadline_s - time.monotonic()),
        )
        statuses = bytearray(verified.statuses)
        for n, i in enumerate(read):
            if statuses[n] == Status.REJECTED:
                statuses[n] = Status.MISS
                self._on_corrupt(request.namespace, request.hashes[i])
            self.statuses[i] = Status(statuses[n])
        self.settled.update(read)
        self.bytes_moved += len(read) * request.slots.block_bytes
        request.on_progress(read, bytes(statuses), verified.placed, self.bytes_moved)


def _runs(blocks: Sequence[B | None]) -> Iterator[list[int]]:
    """Group the indices of the blocks found in the tier into batches of about :data:`RUN_BYTES` bytes. Each batch is
    read by one thread.
    """
    run: list[int] = []
    size = 0
    for i, block in enumerate(blocks):
        if block is not None:
            run.append(i)
            size += block.length
            if size >= RUN_BYTES:
                yield run
                run, size = [], 0
    if run:
        yield run
