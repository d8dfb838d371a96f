"""Engines' pages as a source of blocks: their workers copy them into slots of the arena.

Keeps the contract of :mod:`p2pkv.transport.base`. A page has no checksum: a copy is proven by the page's generation,
and gets its checksum here.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Iterator
from typing import Final, cast

from p2pkv.agent.blocks import OwnBlocks
from p2pkv.agent.hbm.pools import Found, Pools
from p2pkv.store.base import Reservation
from p2pkv.transport.base import PullRequest, PullResult
from p2pkv.transport.io import IoWorkers, Work
from p2pkv.types import Status
from p2pkv.wire.pages import PAGES_MAX, SavePages

ORDER_BYTES: Final = 64 << 20
"""Of one order: a few milliseconds of a GPU's link, in which its worker does not progress peers' reads."""


class PagesTransport:
    """``blocks``: counted by what became of them."""

    name = "hbm"

    def __init__(self, pools: Pools, own: OwnBlocks, io: IoWorkers) -> None:
        self._pools = pools
        self._own = own
        self._io = io
        self._tokens = itertools.count(1)
        self.blocks = Counter(intact=0, overwritten=0)

    async def pull(self, request: PullRequest) -> PullResult:
        """Have blocks copied into their slots."""
        began, moved, waited_s = time.monotonic(), 0, 0.0
        statuses = [Status.MISS] * len(request.hashes)
        if not statuses:
            return PullResult([], 0, waited_s=time.monotonic() - began)
        for found in self._orders(request):
            if request.call_off.called or any(each.busy or not each.still_there() for each in found.workers):
                continue
            slots = [cast(Reservation, request.slots[at]) for at in found.positions]
            order = SavePages(found.pages[0].group, [each.page for each in found.pages], [s.offset for s in slots])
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
            self.blocks.update(intact=sum(intact), overwritten=intact.count(0))
            if good := list(itertools.compress(found.positions, intact)):
                moved += await self._commit(list(itertools.compress(slots, intact)))
                for at in good:
                    statuses[at] = Status.OK
                request.on_news(good, bytes([Status.OK]) * len(good), bytes(len(good)), moved)
        return PullResult(statuses, moved, waited_s=waited_s or time.monotonic() - began)

    def _orders(self, request: PullRequest) -> Iterator[Found]:
        most = max(1, min(PAGES_MAX, ORDER_BYTES // request.slots[0].length))
        for found in list(self._pools.find(request.namespace, request.hashes)):
            for at in range(0, len(found.pages), most):
                yield found._replace(positions=found.positions[at : at + most], pages=found.pages[at : at + most])

    def _clear_after(self, saved: asyncio.Future[list[bool]]) -> int:
        token = next(self._tokens)
        saved.add_done_callback(lambda _: self._own.clear_quarantine((self.name, token)))
        return token

    async def _commit(self, slots: list[Reservation]) -> int:
        base = self._own.arena.base_address
        hashed = await self._io.copy(Work.HASH, [(0, base + slot.offset, slot.length) for slot in slots])
        for n, slot in enumerate(slots):
            self._own.store.commit(slot, hashed.digest(n), time.monotonic())
        return sum(slot.length for slot in slots)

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
