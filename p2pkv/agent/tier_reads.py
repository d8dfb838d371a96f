"""A tier below memory as a source of blocks: read into the arena, proven and placed like what comes from peers.

Keeps the contract of :mod:`p2pkv.transport.base`. A read that has not ended at the deadline cannot be taken back: its
slots are told as unsafe, and cleared when it has ended.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Final, Generic

from p2pkv.store.arena import Arena
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.tier import B, LowerTier
from p2pkv.transport.base import PullRequest, PullResult
from p2pkv.transport.io import IoWorkers
from p2pkv.types import Status

log = logging.getLogger(__name__)

RUN_BYTES: Final = 4 << 20
"""Small blocks are read by one thread, one after another, until they are so many bytes."""
LEASE_MORE_S: Final = 1.0
LATE_S: Final = 1.0
"""A read that misses a shorter deadline counts against its tier only if it has not ended after so long."""
HANGS_S: Final = 5.0
"""A read or write that has not ended so long after the agent was to stop is not waited for."""
DELETE_THREADS: Final = 4
DELETING_MAX: Final = 256
"""Bad blocks that are being deleted, or wait for it. Further ones are left to their next reader."""


async def end_threads(threads: ThreadPoolExecutor) -> None:
    """Have what they do end; what hangs, as on a network file system that is away, ends with the process."""
    ending = asyncio.get_running_loop().create_task(asyncio.to_thread(threads.shutdown, cancel_futures=True))
    await asyncio.wait([ending], timeout=HANGS_S)


class TierTransport(Generic[B]):
    """On the event loop's thread; reads in threads of its own.

    Args:
        name: of the tier.
        threads: reads at once.
        on_clear: called with a token when nothing more can land in what was told as unsafe under it.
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
    ) -> None:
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
        """It is ready."""

    async def stop(self) -> None:
        """Wait for the reads and deletes under way, as far as they end."""
        await asyncio.gather(end_threads(self._threads), end_threads(self._delete_threads))

    async def pull(self, request: PullRequest) -> PullResult:
        """Read blocks into their slots."""
        count = len(request.hashes)
        if self.tier.paused:
            return PullResult([Status.MISS] * count, 0, "it is not used for a while after errors")
        pinned = self.tier.pin(request.namespace, request.hashes, request.deadline_s + LEASE_MORE_S)
        blocks = [
            None if (request.namespace, key) in self._deleting else block
            for key, block in zip(request.hashes, pinned.blocks, strict=False)
        ]
        pull = _Pull(request, blocks, self.tier, self._arena, self._io, self._delete_bad)
        loop, until = asyncio.get_running_loop(), time.monotonic() + request.deadline_s
        news = asyncio.Event()
        reads: dict[Future[list[tuple[int, bytes]]], list[int]] = {}
        for run in _runs(blocks):
            read = self._threads.submit(pull.read, run)
            reads[read] = run
            read.add_done_callback(lambda _: loop.call_soon_threadsafe(news.set))
        request.call_off.on_call(news.set)
        proofs = []
        while reads and not request.call_off.called and (left_s := until - time.monotonic()) > 0:
            timer = loop.call_later(left_s, news.set)
            await news.wait()
            timer.cancel()
            news.clear()
            for read in [read for read in reads if read.done()]:
                del reads[read]
                proofs.append(loop.create_task(pull.prove(read.result())))
        pull.ended = True
        late = {read: run for read, run in reads.items() if not read.cancel() and not read.done()}
        for proof in proofs:
            await proof
        token = next(self._tokens) if late else 0
        waiting = set(late)
        if late and not request.call_off.called:
            if request.deadline_s >= LATE_S:
                self.tier.late()
            else:
                loop.call_later(LATE_S - request.deadline_s, lambda: self.tier.late() if waiting else None)

        def on_late(read: Future[list[tuple[int, bytes]]]) -> None:
            waiting.discard(read)
            if not waiting:
                self.tier.release(pinned.lease_id)
                self._on_clear((self.name, token))

        for read in late:
            read.add_done_callback(lambda read: loop.call_soon_threadsafe(partial(on_late, read)))
        if not late:
            self.tier.release(pinned.lease_id)
        unsafe = frozenset(i for run in late.values() for i in run if i not in pull.settled)
        for run in reads.values():
            for i in run:
                pull.statuses[i] = Status.TIMEOUT
        return PullResult(pull.statuses, pull.bytes_moved, "", unsafe, token, pull.waited_s)

    def _delete_bad(self, namespace: int, key: bytes) -> None:
        """In the background, and once: a second delete could hit the good copy that is written after the first.

        Until then pulls miss the block, and the tier does not write it, as it still has one of that name."""
        if (namespace, key) in self._deleting or len(self._deleting) >= DELETING_MAX:
            return

        def on_deleted(deleted: asyncio.Future[None]) -> None:
            self._deleting.remove((namespace, key))
            if not deleted.cancelled() and deleted.exception() is not None:
                log.error("a bad block could not be deleted: %r", deleted.exception())

        with contextlib.suppress(RuntimeError):  # the threads have been stopped
            deleted = asyncio.get_running_loop().run_in_executor(self._delete_threads, self.tier.bad, namespace, key)
            self._deleting.add((namespace, key))
            deleted.add_done_callback(on_deleted)

    def setup_s(self, node: int) -> float:
        """It is always ready."""
        return 0.0

    async def prepare(self, node: int) -> None:
        """Nothing to prepare."""

    def peer_gone(self, node: int) -> None:
        """Nothing is kept."""


class _Pull(Generic[B]):
    """One pull: blocks on their way from the tier to their slots, and from there to their places."""

    def __init__(
        self,
        request: PullRequest,
        blocks: Sequence[B | None],
        tier: LowerTier[B],
        arena: Arena,
        io: IoWorkers,
        on_bad: Callable[[int, bytes], None],
    ) -> None:
        self._request = request
        self._blocks = blocks
        self._tier = tier
        self._arena = arena
        self._io = io
        self._on_bad = on_bad
        self._began = time.monotonic()
        self.statuses = [Status.MISS] * len(blocks)
        self.settled: set[int] = set()
        self.bytes_moved = 0
        self.waited_s = 0.0
        self.ended = False
        """Nothing more is begun."""

    def read(self, run: Sequence[int]) -> list[tuple[int, bytes]]:
        """In a thread: read these blocks, one after another; those that are in their slots, with their checksums."""
        good = []
        for i in run:
            block, slot = self._blocks[i], self._request.slots[i]
            assert block is not None  # runs are made of what was found
            if self.ended:
                break
            checksum = self._tier.read(block, self._arena.view(slot.offset, slot_bytes_for(slot.length)))
            if checksum:
                good.append((i, checksum))
        return good

    async def prove(self, found: list[tuple[int, bytes]]) -> None:
        """Commit what is as it was written, and forget the rest."""
        if not found:
            return
        read = [i for i, _ in found]
        request = self._request
        self.waited_s = self.waited_s or time.monotonic() - self._began
        proven = await self._io.prove(
            *request.some(read),
            b"".join(checksum for _, checksum in found),
            deadline_s=max(0.0, self._began + request.deadline_s - time.monotonic()),
        )
        statuses = bytearray(proven.statuses)
        for n, i in enumerate(read):
            if statuses[n] == Status.REJECTED:
                statuses[n] = Status.MISS
                self._on_bad(request.namespace, request.hashes[i])
            self.statuses[i] = Status(statuses[n])
        self.settled.update(read)
        self.bytes_moved += sum(request.slots[i].length for i in read)
        request.on_news(read, bytes(statuses), proven.placed, self.bytes_moved)


def _runs(blocks: Sequence[B | None]) -> Iterator[list[int]]:
    """What each thread reads, by position."""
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
