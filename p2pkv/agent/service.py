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
from typing import Final

import msgspec

from p2pkv.agent.blocks import SELF_SLOT, OwnBlocks
from p2pkv.agent.cost_model import PLAN_BLOCKS_MAX, CostModel
from p2pkv.agent.holders import KnownHolders
from p2pkv.agent.savings import Savings
from p2pkv.index.hashing import index_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.base import Reservation
from p2pkv.store.dram import NAMESPACES_MAX
from p2pkv.transport.fetcher import Fetcher
from p2pkv.transport.io import IoWorkers
from p2pkv.transport.landing import Fetched, OnFetched
from p2pkv.transport.plan import Limit, Plan, Prefill
from p2pkv.types import Status
from p2pkv.wire.engine import Matched, NodeMatch
from p2pkv.wire.engine_types import Source
from p2pkv.wire.fields import Extent
from p2pkv.wire.limits import HOLD_S

log = logging.getLogger(__name__)

NOWHERE: Final = Extent(0, 0)


class SettledBlocks(msgspec.Struct, frozen=True):
    """Blocks of one request that are settled: held in the arena under ``lease``, or known not to come."""

    lease: int
    indices: list[int]
    statuses: list[Status]
    sources: list[Source]
    extents: list[Extent]
    more: bool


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
            self.holders.anywhere(namespace, hashes[:PLAN_BLOCKS_MAX]),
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
        """``present`` without the blocks of peers that are sooner computed."""
        sources = self.holders.anywhere(namespace, hashes[:PLAN_BLOCKS_MAX])
        planned = self.cost_model.plan(
            sources, block_bytes=self.store.block_bytes(namespace), prefill=prefill, deadline_s=math.inf
        )
        self.cost_model.promise(planned)
        self.cost_model.refuse(planned, namespace, hashes, sources)
        if planned.limit is Limit.COMPLETE:
            return present  # of a longer chain what is behind the plan, too: pulling pays as far as was looked
        behind = bytes(Source.NONE if source == Source.PEER else source for source in present[planned.stop :])
        return present[: planned.stop] + behind

    # --- engines: get ---

    def get_local(self, namespace: int, keys: Sequence[bytes], holder: int) -> SettledBlocks:
        """Hold what is here. ``more`` is True when something is not: :meth:`get_rest` goes on with that."""
        ready = self.hold(namespace, keys, holder)
        if ready.indices:
            self.stats.hits_local += len(ready.indices)
            self.stats.bytes_local += sum(extent.length for extent in ready.extents)
            self.savings.given(namespace, ready.indices)
        return ready

    def hold(self, namespace: int, keys: Sequence[bytes], holder: int) -> SettledBlocks:
        """:meth:`get_local`, not counted."""
        pinned = self.store.pin(namespace, keys, self.lease_ttl_s, time.monotonic(), holder)
        indices, extents = [], []
        for i, block in enumerate(pinned.blocks):
            if block is not None:
                indices.append(i)
                extents.append(Extent(block.offset, block.length))
        n = len(indices)
        return SettledBlocks(pinned.lease_id, indices, [Status.OK] * n, [Source.LOCAL] * n, extents, n < len(keys))

    def get_rest(
        self,
        namespace: int,
        keys: Sequence[bytes],
        have: Sequence[int],
        deadline_s: float,
        holder: int,
        on_ready: Callable[[SettledBlocks], None],
        still_wanted: Callable[[], bool] = lambda: True,
    ) -> asyncio.Future[None] | None:
        """Pull what :meth:`get_local` did not find; ``on_ready`` gets what is settled, as it is settled.

        The last call has ``more`` False and comes before the returned future is done; ``None``: it has come already.
        ``still_wanted``: once it is False nothing more is held for the caller.
        """
        missing = sorted(set(range(len(keys))).difference(have)) if have else range(len(keys))
        left = len(missing)

        def on_fetched(settled: Sequence[Fetched]) -> None:
            nonlocal left
            left -= sum(len(each.positions) for each in settled)
            if still_wanted():
                on_ready(self._settle(namespace, keys, settled, holder, more=left > 0))

        def on_nobody(positions: list[int]) -> None:
            nonlocal left
            left -= len(positions)
            n = len(positions)
            self.stats.misses += n
            on_ready(SettledBlocks(0, positions, [Status.MISS] * n, [Source.NONE] * n, [NOWHERE] * n, left > 0))

        return self.pull(namespace, keys, missing, deadline_s, on_fetched, on_nobody)

    def pull(
        self,
        namespace: int,
        keys: Sequence[bytes],
        missing: Sequence[int],
        deadline_s: float,
        on_fetched: OnFetched,
        on_nobody: Callable[[list[int]], None],
        *,
        places: Sequence[int] = (),
        until: Callable[[int], float] | None = None,
    ) -> asyncio.Future[None] | None:
        """Pull what peers have of the blocks at these positions; what nobody has is told at once, in one go.

        ``places``, ``until`` and what is told are by the position among ``keys``. None: there is nothing to pull.
        """
        known = self._index.contains_any(index_keys(namespace, [keys[i] for i in missing]))
        at_peers = list(itertools.compress(missing, known))
        if len(at_peers) < len(missing):
            on_nobody([i for i, found in zip(missing, known, strict=True) if not found])
        if not at_peers:
            return None
        return self.fetcher.fetch(
            namespace, keys, deadline_s, on_fetched, positions=at_peers, places=places, until=until
        )

    def cancel(self, fetching: asyncio.Future[None] | None) -> None:
        """Nobody waits any more for what is being pulled; harmless once it has ended."""
        if fetching is not None:
            self.fetcher.cancel(fetching)

    def _settle(
        self, namespace: int, keys: Sequence[bytes], settled: Sequence[Fetched], holder: int, *, more: bool
    ) -> SettledBlocks:
        """Hold what has come; what became of the rest."""
        blocks = [(position, each.status, each.own) for each in settled for position in each.positions]
        held = self.hold(namespace, [keys[position] for position, status, _ in blocks if status is Status.OK], holder)
        extents = dict(zip(held.indices, held.extents, strict=True))
        ready, came, given = SettledBlocks(held.lease, [], [], [], [], more), 0, []
        for position, status, own in blocks:
            extent = NOWHERE
            if status is Status.OK:
                extent, came = extents.get(came, NOWHERE), came + 1
                if extent is NOWHERE:
                    status = Status.BUSY  # it had to go again, or this engine may hold no more at once
                else:
                    given.append(position)
            elif self.store.lookup(namespace, keys[position]) is not None:
                status = Status.BUSY  # it was here all along, likewise
            self.count(status, extent.length, own=own)
            ready.indices.append(position)
            ready.statuses.append(status)
            ready.sources.append(Source.NONE if extent is NOWHERE else Source.LOCAL if own else Source.PEER)
            ready.extents.append(extent)
        self.savings.given(namespace, given)
        return ready

    def count(self, status: Status, length: int, *, own: bool = False) -> None:
        """What became of a block that was not in memory. ``own``: it came from this node's disk."""
        if status is Status.OK and own:
            self.stats.hits_disk += 1
            self.stats.bytes_disk += length
        elif status is Status.OK:
            self.stats.hits_peer += 1
            self.stats.bytes_peer += length
        elif status is Status.RECOMPUTE:
            self.stats.recomputed += 1
        else:
            self.stats.misses += 1

    def totals(self) -> ServiceStats:
        """All counters since the start, with what engines say that they read by themselves."""
        blocks, size = self.store.core.direct_reads()
        return msgspec.structs.replace(
            self.stats, hits_local=self.stats.hits_local + blocks, bytes_local=self.stats.bytes_local + size
        )


def _prefix(flags: Sequence[int | bool]) -> int:
    """How many of them are truthy from the beginning."""
    for i, flag in enumerate(flags):
        if not flag:
            return i
    return len(flags)
