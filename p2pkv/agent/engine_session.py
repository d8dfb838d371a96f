"""What one engine has opened and mapped, and its requests about these. It knows nothing of sockets.

A request is checked at once; what has to wait for its answer is returned as a coroutine.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, Protocol

import msgspec

from p2pkv.agent.cost_model import Race
from p2pkv.agent.deletes import Deletes
from p2pkv.agent.engine_tenants import Tenants
from p2pkv.agent.hbm.tier import HbmTier, PagesRequest, PagesSession
from p2pkv.agent.loads import OnDone, RegionLoad
from p2pkv.agent.regions import MappedRegion
from p2pkv.agent.service import CacheService
from p2pkv.agent.stores import store_blocks
from p2pkv.agent.warm import Ahead
from p2pkv.errors import Busy, InvalidArgument
from p2pkv.store.directory import DirectoryFiles
from p2pkv.store.dram import NAMESPACES_MAX
from p2pkv.transport.plan import Prefill
from p2pkv.types import Layout
from p2pkv.wire.engine import (
    Get,
    Load,
    MapRegion,
    MatchKeys,
    Ok,
    Open,
    Opened,
    Prefetch,
    Replicate,
    Store,
    UnmapRegion,
    Warm,
)
from p2pkv.wire.fields import Delete
from p2pkv.wire.pages import AttachPool, AttachWorker

DEADLINE_MS_MAX: Final = 600_000

Request = MatchKeys | Store | Open | UnmapRegion | Prefetch | Replicate | Warm | Delete | PagesRequest
WithFiles = MapRegion | AttachPool | AttachWorker
Later = Coroutine[Any, Any, msgspec.Struct]


class Serving(Protocol):
    """What all engines' connections share."""

    service: CacheService
    hbm: HbmTier
    deletes: Deletes
    tenants: Tenants
    ahead: Ahead | None
    directory: DirectoryFiles | None
    epoch: int
    deadline_ms: int
    in_flight_max: int
    regions_max: int
    draining: bool
    protocol_errors: int


def deadline_s(message: Get | Store | Load | Prefetch) -> float:
    """How long a request may take."""
    return min(message.deadline_ms, DEADLINE_MS_MAX) / 1000


class EngineSession:
    """Its methods raise P2PKVError for a request that is refused.

    Args:
        user: whom the engine runs as.
        holder: its name in leases.
        still_there: whether it waits for answers.
    """

    def __init__(self, server: Serving, user: int, holder: int, still_there: Callable[[], bool]) -> None:
        self._server = server
        self._service = server.service
        self._user = user
        self._holder = holder
        self._still_there = still_there
        self._layouts: dict[int, Layout] = {}  # by namespace, the one used last at the end
        self._regions: dict[int, MappedRegion] = {}
        self._unmapping: set[MappedRegion] = set()
        self._race = Race()
        self.loads: set[RegionLoad] = set()
        self.pages = PagesSession(server.hbm, self.check_namespace, still_there)

    def answer(self, message: Request) -> msgspec.Struct | Later:
        """The answer to a request."""
        match message:
            case MatchKeys(namespace=namespace, keys=keys, detail=detail, first=first, before=before):
                self.check_namespace(namespace)
                self.pages.used(namespace, before)
                return self._service.match(
                    namespace, keys, detail=detail, prefill=_prefill(message), first=first, before=before
                )
            case Store(namespace=namespace, keys=keys, slots=slots):
                region, left_s = self._check_job(message), deadline_s(message)
                return store_blocks(self._service, namespace, keys, region, slots, left_s, self._still_there)
            case Open():
                return self._open(message.layout)
            case UnmapRegion():
                if message.region not in self._regions:
                    return Ok()
                region = self._regions.pop(message.region)
                self._unmapping.add(region)
                return self._unmap(region)
            case Prefetch():
                self.check_namespace(message.namespace)
                return self._ahead.prefetch(message.namespace, message.keys, deadline_s(message))
            case Replicate():
                self.check_namespace(message.namespace)
                return self._ahead.replicate(message.namespace, message.keys, message.nodes)
            case Delete():
                self.check_namespace(message.namespace)
                return self._server.deletes.everywhere(message)
            case Warm():
                return self._ahead.warm(message)
            case _:
                return self.pages.answer(message)

    def load(self, message: Load, on_done: OnDone) -> None:
        """Begin a load; it is among :attr:`loads` until ``on_done`` takes it out."""
        region, left_s = self._check_job(message), deadline_s(message)
        load = RegionLoad(self._service, message.namespace, message.keys, region, message.slots, left_s, self._holder)
        self.loads.add(load)
        load.start(self._race, _prefill(message), on_done)

    def map(self, message: WithFiles, fds: Sequence[int]) -> None:
        """Map a region, or attach pages; the descriptors stay the caller's."""
        if not isinstance(message, MapRegion):
            self._server.tenants.check_shared_pages()
            self.pages.attach(message, fds[0])
            return
        if message.region in self._regions:
            raise InvalidArgument("the region's number is taken", region=message.region)
        if len(self._regions) >= self._server.regions_max:
            raise Busy("too many regions", limit=self._server.regions_max)
        self._regions[message.region] = MappedRegion(fds, message)

    def close_caches(self) -> None:
        """The engine has gone."""
        for load in self.loads:
            load.cancel()
        for layout in self._layouts.values():
            self._service.blocks.layouts.close(layout)
        self._layouts.clear()

    async def unmap_all(self) -> None:
        """Returns when nothing writes into the engine's memory any more."""
        for region in (*self._regions.values(), *self._unmapping):
            await region.close()
        self._regions.clear()
        self._unmapping.clear()
        await self.pages.close()

    async def _unmap(self, region: MappedRegion) -> Ok:
        await region.close()
        self._unmapping.discard(region)
        return Ok()

    def _open(self, layout: Layout) -> Opened:
        self._server.tenants.check(self._user, layout)
        if layout.namespace in self._layouts:
            self.check_namespace(layout.namespace)
        else:
            self._service.blocks.layouts.open(layout)
            self._layouts[layout.namespace] = layout
            if len(self._layouts) > NAMESPACES_MAX:  # new weights with every step of a training, say
                self._service.blocks.layouts.close(self._layouts.pop(next(iter(self._layouts))))
        return Opened(layout.namespace)

    @property
    def _ahead(self) -> Ahead:
        if self._server.ahead is None:
            raise Busy("this agent has not joined its cell")
        return self._server.ahead

    def check_namespace(self, namespace: int) -> Layout:
        """Its layout, if the engine has opened it."""
        layout = self._layouts.pop(namespace, None)
        if layout is None:
            raise InvalidArgument("the namespace has not been opened on this connection", namespace=f"{namespace:016x}")
        self._layouts[namespace] = layout
        self._service.blocks.layouts.use(namespace, layout)
        return layout

    def _check_job(self, message: Store | Load) -> MappedRegion:
        layout = self.check_namespace(message.namespace)
        region = self._regions.get(message.region)
        if region is None:
            raise InvalidArgument("no such region", region=message.region)
        if len(message.slots) != len(message.keys):
            raise InvalidArgument("as many slots as keys are needed", keys=len(message.keys), slots=len(message.slots))
        if region.slot_bytes < layout.block_bytes:
            raise InvalidArgument("the region's slots are smaller than a block", slot=region.slot_bytes)
        return region


def _prefill(message: MatchKeys | Load) -> Prefill | None:
    """The engine's pace, where it knows it."""
    if not message.prefill_us:
        return None
    overhead_us = message.overhead_us if isinstance(message, MatchKeys) else 0
    return Prefill(message.prefill_us / 1e6, message.prefill_more_ns / 1e9, overhead_us / 1e6)
