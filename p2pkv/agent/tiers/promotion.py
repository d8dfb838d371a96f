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
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from operator import not_
from typing import Final

from p2pkv.file_threads import FileThreads
from p2pkv.ranges import EMPTY, Ranges
from p2pkv.store.tier import LowerTier, ReadState, TierReader, has_ended
from p2pkv.transport.base import PullRequest, PullResult
from p2pkv.transport.io_workers import IoWorkers
from p2pkv.types import CHECKSUM_BYTES, Status

log = logging.getLogger(__name__)

REPORT_S: Final = 0.05
"""Maximum interval in seconds between progress reports while blocks arrive. Without the reports, the fetch would treat
a slow but working tier as stalled.
"""
LEASE_MARGIN_S: Final = 1.0
LATE_S: Final = 1.0
"""Minimum time in seconds that a read must run before it is recorded as a timeout of the storage tier. A read that only
exceeds a shorter request deadline does not count against the tier's health.
"""
SHUTDOWN_TIMEOUT_S: Final = 5.0
"""Seconds that shutdown waits for a tier's reads and writes before it abandons them."""
CALL_THREADS: Final = 8
"""Number of threads for a tier's deletions, listings and other calls that do not transfer blocks."""
DELETE_THREADS: Final = 4
DELETING_MAX: Final = 256
"""Maximum number of corrupt blocks queued for deletion. A corrupt block that does not fit in the queue is deleted the
next time it is read.
"""
_UNVERIFIED_STATUS: Final = bytes(
    {ReadState.MISSING: Status.MISS, ReadState.BUSY: Status.BUSY}.get(state, Status.TIMEOUT) for state in ReadState
).ljust(256)
"""Translates the read state of a block that was not verified when its pull ended."""


async def shutdown_pool(threads: ThreadPoolExecutor) -> None:
    """Shut down a thread pool, waiting at most :data:`SHUTDOWN_TIMEOUT_S` seconds. The wait is bounded because I/O on a
    network file system can hang.
    """
    ending = asyncio.create_task(FileThreads("stop").run(threads.shutdown, cancel_futures=True))
    await asyncio.wait([ending], timeout=SHUTDOWN_TIMEOUT_S)


class TierTransport:
    """A transport that reads KV blocks from a lower storage tier. Runs on the event loop.

    Args:
        name: the name of the storage tier.
        on_clear: callback invoked once all reads that outlived a request have finished. It receives a token that
            identifies the arena slots of those reads, which are now safe to reuse.
        on_read: callback invoked with the namespace and hashes of the blocks that a request has read.
    """

    def __init__(
        self,
        name: str,
        tier: LowerTier,
        reader: TierReader,
        io: IoWorkers,
        *,
        on_clear: Callable[[tuple[str, int]], None],
        on_read: Callable[[int, Sequence[bytes]], None] = lambda namespace, keys: None,
    ) -> None:
        self._on_read = on_read
        self.name = name
        self.tier = tier
        self._io = io
        self._reader = reader
        self._pulls: set[_Pull] = set()
        self._stopping = False
        self._on_clear = on_clear
        self._tokens = itertools.count(1)
        self._delete_threads = ThreadPoolExecutor(DELETE_THREADS, thread_name_prefix=f"p2pkv-{name}-bad")
        self._deleting: set[tuple[int, bytes]] = set()

    async def start(self) -> None:
        """Do nothing: this transport needs no startup."""

    async def stop(self) -> None:
        """Stop the transport, waiting a bounded time for in-flight reads and deletes to finish."""
        self._stopping = True
        for pull in self._pulls:
            pull.interrupt()
        await asyncio.gather(self._reader.stop(SHUTDOWN_TIMEOUT_S), shutdown_pool(self._delete_threads))

    async def pull(self, request: PullRequest) -> PullResult:
        """Read the requested KV blocks from the storage tier into their arena slots."""
        if self.tier.paused or self._stopping:
            reason = "the agent is stopping" if self._stopping else "the tier is paused after errors"
            return PullResult(bytes([Status.MISS]) * len(request.hashes), 0, reason)
        pull = _Pull(request, self._reader, self._wanted(request), self._io, self._delete_corrupt)
        self._pulls.add(pull)
        try:
            result = await pull.run()
        finally:
            self._pulls.remove(pull)
        self._on_read(request.namespace, pull.taken.pick(request.hashes))
        if not result.unsafe:
            return result
        if not pull.interrupted:
            if request.deadline_s >= LATE_S:
                self.tier.record_timeout()
            else:
                asyncio.get_running_loop().call_later(LATE_S - request.deadline_s, self._record_if_late, pull)
        token = next(self._tokens)
        pull.call_when_ended(partial(self._on_clear, (self.name, token)))
        return result._replace(token=token)

    def _wanted(self, request: PullRequest) -> bytes:
        """Return a flag per block: 0 if the block is corrupt and about to be deleted."""
        if corrupt := {key for namespace, key in self._deleting if namespace == request.namespace}:
            return bytes(map(not_, map(corrupt.__contains__, request.hashes)))
        return b"\1" * len(request.hashes)

    def _record_if_late(self, pull: _Pull) -> None:
        if not pull.ended:
            self.tier.record_timeout()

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


class _Pull:
    """One request to a lower tier. Its blocks are read into arena slots, verified, and copied to their destination."""

    def __init__(
        self,
        request: PullRequest,
        reader: TierReader,
        wanted: bytes,
        io: IoWorkers,
        on_corrupt: Callable[[int, bytes], None],
    ) -> None:
        self._request = request
        self._io = io
        self._on_corrupt = on_corrupt
        self._began = time.monotonic()
        self._wake = asyncio.Event()
        self._on_ended: Callable[[], None] | None = None
        self._statuses = bytearray(len(wanted))
        self._bytes_moved = 0
        self._read = reader.start(request.slots, wanted, request.deadline_s + LEASE_MARGIN_S, self._on_report)
        self.taken = EMPTY
        """The blocks that have been read and passed on for verification."""
        self._interrupted = self.ended = False
        request.cancel.on_cancel(self._wake.set)

    @property
    def interrupted(self) -> bool:
        """Whether the pull was cancelled, or the transport is stopping."""
        return self._interrupted or self._request.cancel.cancelled

    @property
    def _left_s(self) -> float:
        return max(0.0, self._began + self._request.deadline_s - time.monotonic())

    def interrupt(self) -> None:
        """Make :meth:`run` return before its deadline."""
        self._interrupted = True
        self._wake.set()

    def call_when_ended(self, callback: Callable[[], None]) -> None:
        """Call back when the reads that outlived :meth:`run` have ended. Call this before yielding to the loop."""
        self._on_ended = callback

    def _on_report(self) -> None:
        self._wake.set()
        if self._on_ended is not None and not self.ended and has_ended(self._read.poll()):
            self.ended = True
            self._on_ended()

    async def run(self) -> PullResult:
        """Verify blocks as they arrive, until all have, the deadline passes or the pull is interrupted."""
        states = self._read.poll()
        try:
            while not has_ended(states) and not self.interrupted and self._left_s:
                timer = asyncio.get_running_loop().call_later(min(REPORT_S, self._left_s), self._wake.set)
                await self._wake.wait()
                timer.cancel()
                self._wake.clear()
                if not has_ended(states := self._read.poll()):
                    await self._verify(self._next_blocks(states))
                    if self._read.is_receiving():  # on a slow link, many objects take seconds and end together
                        self._request.on_progress(EMPTY, b"", b"", self._bytes_moved)
        finally:
            self._read.cancel()
        await self._verify(Ranges.where(states, ReadState.READ) - self.taken)
        if not has_ended(states):
            states = self._read.poll()
        rest = Ranges.span(0, len(states)) - self.taken
        rest.scatter(self._statuses, rest.pick_bytes(states).translate(_UNVERIFIED_STATUS))
        return PullResult(
            bytes(self._statuses),
            self._bytes_moved,
            unsafe=Ranges.where(states, ReadState.READING),
            waited_s=max(0.0, self._read.first_block_at - self._began),
        )

    def _next_blocks(self, states: bytes) -> Ranges:
        """Return the blocks to verify while others are pending.

        Reads end out of order. Waiting for the gaps keeps the ranges long, but a hung read must not hold up the rest.
        """
        arrived = Ranges.where(states, ReadState.READ) - self.taken
        first_pending = min(at for state in (ReadState.QUEUED, ReadState.READING) if (at := states.find(state)) >= 0)
        return arrived & Ranges.span(0, first_pending) or arrived

    async def _verify(self, blocks: Ranges) -> None:
        """Verify the checksums of blocks that were read. Commit the intact ones, and delete the corrupt ones."""
        if not blocks:
            return
        request, checksums = self._request, blocks.pick_bytes(self._read.checksums, CHECKSUM_BYTES)
        self.taken |= blocks
        statuses, placed = await self._io.verify(*request.select(blocks), checksums, deadline_s=self._left_s)
        if Status.REJECTED in statuses:
            for key in blocks.having(statuses, Status.REJECTED)[:DELETING_MAX].pick(request.hashes):
                self._on_corrupt(request.namespace, key)
            statuses = statuses.replace(bytes([Status.REJECTED]), bytes([Status.MISS]))
        blocks.scatter(self._statuses, statuses)
        self._bytes_moved += len(blocks) * request.slots.block_bytes
        request.on_progress(blocks, statuses, placed, self._bytes_moved)
