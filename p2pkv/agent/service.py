"""This node's blocks, as engines and peers ask for them: who holds what, match, get, pin. Loads and stores are beside.

Composes the store, the index and the fetcher. Runs on the event loop's thread; bytes move on native threads. Nothing
here knows sockets.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import itertools
import logging
import math
import time
from collections.abc import Callable, Sequence

import msgspec

from p2pkv.agent.blocks import SELF_SLOT, OwnBlocks
from p2pkv.agent.cost_model import CostModel
from p2pkv.agent.holders import KnownHolders
from p2pkv.agent.savings import Savings
from p2pkv.index.hashing import index_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.base import Reservation
from p2pkv.store.dram import NAMESPACES_MAX
from p2pkv.transport.fetcher import TRY_S, Fetcher
from p2pkv.transport.io import IoWorkers
from p2pkv.transport.landing import Fetched, OnFetched
from p2pkv.transport.plan import Plan, Prefill
from p2pkv.types import Status
from p2pkv.wire.engine import Matched, NodeMatch
from p2pkv.wire.engine_types import Source
from p2pkv.wire.fields import Extent
from p2pkv.wire.limits import HOLD_S

log = logging.getLogger(__name__)


class SettledBlocks(msgspec.Struct, frozen=True):
    """Blocks of one request that are settled in the same way: held in the arena under ``lease``, or not to come."""

    indices: Sequence[int]
    status: Status
    source: Source = Source.NONE
    lease: int = 0
    extents: Sequence[Extent] = ()


OnSettled = Callable[[SettledBlocks, bool], None]
"""Gets blocks that are settled, and whether more follow."""


class ServiceStats(msgspec.Struct):
    """Counters since the start, in blocks and bytes."""

    hits_local: int = 0
    hits_disk: int = 0
    hits_peer: int = 0
    misses: int = 0
    recomputed: int = 0
    bytes_local: int = 0
    bytes_disk: int = 0
    bytes_peer: int = 0
    stored: int = 0
    stored_again: int = 0
    store_failed: int = 0
    bytes_stored: int = 0
    stores_discarded: int = 0
    lookups_found: int = 0
    lookups_missing: int = 0


OnMatch = Callable[[int, Sequence[bytes], int, Sequence[bytes]], None]
"""Told of every chain that an engine asks for: namespace, blocks asked for, how many are before them, and which, if it
says so."""


class CacheService:
    """See the module's docstring.

    Args:
        fetcher: brings what peers have.
        cost_model: says how far that pays.
    """

    def __init__(
        self,
        *,
        node: int,
        blocks: OwnBlocks,
        index: PrefixIndex,
        holders: KnownHolders,
        fetcher: Fetcher[Reservation],
        cost_model: CostModel,
        io: IoWorkers,
        lease_ttl_s: float,
    ) -> None:
        self.node = node
        self.blocks = blocks
        self.store = blocks.store
        self.holders = holders
        self.fetcher = fetcher
        self.cost_model = cost_model
        self.io = io
        self.lease_ttl_s = lease_ttl_s
        self.paces: dict[int, Prefill] = {}  # by namespace, what an engine has said last of what computing takes
        self.stats = ServiceStats()
        self.savings = Savings(self.store.layouts, self.paces)
        self.draining = False
        """The node is about to go: what engines store would go with it."""
        self.on_match: OnMatch = lambda namespace, hashes, first, before: None
        self._index = index

    @functools.cached_property
    def uncounted(self) -> CacheService:
        """The same blocks, for gets that are counted elsewhere."""
        twin = copy.copy(self)
        twin.stats, twin.savings = ServiceStats(), Savings(self.store.layouts, self.paces)
        return twin

    @functools.cached_property
    def keeping(self) -> CacheService:
        """The same blocks, for gets that keep them until they are released."""
        twin = copy.copy(self)
        twin.lease_ttl_s = HOLD_S
        return twin

    def plan(
        self, namespace: int, hashes: Sequence[bytes], prefill: Prefill | None, deadline_s: float = math.inf
    ) -> Plan:
        """How a chain would be pulled now, and, where the engine's pace is known, how far that pays."""
        return self.cost_model.plan(
            self.holders.anywhere(namespace, hashes),
            block_bytes=self.store.block_bytes(namespace),
            prefill=prefill,
            deadline_s=deadline_s,
        )

    def match(
        self,
        namespace: int,
        hashes: Sequence[bytes],
        *,
        detail: bool,
        prefill: Prefill | None = None,
        first: int = 0,
        before: Sequence[bytes] = (),
    ) -> Matched:
        """Who holds how much of a chain; no network. ``prefill``: what computing takes whoever asks; blocks of peers
        that would come later than that are not named. None: all are."""
        self.on_match(namespace, hashes, first, before)
        keys = index_keys(namespace, hashes)
        local = self.store.present(namespace, hashes)
        anywhere = self._index.contains_any(keys)
        present = bytes(
            Source.LOCAL if here else (Source.PEER if there else Source.NONE)
            for here, there in zip(local, anywhere, strict=True)
        )
        missing = present.count(Source.NONE)
        self.stats.lookups_missing += missing
        self.stats.lookups_found += len(present) - missing
        if prefill is not None:
            self.paces[namespace] = prefill
            if len(self.paces) > NAMESPACES_MAX:
                del self.paces[next(iter(self.paces))]
        statuses = b""
        if prefill is not None and Source.PEER in present:
            named = self._worth_pulling(namespace, hashes, present, prefill)
            if named != present:
                statuses = bytes(
                    Status.OK if now else Status.RECOMPUTE if before else Status.MISS
                    for before, now in zip(present, named, strict=True)
                )
                present = named
        nodes: list[NodeMatch] = []
        if detail:
            for row in self._index.match(keys):
                node = self.node if row.node == SELF_SLOT else self.holders.slot_node(row.node)
                if node is not None:
                    nodes.append(NodeMatch(int(node), row.depth, *row.by_tier))
        return Matched(present, _prefix(local), _prefix(present), nodes, statuses)

    def _worth_pulling(self, namespace: int, hashes: Sequence[bytes], present: bytes, prefill: Prefill) -> bytes:
        """Return ``present`` without the blocks that are quicker to compute than to pull."""
        sources, block_bytes = self.holders.anywhere(namespace, hashes), self.store.block_bytes(namespace)
        planned = self.cost_model.plan(sources, block_bytes=block_bytes, prefill=prefill, deadline_s=math.inf)
        self.cost_model.promise(planned)
        if probe := self.cost_model.refuse(planned, namespace, hashes, sources, block_bytes=block_bytes):
            self.fetcher.fetch(namespace, probe, TRY_S, lambda fetched: None, background=True)
        behind = present[planned.stop :].replace(bytes([Source.PEER]), bytes([Source.NONE]))
        return present[: planned.stop] + behind

    # --- engines: get ---

    def get(
        self,
        namespace: int,
        keys: Sequence[bytes],
        deadline_s: float,
        holder: int,
        on_settled: OnSettled,
        still_wanted: Callable[[], bool],
    ) -> asyncio.Future[None] | None:
        """Hold what is here, and pull the rest; ``on_settled`` hears of each block once, as soon as it is settled.

        Its last call comes before the returned future is done; ``None``: it has come already. ``still_wanted``: once
        it is False nothing more is held for the caller.
        """
        left = len(keys)

        def tell(settled: SettledBlocks, own: bool = False) -> None:
            nonlocal left
            left -= len(settled.indices)
            on_settled(settled, left > 0)
            self.count(namespace, len(settled.indices), settled.status, settled.source, own=own)
            if settled.lease:
                self.savings.given(namespace, settled.indices)

        def on_fetched(fetched: Fetched) -> None:
            if not still_wanted():
                return
            positions, status = fetched.positions, fetched.status
            if status is Status.OK:
                held = self.hold(namespace, keys, positions, holder, Source.LOCAL if fetched.own else Source.PEER)
                if held.indices:
                    tell(held, fetched.own)
                busy, positions = without(positions, held.indices), []
            else:
                here = self.store.present(namespace, [keys[i] for i in positions])
                busy = list(itertools.compress(positions, here))
                positions = without(positions, busy)
            if busy:  # it had to go again, or this engine may hold no more at once
                tell(SettledBlocks(busy, Status.BUSY))
            if positions:
                tell(SettledBlocks(positions, status))

        local = self.hold(namespace, keys, range(left), holder, Source.LOCAL)
        if local.indices or not left:
            tell(local)
        if not left:
            return None
        return self.pull(namespace, keys, without(range(len(keys)), local.indices), deadline_s, on_fetched)

    def hold(
        self, namespace: int, keys: Sequence[bytes], positions: Sequence[int], holder: int, source: Source
    ) -> SettledBlocks:
        """Hold those of the blocks at these positions that are here, as far as the holder may."""
        pinned = self.store.pin(namespace, [keys[i] for i in positions], self.lease_ttl_s, time.monotonic(), holder)
        indices, extents = [], []
        if pinned.lease_id:
            for position, block in zip(positions, pinned.blocks, strict=True):
                if block is not None:
                    indices.append(position)
                    extents.append(Extent(block.offset, block.length))
        return SettledBlocks(indices, Status.OK, source, pinned.lease_id, extents)

    def pull(
        self,
        namespace: int,
        keys: Sequence[bytes],
        missing: Sequence[int],
        deadline_s: float,
        on_fetched: OnFetched,
        *,
        places: Sequence[int] = (),
        until: Callable[[int], float] | None = None,
    ) -> asyncio.Future[None] | None:
        """Pull what peers have of the blocks at these positions; what nobody has is told at once, in one go.

        ``places``, ``until`` and what is told are by the position among ``keys``. None: there is nothing to pull.
        """
        wanted = keys if len(missing) == len(keys) else [keys[i] for i in missing]
        known = self._index.contains_any(index_keys(namespace, wanted))
        if 0 in known:
            at_peers = list(itertools.compress(missing, known))
            on_fetched(Fetched(without(missing, at_peers), Status.MISS, False))
            missing = at_peers
        if not missing:
            return None
        return self.fetcher.fetch(
            namespace, keys, deadline_s, on_fetched, positions=missing, places=places, until=until
        )

    def cancel(self, fetching: asyncio.Future[None] | None) -> None:
        """Nobody waits any more for what is being pulled; harmless once it has ended."""
        if fetching is not None:
            self.fetcher.cancel(fetching)

    def count(self, namespace: int, blocks: int, status: Status, source: Source, *, own: bool = False) -> None:
        """What became of blocks that an engine has asked for. ``own``: they came from this node's disk."""
        stats, size = self.stats, blocks * self.store.block_bytes(namespace)
        if status is Status.RECOMPUTE:
            stats.recomputed += blocks
        elif status is not Status.OK:
            stats.misses += blocks
        elif source is Source.PEER:
            stats.hits_peer += blocks
            stats.bytes_peer += size
        elif own:
            stats.hits_disk += blocks
            stats.bytes_disk += size
        else:
            stats.hits_local += blocks
            stats.bytes_local += size

    def totals(self) -> ServiceStats:
        """All counters since the start, with what engines say that they read by themselves."""
        blocks, size = self.store.core.direct_reads()
        return msgspec.structs.replace(
            self.stats, hits_local=self.stats.hits_local + blocks, bytes_local=self.stats.bytes_local + size
        )


def without(positions: Sequence[int], some: Sequence[int]) -> Sequence[int]:
    """The positions that are not among ``some`` of them."""
    if len(some) == len(positions):
        return ()
    return list(itertools.filterfalse(set(some).__contains__, positions)) if some else positions


def _prefix(flags: Sequence[int | bool]) -> int:
    """How many of them are truthy from the beginning."""
    for i, flag in enumerate(flags):
        if not flag:
            return i
    return len(flags)
