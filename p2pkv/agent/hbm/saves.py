"""Engines' pages as a source of blocks: their workers copy them into slots of the arena.

Implements the contract of :mod:`p2pkv.transport.base`. A page has no checksum, so a copy is verified by the page's
generation, and is checksummed afterwards.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, cast

from p2pkv.agent.blocks import OwnBlocks
from p2pkv.agent.hbm.pools import Found, Pools
from p2pkv.store.base import Reservation
from p2pkv.transport.base import PullRequest, PullResult
from p2pkv.transport.io import IoWorkers, Work
from p2pkv.types import Status
from p2pkv.wire.pages import PAGES_MAX, SavePages

ORDER_BYTES: Final = 1 << 30
"""What one rank copies for one order: 20 ms of a GPU's link (280 ms in pages of 4 KiB), during which its worker takes
no other order. Each order costs the event loop several wake-ups, so a prefill step of 8,192 tokens should be one."""


def split_into_orders(found: Found, group: int) -> list[Found]:
    """Split blocks of one KV-cache group by the bytes that the busiest rank has to copy."""
    rank_bytes = max(worker.page_bytes(group) for worker in found.workers)
    most = max(1, min(PAGES_MAX, ORDER_BYTES // max(1, rank_bytes)))
    return [found.part(at, at + most) for at in range(0, len(found.pages), most)]


class PagesTransport:
    """The transport for this node's own HBM. ``blocks`` counts the copied pages by outcome."""

    name = "hbm"

    def __init__(self, pools: Pools, own: OwnBlocks, io: IoWorkers) -> None:
        self._pools = pools
        self._own = own
        self._io = io
        self._tokens = itertools.count(1)
        self.blocks = Counter(intact=0, overwritten=0)

    async def pull(self, request: PullRequest) -> PullResult:
        """Have blocks copied into their slots."""
        began, moved, waited_s, ok = time.monotonic(), 0, 0.0, Status.OK
        statuses = [Status.MISS] * len(request.hashes)
        if not statuses:
            return PullResult([], 0, waited_s=time.monotonic() - began)
        for found in self._orders(request):
            if request.call_off.called or any(each.busy or not each.still_there() for each in found.workers):
                continue
            slots = cast("list[Reservation]", [request.slots[at] for at in found.positions])
            order = SavePages(found.pool.groups[request.namespace], found.pages, [slot.offset for slot in slots])
            saved = asyncio.gather(*(worker.save(order) for worker in found.workers))
            waiting = asyncio.shield(saved)
            request.call_off.on_call(waiting.cancel)
            await asyncio.wait([waiting], timeout=began + request.deadline_s - time.monotonic())
            if not saved.done():
                token = self._clear_after(saved)
                return PullResult(statuses, moved, "a worker is late", frozenset(found.positions), token, waited_s)
            if not all(saved.result()):
                continue
            waited_s = waited_s or time.monotonic() - began
            intact = found.intact()
            self.blocks["intact"] += intact.count(1)
            self.blocks["overwritten"] += intact.count(0)
            if good := list(itertools.compress(found.positions, intact)):
                offsets = itertools.compress(order.offsets, intact)
                moved += await self._commit(list(itertools.compress(slots, intact)), offsets)
                for at in good:
                    statuses[at] = ok
                request.on_news(good, bytes([ok]) * len(good), bytes(len(good)), moved)
        return PullResult(statuses, moved, waited_s=waited_s or time.monotonic() - began)

    def _orders(self, request: PullRequest) -> Iterator[Found]:
        for found in self._pools.find(request.namespace, request.hashes):
            yield from split_into_orders(found, found.pool.groups[request.namespace])

    def _clear_after(self, saved: asyncio.Future[list[bool]]) -> int:
        token = next(self._tokens)
        saved.add_done_callback(lambda _: self._own.clear_quarantine((self.name, token)))
        return token

    async def _commit(self, slots: list[Reservation], offsets: Iterable[int]) -> int:
        """Checksum the slots on the copy threads, and commit them. Return their total size."""
        base, length = self._own.arena.base_address, slots[0].length
        hashed = await self._io.copy(Work.HASH, [(0, base + offset, length) for offset in offsets])
        self._own.store.commit_all(slots, hashed.digests, time.monotonic())
        return len(slots) * length

    async def start(self) -> None:
        """It is ready."""

    async def stop(self) -> None:
        """Pulls end when they are called off."""

    def setup_s(self, node: int) -> float:
        """It is always ready."""
        return 0.0

    async def prepare(self, node: int) -> None:
        """Nothing to prepare."""

    def peer_gone(self, node: int) -> None:
        """Nothing is kept."""
