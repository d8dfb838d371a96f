"""Execute one engine's requests, and track the caches and regions that it has opened. No socket I/O happens here.

Requests are validated immediately. If the response has to wait, it is returned as a coroutine.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from p2pkv.agent.cache.delete import Deletes
from p2pkv.agent.cache.loads import OnDone, RegionLoad
from p2pkv.agent.cache.pins import PinRequest, SharedGet
from p2pkv.agent.cache.regions import MappedRegion
from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.cache.writer import store_blocks
from p2pkv.agent.deletions.engines import EngineDeletions, Respond
from p2pkv.agent.engine.census import engine_of
from p2pkv.agent.engine.open_errors import OpenErrors
from p2pkv.agent.engine.prompts import EnginePrompts, PromptListeners, is_use
from p2pkv.agent.engine.tenants import Tenants
from p2pkv.agent.hbm.tier import HbmTier, PagesRequest, PagesSession
from p2pkv.agent.kept.accesses import Accesses
from p2pkv.agent.misses.counter import MissCounter
from p2pkv.agent.misses.lookups import LookupKind, UnreportedLookups
from p2pkv.agent.prefetch.prefetcher import Prefetcher
from p2pkv.agent.prefetch.warmup import WarmUp
from p2pkv.agent.retention.service import Retention
from p2pkv.agent.state import NodeState
from p2pkv.errors import Busy, InvalidArgument, P2PKVError
from p2pkv.fetch.cost_model import EngineDeadlines
from p2pkv.fetch.plan import Prefill
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import index_keys
from p2pkv.index.key_recipe import is_recipe
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.store.directory import DirectoryFiles
from p2pkv.store.dram import NAMESPACES_MAX
from p2pkv.types import Layout
from p2pkv.wire.catalog import SyncCatalog
from p2pkv.wire.engine import (
    Load,
    MapRegion,
    Matched,
    MatchKeys,
    Ok,
    Open,
    Opened,
    Pin,
    Prefetch,
    Replicate,
    ReportPrefill,
    Store,
    Tail,
    UnmapRegion,
    Warm,
)
from p2pkv.wire.engine_deletions import WatchDeletions
from p2pkv.wire.fields import Delete, unpack_hashes
from p2pkv.wire.pages import AttachPool, AttachWorker, PagesChanged, UpdatePages
from p2pkv.wire.retention import EndRetention, Retain
from p2pkv.wire.trace import ReportRead

DEADLINE_MS_MAX: Final = 600_000

Request = (
    Store
    | Open
    | UnmapRegion
    | Prefetch
    | Replicate
    | Warm
    | Delete
    | Retain
    | EndRetention
    | ReportPrefill
    | ReportRead
    | SyncCatalog
    | PagesRequest
)
RequestWithFds = MapRegion | AttachPool | AttachWorker
PendingResponse = Coroutine[Any, Any, msgspec.Struct]


@dataclass(frozen=True, kw_only=True)
class EngineContext:
    """The components and limits that all engine connections share."""

    state: NodeState
    service: CacheService
    order: PromptOrder
    listeners: PromptListeners
    misses: MissCounter
    unreported: UnreportedLookups
    hbm: HbmTier
    deletes: Deletes
    engine_deletions: EngineDeletions
    prefetcher: Prefetcher
    warmup: WarmUp
    retention: Retention
    tenants: Tenants
    directory: DirectoryFiles | None
    accesses: Accesses | None
    epoch: int
    deadline_ms: int
    in_flight_max: int
    regions_max: int
    open_errors: OpenErrors = field(default_factory=OpenErrors)


def deadline_s(message: Pin | Store | Load | Prefetch) -> float:
    """Return a request's timeout in seconds, capped at :data:`DEADLINE_MS_MAX`."""
    return min(message.deadline_ms, DEADLINE_MS_MAX) / 1000


class EngineSession:
    """The state of one engine connection. Its methods raise P2PKVError to reject a request.

    Args:
        user: the Unix user id of the engine's process.
        holder: the id that identifies the engine as the holder of its leases on KV blocks.
        is_connected: callback that returns whether the engine is still connected.
    """

    def __init__(self, context: EngineContext, user: int, holder: int, is_connected: Callable[[], bool]) -> None:
        self._context = context
        self._service = context.service
        self._user = user
        self._holder = holder
        self._still_there = is_connected
        self._layouts: dict[int, Layout] = {}  # by namespace, most recently used last
        self._in_use: dict[Layout, Layout] = {}  # those that no later one has replaced, by _role()
        self._regions: dict[int, MappedRegion] = {}
        self._unmapping: set[MappedRegion] = set()
        self._prompts = EnginePrompts(context.order, context.listeners)
        self._deadlines = EngineDeadlines()
        self._confirms = False  # whether the engine reports which of its loads it uses
        self._reports_sources = False
        self.loads: set[RegionLoad] = set()
        self.pages = PagesSession(context.hbm, holder, self.check_namespace, is_connected)

    @property
    def rank(self) -> int | None:
        """The lowest rank among the caches in use, or None if there are none."""
        return min((each.rank for each in self._in_use.values() if not is_recipe(each)), default=None)

    def handle(self, message: Request) -> msgspec.Struct | PendingResponse:
        """Execute a request, and return its response or a coroutine that produces it."""
        match message:
            case Store():
                region, left_s = self._check_transfer(message), deadline_s(message)
                prompt = self._prompts.of_store(message)
                self._context.unreported.on_store(prompt.blocks)
                return store_blocks(self._service, prompt, region, message.slots, left_s, self._still_there)
            case ReportPrefill():
                return self._count_prefill(message)
            case ReportRead():
                self._service.spans.record_read(message, self.check_namespace(message.namespace))
                return Ok()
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
                return self._context.prefetcher.prefetch(message.namespace, message.keys, deadline_s(message))
            case Replicate():
                self.check_namespace(message.namespace)
                return self._context.prefetcher.replicate(message.namespace, message.keys, message.nodes)
            case Delete():
                self.check_namespace(message.namespace)
                return self._context.deletes.delete_everywhere(message)
            case Retain(namespace=namespace, keys=keys, lease_id=lease_id, ttl_ms=ttl_ms):
                more = [(self.check_namespace(other), hashes) for other, hashes in message.more]
                return self._context.retention.retain(self.check_namespace(namespace), keys, lease_id, ttl_ms, more)
            case EndRetention():
                return self._context.retention.release(self.check_namespace(message.namespace).tenant, message.lease_id)
            case SyncCatalog():
                self.check_namespace(message.namespace)
                return self._service.blocks.announcer.catalog.sync(self._holder, message, time.monotonic())
            case Warm():
                return self._context.warmup.warm(message)
            case PagesChanged() | UpdatePages():
                response, prefill_s = self.pages.handle(message), message.hit_prefill_us / 1e6
                self._service.stats.savings.record_reported(message.hit_tokens, prefill_s, confirms=self._confirms)
                return response
            case _:
                return self.pages.handle(message)

    def match(self, message: MatchKeys, respond: Callable[[Matched], None]) -> None:
        """Answer a lookup, and then pass it to the statistics, the eviction policy and the pool."""
        began = time.monotonic()
        layout = self.check_namespace(message.namespace)
        chain, counted = self._prompts.of_lookup(message), not message.for_peer
        replica = self.pages.replica  # its workers' loads must not count as those of competing engines
        found = self._service.match(
            chain,
            engine=self._holder if replica is None else replica.holder,
            detail=message.detail,
            prefill=_prefill(message),
            counted=counted,
            with_sources=message.reported,
        )
        counts, kind = is_use(message) and not message.covered, None
        if counts and message.keys and not message.reported:
            if self._stands_for_engine(message.namespace, layout):
                kind = self._count_unreported(message, chain, found, layout)
            counts = kind is LookupKind.REQUEST
        respond(found)  # not earlier, because a direct read by the engine would change the read stamp
        if message.trace is not None:
            self._service.spans.record_lookup(message.trace, layout, found, began)
        if message.synthetic:
            self._service.stats.mark_synthetic(chain)
        elif counted and (kind is not LookupKind.POLL or message.more):  # a repeated batch may start a new prompt
            self._service.stats.record_lookup(message.namespace, found)
        if counts and message.reported and layout.rank and not layout.window_tokens:
            prompt_blocks = len(message.before) + len(chain)
            self._context.misses.add_shard_lookup(prompt_blocks, chain[found.anywhere :].keys, layout.block_tokens)
        self._prompts.on_matched(missed=counted and found.anywhere < len(chain), counts=counts)
        is_own_hit = message.for_peer and message.before and not message.keys and not message.covered
        if is_own_hit and not layout.window_tokens and self._stands_for_engine(message.namespace, layout):
            self._context.listeners.on_own_hit(Chain.of(message.namespace, message.before))
        self.pages.on_prefix_hit(message.namespace, message.before)  # its save must follow the pool's decision
        if message.tail is not None:
            self._on_tail(layout, message.namespace, message.tail)

    def watch_deletions(self, message: WatchDeletions, respond: Respond) -> None:
        """Report the deletions in an engine's caches, now or once there are any."""
        for layout in message.layouts:
            self._context.tenants.check(self._user, layout)
        self._context.engine_deletions.watch(self._holder, message, respond)

    def _on_tail(self, layout: Layout, namespace: int, tail: Tail) -> None:
        if tail.anchor is None or tail.anchor[0] in self._layouts:  # an engine may affect only its own caches
            self._context.hbm.on_tail(namespace, tail, is_windowed=bool(layout.window_tokens))

    def _count_unreported(self, message: MatchKeys, chain: Chain, found: Matched, layout: Layout) -> LookupKind:
        own_blocks = 0 if message.unplaced else len(message.before)
        stamp = self._service.read_stamp(message.namespace, message.keys[-1]) if found.anywhere == len(chain) else 0
        counted_tokens = self._context.misses.prompt_tokens
        kind = self._context.unreported.on_lookup(
            self._holder, chain, found, layout.block_tokens, own_blocks, read_stamp=stamp, more=message.more
        )
        self._mark_if_unreported(counted_tokens)
        return kind

    def _count_prefill(self, report: ReportPrefill) -> Ok:
        misses = self._context.misses
        counted_tokens = misses.prompt_tokens
        misses.add_reported(report.cached_tokens, report.computed)
        if report.sources is not None:
            misses.add_sources(report.sources)
            self._reports_sources = True
        if report.saved is not None:
            self._service.stats.savings.confirm(report.saved)
            if not self._confirms:
                self._confirms = True
                self._expect_reports(self._in_use.values())
        for missed in report.missed:
            # Only an opened cache may be queried. The engine may have changed its weights, and then reconnected.
            if (layout := self._layouts.get(missed.namespace)) is not None:
                misses.add_prompt(len(missed.keys) * layout.block_tokens)
                misses.add_missing(index_keys(missed.namespace, missed.keys), layout.block_tokens)
        self._mark_if_unreported(counted_tokens)
        return Ok()

    def _expect_reports(self, layouts: Iterable[Layout]) -> None:
        """Stop counting SGLang's reads as unconfirmed, if it reports. Its reads from the arena name no connection."""
        namespaces = [layout.namespace for layout in layouts if layout.engine == "sglang"]
        if self._confirms and namespaces:
            self._service.stats.savings.expect_reports(namespaces)

    def _mark_if_unreported(self, counted_tokens: int) -> None:
        """Record that the hit rate omits the prompt tokens after the first ``counted_tokens``, if it does."""
        misses = self._context.misses
        if not self._reports_sources:
            misses.mark_unreported(misses.prompt_tokens - counted_tokens)

    def _stands_for_engine(self, namespace: int, layout: Layout) -> bool:
        """Return whether a cache is the one rank and KV-cache group in which its engine's tokens are counted."""
        return not layout.rank and self._service.stats.savings.is_counted(namespace)

    def pin(self, message: Pin, request: PinRequest) -> None:
        """Start a PIN request. The ranks of a replica share one read, so only the first one's keys are decoded."""

        def blocks() -> Chain:
            return Chain.of(message.namespace, unpack_hashes(message.keys))

        if message.hold or (replica := self.pages.replica) is None:
            request.read(chain := blocks())
            self._context.unreported.on_read(chain.keys)
            return
        replica.pins.join(
            self.pages.worker,
            message.namespace,
            message.keys,
            request,
            lambda _: SharedGet(self._service, blocks(), deadline_s(message), replica.holder, message.trace),
        )

    def load(self, message: Load, on_done: OnDone) -> None:
        """Start a LOAD request and add it to :attr:`loads`. The ``on_done`` callback must remove the request from that
        set.
        """
        region, left_s = self._check_transfer(message), deadline_s(message)
        load = RegionLoad(
            self._service, message.namespace, message.keys, region, message.slots, left_s, self._holder, message.trace
        )
        self._context.unreported.on_read(index_keys(message.namespace, message.keys[-1:]))
        self.loads.add(load)
        load.start(self._deadlines, _prefill(message), on_done, confirms=self._confirms)

    def map(self, message: RequestWithFds, fds: Sequence[int], client_name: str) -> None:
        """Handle a request that carries file descriptors: map a shared memory region, or attach a GPU page pool or an
        engine worker.

        The caller keeps ownership of the file descriptors.
        """
        if not isinstance(message, MapRegion):
            self._context.tenants.check_shared_pages()
            self.pages.attach(message, fds[0], engine_of(client_name))
            return
        if message.region in self._regions:
            raise InvalidArgument(
                "cannot map the engine's shared memory: the region id is already in use", region=message.region
            )
        if len(self._regions) >= self._context.regions_max:
            raise Busy("the engine has mapped too many regions of shared memory", limit=self._context.regions_max)
        self._regions[message.region] = region = MappedRegion(fds, message)
        region.prefault()

    def close_caches(self) -> None:
        """Cancel a disconnected engine's LOAD requests, and close the KV-cache layouts that it had opened."""
        self._prompts.finish_lookup()
        self._context.engine_deletions.forget(self._holder)
        self._service.blocks.announcer.catalog.disconnect(self._holder)
        for load in self.loads:
            load.cancel()
        for layout in self._in_use.values():
            self._service.blocks.layouts.close(layout)
        self._in_use.clear()
        self._layouts.clear()

    async def unmap_all(self) -> None:
        """Unmap the engine's shared memory regions and detach its GPU page pool. Returns after all writes to the
        engine's memory have ended.
        """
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
        try:
            return self._open_cache(layout)
        except P2PKVError as error:
            self._context.open_errors.add(f"an engine of {layout.model}", error)
            raise

    def _open_cache(self, layout: Layout) -> Opened:
        self._context.tenants.check(self._user, layout)
        layouts, role = self._service.blocks.layouts, _role(layout)
        if self.pages.worker and layout.engine == "vllm-pages":
            # The scheduler's connection shows which layout is in use. A worker learns of a new one only with a load.
            layouts.open(layout)
            layouts.close(layout)
        elif (replaced := self._in_use.get(role)) != layout:
            layouts.open(layout, self._in_use.values())
            self._in_use[role] = layout
            if replaced is not None:
                layouts.close(replaced)
        self._layouts[layout.namespace] = layout
        self.check_namespace(layout.namespace)
        self._expect_reports([layout])
        if len(self._layouts) > NAMESPACES_MAX:  # for example, new weights at every training step
            oldest = self._layouts.pop(next(iter(self._layouts)))
            if self._in_use.get(_role(oldest)) == oldest:
                layouts.close(self._in_use.pop(_role(oldest)))
        return Opened(layout.namespace)

    def check_namespace(self, namespace: int) -> Layout:
        """Return the KV-cache layout of a namespace, and mark the layout as recently used.

        Raises:
            InvalidArgument: the engine has not opened the namespace on this connection.
        """
        layout = self._layouts.pop(namespace, None)
        if layout is None:
            raise InvalidArgument("the namespace has not been opened on this connection", namespace=f"{namespace:016x}")
        self._layouts[namespace] = layout
        self._service.blocks.layouts.use(namespace, layout)
        return layout

    def _check_transfer(self, message: Store | Load) -> MappedRegion:
        layout = self.check_namespace(message.namespace)
        region = self._regions.get(message.region)
        if region is None:
            raise InvalidArgument(
                "the engine has not mapped a shared memory region with this id", region=message.region
            )
        if len(message.slots) != len(message.keys):
            raise InvalidArgument(
                "a load or store request needs one slot per key", keys=len(message.keys), slots=len(message.slots)
            )
        if region.slot_bytes < layout.block_bytes:
            raise InvalidArgument(
                "the slots of the engine's shared memory region are smaller than a block", slot=region.slot_bytes
            )
        return region


def _role(layout: Layout) -> Layout:
    """Return a key that is equal for a layout and the one that replaces it on the same connection.

    After a weight update, ``P2PKVOffloadingConnector`` opens a new revision, and has no request to close the old one.
    """
    return layout.replace(revision="") if layout.engine == "vllm" else layout


def _prefill(message: MatchKeys | Load) -> Prefill | None:
    """Return the prefill rate that the engine reported in a request, or None if it reported none."""
    if not message.prefill_us:
        return None
    prefill = Prefill(message.prefill_us / 1e6, message.prefill_more_ns / 1e9)
    if isinstance(message, Load):
        return prefill
    return prefill._replace(overhead_s=message.overhead_us / 1e6, weight=max(1, message.prefill_weight))
