"""An engine's LOAD: what is here is copied into its region, what peers have is placed there as it comes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from itertools import compress
from typing import Final

from p2pkv.agent.cost_model import Race, Runner, race_s
from p2pkv.agent.regions import MappedRegion
from p2pkv.agent.service import CacheService, SettledBlocks
from p2pkv.transport.fetcher import ended
from p2pkv.transport.io import Work
from p2pkv.transport.landing import Fetched
from p2pkv.transport.plan import Prefill
from p2pkv.types import Status
from p2pkv.wire.engine import Done
from p2pkv.wire.engine_types import Source

TURN_S: Final = 0.002
"""Until a load looks again whether its engine may hold more; for each TURN_BLOCKS that wait, since it looks at all."""
TURN_BLOCKS: Final = 256


async def load_blocks(
    service: CacheService,
    namespace: int,
    keys: Sequence[bytes],
    region: MappedRegion,
    slots: Sequence[int],
    deadline_s: float,
    holder: int,
    *,
    race: Race,
    prefill: Prefill | None = None,
) -> Done:
    """Write blocks into slots of a region: what is here is copied, what is not is placed as it comes.

    ``prefill``: what computing takes whoever asks; what falls behind that, in the engine's ``race``, is given up.
    """
    load = _Load(service, namespace, keys, region, region.addresses(slots), time.monotonic() + deadline_s, holder)
    with region:
        here = service.store.present(namespace, keys)
        local = list(compress(range(len(keys)), here))
        missing = [i for i, found in enumerate(here) if not found] if local else range(len(keys))
        load.copy(local, Source.LOCAL)
        runner: Runner | None = None
        fetching: asyncio.Future[None] | None = None

        def on_fetched(settled: Sequence[Fetched]) -> None:
            load.on_fetched(settled)
            if runner is not None:
                for each in settled:
                    if each.status is Status.OK:
                        for position in each.positions:
                            runner.came(position)

        try:
            if missing and prefill is not None:
                own_s = race_s(service.plan(namespace, keys, prefill), len(keys), prefill)
                runner = Runner(race, own_s, prefill, time.monotonic())
            fetching = service.pull(
                namespace,
                keys,
                missing,
                deadline_s,
                on_fetched,
                load.failed,
                places=load.addresses,
                until=None if runner is None else runner.until,
            )
            if fetching is not None:
                region.stay_until(fetching)
                await ended(fetching)
            await load.copied()
        finally:
            if runner is not None:
                runner.leave()
            load.wanted = False
            service.cancel(fetching)
            if fetching is not None:
                await ended(fetching)  # until then native threads may write into the region
            await load.copied()
    became, stats = bytes(map(load.statuses.__getitem__, missing)), service.stats
    came, recomputed = became.count(Status.OK), became.count(Status.RECOMPUTE)
    disk_bytes = load.from_disk * service.blocks.block_bytes(namespace)
    stats.hits_disk += load.from_disk
    stats.bytes_disk += disk_bytes
    stats.hits_peer += came - load.from_disk
    stats.bytes_peer += load.moved[Source.PEER]
    stats.recomputed += recomputed
    stats.misses += len(missing) - came - recomputed
    stats.hits_local += load.sources.count(Source.LOCAL) - load.from_disk
    stats.bytes_local += load.moved[Source.LOCAL] - disk_bytes
    usable = len(keys) - len(load.statuses.lstrip(bytes([Status.OK])))
    service.savings.given(namespace, range(usable), prefill)  # what follows a gap is computed all the same
    return Done(bytes(load.statuses), bytes(load.sources), load.moved[Source.LOCAL], load.moved[Source.PEER])


class _Load:
    """A load as it goes: what has been written where."""

    def __init__(
        self,
        service: CacheService,
        namespace: int,
        keys: Sequence[bytes],
        region: MappedRegion,
        addresses: list[int],
        deadline: float,
        holder: int,
    ) -> None:
        self._service = service
        self._namespace = namespace
        self._keys = keys
        self._region = region
        self.addresses = addresses
        self._deadline = deadline
        self._holder = holder
        self._copies: list[asyncio.Task[None]] = []
        self._block_bytes = service.blocks.block_bytes(namespace)
        self.wanted = True
        self.statuses = bytearray([Status.TIMEOUT]) * len(keys)
        self.sources = bytearray(len(keys))
        self.moved = {Source.LOCAL: 0, Source.PEER: 0}
        self.from_disk = 0

    def on_fetched(self, settled: Sequence[Fetched]) -> None:
        """Blocks are in their slots of the region, or in the arena alone (others had them brought), or nowhere."""
        here: list[int] = []
        for positions, status, placed, own in settled:
            if placed:
                self._done(positions, Source.LOCAL if own else Source.PEER)
                self.from_disk += own * len(positions)
            elif status in (Status.OK, Status.BUSY):
                here += positions
            else:
                self.failed(positions, status)
        self.copy(here, Source.PEER)

    def failed(self, positions: Sequence[int], status: Status = Status.MISS) -> None:
        """Of blocks that do not come; without a status: since nobody has them."""
        for position in positions:
            self.statuses[position] = status

    def copy(self, positions: list[int], source: Source) -> None:
        """Copy blocks that are in the arena, in the background. They are held from now on: what is pulled for the same
        load needs room."""
        if positions:
            held = self._hold(positions)
            copy = asyncio.get_running_loop().create_task(self._copy(positions, held, source))
            self._region.stay_until(copy)
            self._copies.append(copy)

    def _hold(self, positions: list[int]) -> SettledBlocks:
        return self._service.hold(self._namespace, [self._keys[i] for i in positions], self._holder)

    async def copied(self) -> None:
        """Nothing is copied into the region any more. Whoever is cancelled here leaves the copies as they are."""
        if self._copies:
            await asyncio.wait(self._copies)
        for copy in self._copies:
            copy.result()

    def _done(self, positions: Sequence[int], source: Source) -> None:
        statuses, sources, ok = self.statuses, self.sources, Status.OK
        for position in positions:
            statuses[position], sources[position] = ok, source
        self.moved[source] += len(positions) * self._block_bytes

    async def _copy(self, waiting: list[int], held: SettledBlocks, source: Source) -> None:
        """As many at once as the engine may hold; the others in turn."""
        service = self._service
        while True:
            now = [waiting[n] for n in held.indices]
            if now:
                await self._write(now, held, source)
                waiting = sorted(set(waiting).difference(now))
            if not waiting or not self.wanted or time.monotonic() >= self._deadline:
                return
            if not any(service.store.present(self._namespace, [self._keys[i] for i in waiting])):
                for i in waiting:  # it was here and had to go again
                    self.statuses[i] = Status.BUSY if source is Source.PEER else Status.MISS
                return
            if not now:
                await asyncio.sleep(min(TURN_S * (1 + len(waiting) // TURN_BLOCKS), self._deadline - time.monotonic()))
            held = self._hold(waiting)

    async def _write(self, positions: list[int], held: SettledBlocks, source: Source) -> None:
        """Copy what is held to its places, and let go of it."""
        service, base = self._service, self._service.blocks.arena.base_address
        items = [
            (self.addresses[i], base + extent.offset, extent.length)
            for i, extent in zip(positions, held.extents, strict=True)
        ]
        try:
            copied = await service.io.copy(Work.COPY, items, deadline_s=max(0.0, self._deadline - time.monotonic()))
        finally:
            in_force = service.blocks.release(held.lease, self._holder)
        for i, ok in zip(positions, copied.ok, strict=True):
            if ok and in_force:
                self._done([i], source)
            elif in_force and time.monotonic() < self._deadline:
                self.statuses[i] = Status.INVALID
                self._region.fail()
