"""Handles an engine's LOAD request: writes local and fetched KV blocks into the engine's shared memory region."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.agent.cache.reader import BlockReader, SettledBlocks
from p2pkv.agent.cache.regions import MappedRegion
from p2pkv.agent.cache.service import CacheService
from p2pkv.fetch.cost_model import EngineDeadlines, LoadDeadlines
from p2pkv.fetch.destination import Fetched
from p2pkv.fetch.plan import Prefill
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
from p2pkv.transport.io_workers import CopyOperation
from p2pkv.types import Status
from p2pkv.wire.engine import Done
from p2pkv.wire.engine_types import BlockOrigin
from p2pkv.wire.trace import TraceContext

COPY_BYTES: Final = 4 << 30
"""Maximum number of bytes that a load request copies out of the arena under one lease.

A copy is discarded if its lease expires before the copy finishes. A long prompt can have tens of GB of KV data, so it
is copied in several batches, each with its own lease.
"""

_OK: Final = bytes([Status.OK])

OnDone = Callable[["RegionLoad", Done | BaseException], None]


class RegionLoad(BlockReader):
    """An in-flight LOAD request, which writes KV blocks into slots of an engine's shared memory region.

    Raises:
        InvalidArgument: a slot is outside the region, or the region is being unmapped.
    """

    windows_held = 1  # blocks are copied to the region as they arrive

    def __init__(
        self,
        service: CacheService,
        namespace: int,
        keys: Sequence[bytes],
        region: MappedRegion,
        slots: Sequence[int],
        deadline_s: float,
        holder: int,
        trace: TraceContext | None = None,
    ) -> None:
        super().__init__(service, Chain.of(namespace, keys), deadline_s, holder, service.lease_ttl_s, trace)
        self._region = region
        self._addresses = region.addresses(slots)
        self._block_bytes = service.store.block_bytes(namespace)
        self._copies: set[asyncio.Task[None]] = set()  # from the arena into the region
        self._deadlines: LoadDeadlines | None = None
        self._error: BaseException | None = None
        self._statuses = bytearray([Status.TIMEOUT]) * len(keys)
        self._sources = bytearray(len(keys))
        self._from_disk = 0

    def start(self, race: EngineDeadlines, prefill: Prefill | None, on_done: OnDone, *, confirms: bool = False) -> None:
        """Start loading KV blocks into the engine's shared memory region.

        Args:
            race: tracker shared by the engine's concurrent load requests. It determines when recomputing a block
                becomes faster than waiting for it.
            prefill: the engine's prefill rate, or None if unknown. If given, the request stops waiting for blocks that
                the engine could recompute sooner.
            on_done: callback that receives this request and its response or exception. It is invoked once, after all
                writes to the region have ended, possibly before this method returns.
            confirms: whether the engine reports which of its loads it uses.
        """
        self._prefill, self._on_done, self._confirms = prefill, on_done, confirms
        self._region.acquire()
        self._start_spans(Ranges.span(0, len(self._chain)))
        self._when_verified(lambda: self._start(race))

    def _start(self, race: EngineDeadlines) -> None:
        try:
            self._begin(race)
        except Exception as error:
            self._error = error
            self.cancel()
        self._end_if_idle()

    def _begin(self, race: EngineDeadlines) -> None:
        positions = Ranges.span(0, len(self._chain))
        if local := self._local(positions):
            self._start_copy(local, BlockOrigin.LOCAL)
        if self._spans is not None:
            self._spans.local = local
        if not (missing := positions - local):
            return
        if self._prefill is not None:
            planned = self._service.plan(self._chain, self._prefill)
            self._deadlines = LoadDeadlines(race, planned, len(positions), self._prefill, time.monotonic())
        self._fetch_into_region(missing)

    def _fetch_into_region(self, positions: Ranges) -> None:
        self._fetch(positions, places=self._addresses, until=None if self._deadlines is None else self._deadlines.until)

    def _on_fetched(self, fetched: Fetched) -> None:
        """Handle a fetch result for some of the load's KV blocks.

        Blocks that were written directly to the engine's region are marked as loaded. Blocks that arrived only in the
        arena are copied to the region. Failed blocks get their error status, and are retried if the arena lacked
        capacity.
        """
        positions, status = fetched.positions, fetched.status
        if fetched.placed:
            self._mark_loaded(positions, BlockOrigin.LOCAL if fetched.own else BlockOrigin.PEER)
            self._from_disk += fetched.own * len(positions)
            self._on_delivered(positions)
        elif status is Status.OK:
            self._start_copy(positions, BlockOrigin.PEER)
        else:
            positions.fill(self._statuses, status)
            if self._lacks_capacity(status):
                self._start_copy(positions, BlockOrigin.PEER)
        if self._deadlines is not None and status is Status.OK:
            self._deadlines.on_received(positions)

    def _mark_loaded(self, positions: Ranges, source: BlockOrigin) -> None:
        positions.fill(self._statuses, Status.OK)
        positions.fill(self._sources, source)
        self._record_progress()
        if self._spans is not None:
            self._spans.on_settled(positions, Status.OK)

    def _end_if_idle(self) -> None:
        if self._fetches or self._copies:  # these may still write into the region
            return
        self._region.release()
        if self._deadlines is not None:
            self._deadlines.leave()
        try:
            result = self._error or self._result()
        except Exception as error:  # report even a bug: the engine waits until it gets a response
            result = error
        self._on_done(self, result)
        if self._spans is not None:
            for status in set(self._statuses) - {Status.OK}:
                self._spans.on_settled(Ranges.where(self._statuses, status), status)
            self._spans.end()

    def _result(self) -> Done:
        """Build the LOAD response with the status of each KV block, and update the cache statistics unless the load was
        cancelled.
        """
        statuses = bytes(self._statuses)
        local, peer = self._sources.count(BlockOrigin.LOCAL), self._sources.count(BlockOrigin.PEER)
        if not self._cancelled and not self._service.stats.is_synthetic(self._chain):
            recomputed = statuses.count(Status.RECOMPUTE)
            prefix = len(statuses) - len(statuses.lstrip(_OK))  # the engine recomputes all blocks after a gap
            self._service.stats.record(
                self._namespace,
                local=local - self._from_disk,
                disk=self._from_disk,
                peer=peer,
                missed=len(statuses) - local - peer - recomputed,
                recomputed=recomputed,
                usable=Ranges.span(0, prefix),
                prefill=self._prefill,
                confirms=self._confirms,
            )
            if prefix < len(statuses):
                self._service.on_read_failed(self._chain, statuses)
        return Done(statuses, bytes(self._sources), local * self._block_bytes, peer * self._block_bytes)

    # --- copies from the arena

    def _start_copy(self, positions: Ranges, source: BlockOrigin) -> None:
        """Pin KV blocks and start a task that copies them to the engine's region.

        The blocks are pinned immediately so that fetches for the same load cannot evict them.
        """
        task = asyncio.get_running_loop().create_task(self._copy(positions, self._pin(positions, source)))
        self._copies.add(task)
        task.add_done_callback(self._on_copy_done)

    def _on_copy_done(self, task: asyncio.Task[None]) -> None:
        self._copies.remove(task)
        if not task.cancelled():
            self._error = task.exception() or self._error
        self._end_if_idle()

    async def _copy(self, waiting: Ranges, pinned: SettledBlocks) -> None:
        """Copy KV blocks from the arena to the engine's region, in batches that fit the engine's lease limit.

        Blocks that are evicted before they can be copied are fetched again.
        """
        while True:
            if pinned.positions:
                self._on_delivered(pinned.positions)
                waiting -= await self._write(pinned)
            if not waiting or self._cancelled or time.monotonic() >= self._deadline:
                return
            if not pinned.positions:
                if self._region.copies and self._local(waiting):  # not a stall: those copies will release their leases
                    self._waiting_since = time.monotonic()
                pause_s = self._retry_pause_s(len(waiting))
                if pause_s is None:
                    (waiting & Ranges.where(self._statuses, Status.TIMEOUT)).fill(self._statuses, Status.BUSY)
                    return
                await asyncio.sleep(pause_s)
                if not self._cancelled and not self._local(waiting):
                    self._fetch_into_region(waiting)
                    return
            pinned = self._pin(waiting, pinned.source)

    async def _write(self, pinned: SettledBlocks) -> Ranges:
        """Copy up to :data:`COPY_BYTES` of pinned KV blocks to the engine's region, and release their lease.

        Return the request positions of the blocks that were processed.
        """
        service, base = self._service, self._service.blocks.arena.base_address
        positions = pinned.positions[: max(1, COPY_BYTES // self._block_bytes)]
        self._region.copies += 1
        try:
            copied = await service.io.copy_blocks(
                CopyOperation.COPY,
                positions.pick_words(self._addresses),
                pinned.offsets[: 8 * len(positions)],
                self._block_bytes,
                source_base=base,
                deadline_s=max(0.0, self._deadline - time.monotonic()),
            )
        finally:
            self._region.copies -= 1
            lease_valid = service.blocks.release(pinned.lease, self._holder)
        if lease_valid:
            if loaded := positions.having(copied.ok):
                self._mark_loaded(loaded, pinned.source)
            if (failed := positions - loaded) and time.monotonic() < self._deadline:
                failed.fill(self._statuses, Status.INVALID)
                self._region.fail()
        return positions
