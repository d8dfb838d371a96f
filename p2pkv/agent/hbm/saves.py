"""A transport that reads KV blocks from local engines' GPU pages. The engines' workers copy the pages into arena slots.

Implements the contract of :mod:`p2pkv.transport.base`. A GPU page has no checksum, so a copy is validated against the
page's generation counter, and its checksum is computed afterwards.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from array import array
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from p2pkv.agent.hbm.pools import LocatedPages, Pools
from p2pkv.agent.hbm.workers import PendingCopy
from p2pkv.agent.tiers.local_blocks import LocalBlocks
from p2pkv.ranges import EMPTY, Ranges
from p2pkv.store.base import BlockRange
from p2pkv.transport.base import PullRequest, PullResult
from p2pkv.transport.io_workers import CopyOperation, IoWorkers
from p2pkv.types import Status
from p2pkv.wire.pages import PAGES_MAX, SavePages

log = logging.getLogger(__name__)

ORDER_BYTES: Final = 256 << 20
"""Maximum number of bytes that one rank copies from GPU memory per copy command, which takes 5 ms.

The checksums of one command's blocks are computed while the next command is copied. Smaller commands would overlap
more, but each takes the worker's GIL and costs the agent several event loop wake-ups.
"""
ORDERS_IN_FLIGHT: Final = 2
"""Number of one pull's commands that a worker has at a time, so that it need not wait for the agent between them."""


def split_into_orders(found: LocatedPages, group: int) -> list[LocatedPages]:
    """Split the GPU pages of one KV-cache group into copy commands, so that no rank copies more than
    :data:`ORDER_BYTES` per command.
    """
    rank_bytes = max(worker.page_bytes(group) for worker in found.workers)
    order_pages = max(1, min(PAGES_MAX, ORDER_BYTES // max(1, rank_bytes)))
    return [found.part(at, at + order_pages) for at in range(0, len(found.pages), order_pages)]


def _as_ranges(ascending: Sequence[int]) -> Ranges:
    span = range(ascending[0], ascending[-1] + 1)
    return Ranges.of(span if len(span) == len(ascending) else ascending)


@dataclass
class _Pull:
    """The state that the copy commands of one pull share."""

    request: PullRequest
    statuses: bytearray
    began: float = field(default_factory=time.monotonic)
    window: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(ORDERS_IN_FLIGHT))
    moved_bytes: int = 0
    waited_s: float = 0.0
    timed_out: dict[PendingCopy, Ranges] = field(default_factory=dict)
    """The commands that a worker did not finish in time, with the positions of their blocks."""


class PagesTransport:
    """Transport that copies KV blocks from local GPU pages to the arena. ``blocks`` counts the copied pages by result
    ("intact" or "overwritten").
    """

    name = "hbm"

    def __init__(self, pools: Pools, own: LocalBlocks, io: IoWorkers) -> None:
        self.pools = pools
        self._local_blocks = own
        self._io = io
        self._tokens = itertools.count(1)
        self.blocks = Counter(intact=0, overwritten=0)

    async def pull(self, request: PullRequest) -> PullResult:
        """Have the engine workers copy KV blocks from GPU pages into reserved arena slots, then verify and commit the
        blocks.
        """
        pull = _Pull(request, bytearray([Status.MISS]) * len(request.hashes))
        orders = self._orders(request) if request.hashes else ()
        # The caller frees the slots after an exception, so none may escape while another command still writes.
        errors = await asyncio.gather(*(self._save(pull, found) for found in orders), return_exceptions=True)
        for error in filter(None, errors):
            log.error("a save of GPU pages has failed", exc_info=error)
        statuses = bytes(pull.statuses)
        unfinished = {copy: positions for copy, positions in pull.timed_out.items() if copy.pending}
        if not unfinished:
            return PullResult(statuses, pull.moved_bytes, waited_s=pull.waited_s or time.monotonic() - pull.began)
        token = next(self._tokens)
        all_copies = PendingCopy(len(unfinished), lambda: self._local_blocks.clear_quarantine((self.name, token)))
        unsafe = EMPTY
        for copy, positions in unfinished.items():
            copy.on_done = lambda: all_copies.finish(True)
            unsafe |= positions
        return PullResult(statuses, pull.moved_bytes, "a worker timed out", unsafe, token, pull.waited_s)

    async def _save(self, pull: _Pull, found: LocatedPages) -> None:
        """Have the pages of one command copied, and commit those that the engine has not reused meanwhile."""
        request = pull.request
        positions = _as_ranges(found.positions)
        slots = request.slots.select(positions.flags(len(pull.statuses)))
        async with pull.window:
            has_ended = request.cancel.cancelled or bool(pull.timed_out)
            if has_ended or any(each.busy or not each.is_connected() for each in found.workers):
                return
            copy = await self._copy(pull, found, slots)
            if copy.pending:
                pull.timed_out[copy] = positions
        if copy.pending or copy.failed:
            return
        pull.waited_s = pull.waited_s or time.monotonic() - pull.began
        intact = found.intact()
        self.blocks["intact"] += intact.count(1)
        self.blocks["overwritten"] += intact.count(0)
        good = positions.having(intact)
        if good:
            committed_bytes = await self._commit(slots.select(intact))
            pull.moved_bytes += committed_bytes
            good.fill(pull.statuses, Status.OK)
            request.on_progress(good, bytes([Status.OK]) * len(good), bytes(len(good)), pull.moved_bytes)

    async def _copy(self, pull: _Pull, found: LocatedPages, slots: BlockRange) -> PendingCopy:
        """Send a command to all workers, and wait until they have executed it or the pull has ended."""
        request = pull.request
        order = SavePages(found.pool.groups[request.namespace], found.pages, array("Q", slots.offsets()).tolist())
        ended = asyncio.Event()
        copy = PendingCopy(len(found.workers), ended.set)
        request.cancel.on_cancel(ended.set)
        timer = asyncio.get_running_loop().call_later(pull.began + request.deadline_s - time.monotonic(), ended.set)
        for worker in found.workers:
            worker.save(order, copy)
        await ended.wait()
        timer.cancel()
        return copy

    def _orders(self, request: PullRequest) -> Iterator[LocatedPages]:
        for found in self.pools.find(request.namespace, request.hashes):
            yield from split_into_orders(found, found.pool.groups[request.namespace])

    async def _commit(self, slots: BlockRange) -> int:
        """Compute the checksums of filled arena slots on the copy threads, and commit the slots. Return their total
        size in bytes.
        """
        addresses = slots.offsets(self._local_blocks.arena.base_address)
        hashed = await self._io.copy_blocks(CopyOperation.HASH, b"", addresses, slots.block_bytes)
        self._local_blocks.store.commit_range(slots, hashed.digests, time.monotonic())
        return len(slots) * slots.block_bytes

    async def start(self) -> None:
        """Do nothing: this transport needs no startup."""

    async def stop(self) -> None:
        """Do nothing: this transport needs no shutdown. In-flight reads of GPU pages are stopped by cancelling their
        requests.
        """

    def setup_s(self, node: int) -> float:
        """Return 0: local GPU pages need no connection setup."""
        return 0.0

    async def prepare(self, node: int) -> None:
        """Do nothing: local GPU pages need no connection setup."""

    def peer_gone(self, node: int) -> None:
        """Do nothing: this transport has no per-peer state."""
