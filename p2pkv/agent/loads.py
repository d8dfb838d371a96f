"""An engine's LOAD: what is here is copied into its region, what peers have is placed there as it comes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from itertools import compress
from typing import Final

from p2pkv.agent.cost_model import Race, Runner, race_s
from p2pkv.agent.regions import MappedRegion
from p2pkv.agent.service import CacheService, SettledBlocks, without
from p2pkv.transport.io import Work
from p2pkv.transport.landing import Fetched
from p2pkv.transport.plan import Prefill
from p2pkv.types import Status
from p2pkv.wire.engine import Done
from p2pkv.wire.engine_types import Source

TURN_S: Final = 0.002
"""Until a load looks again whether its engine may hold more; for each TURN_BLOCKS that wait, since it looks at all."""
TURN_BLOCKS: Final = 256
COPY_BYTES: Final = 4 << 30
"""Copied under one lease. A long prompt has tens of gigabytes, and a copy that outlasts its lease is discarded."""

_OK: Final = bytes([Status.OK])

OnDone = Callable[["RegionLoad", Done | BaseException], None]


class RegionLoad:
    """Writes blocks into slots of a region. It has no task of its own: its fetch and its copies tell it how they end.

    Raises:
        InvalidArgument: a slot is outside the region, or the region is being unmapped.
    """

    def __init__(
        self,
        service: CacheService,
        namespace: int,
        keys: Sequence[bytes],
        region: MappedRegion,
        slots: Sequence[int],
        deadline_s: float,
        holder: int,
    ) -> None:
        self._service = service
        self._namespace = namespace
        self._keys = keys
        self._region = region
        self._addresses = region.addresses(slots)
        self._deadline = time.monotonic() + deadline_s
        self._holder = holder
        self._block_bytes = service.store.block_bytes(namespace)
        self._fetching: asyncio.Future[None] | None = None
        self._writers: set[asyncio.Future[None]] = set()  # into the region: the fetch, and copies
        self._runner: Runner | None = None
        self._error: BaseException | None = None
        self._wanted = True
        self._statuses = bytearray([Status.TIMEOUT]) * len(keys)
        self._sources = bytearray(len(keys))
        self._from_disk = 0

    def start(self, race: Race, prefill: Prefill | None, on_done: OnDone) -> None:
        """``on_done`` is called once, when nothing writes into the region any more; perhaps before this returns.

        ``prefill``: what computing takes whoever asks; what falls behind that, in the engine's ``race``, is given up.
        """
        self._prefill, self._on_done = prefill, on_done
        self._region.use()
        try:
            self._begin(race)
        except Exception as error:
            self._error = error
            self.cancel()
        if not self._writers:
            self._end()

    def cancel(self) -> None:
        """Nobody waits for it any more. Native threads may go on writing for a moment."""
        self._wanted = False
        self._service.cancel(self._fetching)

    def _begin(self, race: Race) -> None:
        service, namespace, keys = self._service, self._namespace, self._keys
        missing: Sequence[int] = range(len(keys))
        if 1 in (here := service.store.present(namespace, keys)):
            local = list(compress(missing, here))
            self._start_copy(local, Source.LOCAL)
            missing = without(missing, local)
        if not missing:
            return
        if self._prefill is not None:
            own_s = race_s(service.plan(namespace, keys, self._prefill), len(keys), self._prefill)
            self._runner = Runner(race, own_s, self._prefill, time.monotonic())
        left_s, until = self._deadline - time.monotonic(), None if self._runner is None else self._runner.until
        self._fetching = service.pull(
            namespace, keys, missing, left_s, self._on_fetched, places=self._addresses, until=until
        )
        if self._fetching is not None:
            self._wait_for(self._fetching)

    def _on_fetched(self, fetched: Fetched) -> None:
        """Blocks are in their slots of the region, or in the arena alone (others had them brought), or nowhere."""
        positions, status = fetched.positions, fetched.status
        if fetched.placed:
            self._done(positions, Source.LOCAL if fetched.own else Source.PEER)
            self._from_disk += fetched.own * len(positions)
        elif status in (Status.OK, Status.BUSY):
            self._start_copy(positions, Source.PEER)
        else:
            for position in positions:
                self._statuses[position] = status
        if self._runner is not None and status is Status.OK:
            for position in positions:
                self._runner.came(position)

    def _done(self, positions: Sequence[int], source: Source) -> None:
        statuses, sources, ok = self._statuses, self._sources, Status.OK
        for position in positions:
            statuses[position], sources[position] = ok, source

    def _wait_for(self, writer: asyncio.Future[None]) -> None:
        self._writers.add(writer)
        writer.add_done_callback(self._on_written)

    def _on_written(self, writer: asyncio.Future[None]) -> None:
        self._writers.remove(writer)
        if writer is not self._fetching and not writer.cancelled():  # of a fetch the fetcher tells
            self._error = writer.exception() or self._error
        if not self._writers:
            self._end()

    def _end(self) -> None:
        self._region.leave()
        if self._runner is not None:
            self._runner.leave()
        try:
            answer = self._error or self._counted()
        except Exception as error:  # a bug: an engine waits for a load until it hears of it
            answer = error
        self._on_done(self, answer)

    def _counted(self) -> Done:
        """What has become of the blocks; counted, if the engine still waits."""
        service, namespace, statuses = self._service, self._namespace, bytes(self._statuses)
        local, peer = self._sources.count(Source.LOCAL), self._sources.count(Source.PEER)
        done = Done(statuses, bytes(self._sources), local * self._block_bytes, peer * self._block_bytes)
        if not self._wanted:
            return done
        recomputed = statuses.count(Status.RECOMPUTE)
        for blocks, status, source, own in (
            (peer, Status.OK, Source.PEER, False),
            (local - self._from_disk, Status.OK, Source.LOCAL, False),
            (self._from_disk, Status.OK, Source.LOCAL, True),
            (recomputed, Status.RECOMPUTE, Source.NONE, False),
            (len(statuses) - local - peer - recomputed, Status.MISS, Source.NONE, False),
        ):
            if blocks:
                service.count(namespace, blocks, status, source, own=own)
        usable = len(statuses) - len(statuses.lstrip(_OK))  # what follows a gap is computed all the same
        service.savings.given(namespace, range(usable), self._prefill)
        return done

    # --- what is in the arena

    def _start_copy(self, positions: Sequence[int], source: Source) -> None:
        """The blocks are held from now on: what is pulled for the same load needs room."""
        self._wait_for(asyncio.get_running_loop().create_task(self._copy(positions, self._hold(positions, source))))

    def _hold(self, positions: Sequence[int], source: Source) -> SettledBlocks:
        return self._service.hold(self._namespace, self._keys, positions, self._holder, source)

    async def _copy(self, waiting: Sequence[int], held: SettledBlocks) -> None:
        """As many at once as the engine may hold; the others in turn."""
        while True:
            if held.indices:
                waiting = without(waiting, await self._write(held))
            if not waiting or not self._wanted or time.monotonic() >= self._deadline:
                return
            if not any(self._service.store.present(self._namespace, [self._keys[i] for i in waiting])):
                for i in waiting:  # it was here and had to go again
                    self._statuses[i] = Status.BUSY if held.source is Source.PEER else Status.MISS
                return
            if not held.indices:
                await asyncio.sleep(min(TURN_S * (1 + len(waiting) // TURN_BLOCKS), self._deadline - time.monotonic()))
            held = self._hold(waiting, held.source)

    async def _write(self, held: SettledBlocks) -> Sequence[int]:
        """Copy the first of the held blocks into the region, and release the lease. Returns their positions."""
        service, base = self._service, self._service.blocks.arena.base_address
        positions = held.indices[: max(1, COPY_BYTES // self._block_bytes)]
        items = [
            (self._addresses[i], base + extent.offset, extent.length)
            for i, extent in zip(positions, held.extents, strict=False)
        ]
        try:
            copied = await service.io.copy(Work.COPY, items, deadline_s=max(0.0, self._deadline - time.monotonic()))
        finally:
            in_force = service.blocks.release(held.lease, self._holder)
        for i, ok in zip(positions, copied.ok, strict=True):
            if ok and in_force:
                self._done([i], held.source)
            elif in_force and time.monotonic() < self._deadline:
                self._statuses[i] = Status.INVALID
                self._region.fail()
        return positions
