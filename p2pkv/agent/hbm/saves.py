"""A transport that reads KV blocks from local engines' GPU pages. The engines' workers copy the pages into arena slots.

Implements the contract of :mod:`p2pkv.transport.base`. A GPU page has no checksum, so a copy is validated against the
page's generation counter, and its checksum is computed afterwards.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from array import array
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from p2pkv.agent.hbm.pools import LocatedPages, Pools
from p2pkv.agent.hbm.workers import PendingCopy
from p2pkv.agent.tiers.local_blocks import LocalBlocks
from p2pkv.ranges import Ranges
from p2pkv.store.base import BlockRange
from p2pkv.transport.base import PullRequest, PullResult
from p2pkv.transport.io_workers import CopyOperation, IoWorkers
from p2pkv.types import Status
from p2pkv.wire.pages import PAGES_MAX, SavePages

ORDER_BYTES: Final = 1 << 30
"""Maximum number of bytes that one rank copies from GPU memory per copy command.

A command of this size occupies the engine worker for 20 ms, or 280 ms with 4 KiB host pages. Each command also costs
the agent several event loop wake-ups. To keep the number of commands low, the limit fits the KV data of a prefill step
of 8,192 tokens.
"""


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
        began, moved, waited_s, ok = time.monotonic(), 0, 0.0, Status.OK
        statuses = bytearray([Status.MISS]) * len(request.hashes)
        if not statuses:
            return PullResult(b"", 0, waited_s=time.monotonic() - began)
        for found in self._orders(request):
            if request.cancel.cancelled or any(each.busy or not each.is_connected() for each in found.workers):
                continue
            positions = _as_ranges(found.positions)
            slots = request.slots.select(positions.flags(len(statuses)))
            order = SavePages(found.pool.groups[request.namespace], found.pages, array("Q", slots.offsets()).tolist())
            ended = asyncio.Event()
            copy = PendingCopy(len(found.workers), ended.set)
            request.cancel.on_cancel(ended.set)
            timer = asyncio.get_running_loop().call_later(began + request.deadline_s - time.monotonic(), ended.set)
            for worker in found.workers:
                worker.save(order, copy)
            await ended.wait()
            timer.cancel()
            if copy.pending:
                token = next(self._tokens)
                copy.on_done = partial(self._local_blocks.clear_quarantine, (self.name, token))
                return PullResult(bytes(statuses), moved, "a worker timed out", positions, token, waited_s)
            if copy.failed:
                continue
            waited_s = waited_s or time.monotonic() - began
            intact = found.intact()
            self.blocks["intact"] += intact.count(1)
            self.blocks["overwritten"] += intact.count(0)
            if good := positions.having(intact):
                moved += await self._commit(slots.select(intact))
                good.fill(statuses, ok)
                request.on_progress(good, bytes([ok]) * len(good), bytes(len(good)), moved)
        return PullResult(bytes(statuses), moved, waited_s=waited_s or time.monotonic() - began)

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
