"""Ranks the pages of stopping engines together with the arena's blocks, by their last use. Performs no I/O.

A stop saves its most recently used pages first, because it may be cut short. The arena would then evict those first,
and the eviction policy knows neither generated tokens nor which requests are still running. The saved blocks are
therefore protected. This module ends the protection, oldest block first, when any engine's newer blocks need the room.
"""

from __future__ import annotations

import heapq
import itertools
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from p2pkv.agent.placement.use_times import UseTimes
from p2pkv.index.chain import Chain
from p2pkv.index.key_map import KeyMap
from p2pkv.ranges import Ranges
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.advisor import HEADROOM_FRACTION
from p2pkv.store.quotas import Quotas

PROTECTION_S: Final = 60.0
"""Time in seconds for which a stop's saves are protected. The engine waits no longer for them."""
ENTRY_FRACTION: Final = 1 / 128
"""Maximum fraction of the arena or quota whose blocks are given up together."""

Holding = Callable[[int, Sequence[bytes]], Sequence[bytes]]
"""Returns those of a namespace's blocks that are in an engine's pages."""


@dataclass(order=True)
class _Entry:
    """Blocks with the same rank. The lowest is given up first."""

    used_at: float
    tie_break: int
    blocks: Chain = field(compare=False)
    tenant: str = field(compare=False)
    bytes_per_block: float = field(compare=False)
    """A sampled block also counts for those that it stands for."""
    is_protected: bool = field(compare=False)


class PageAges:
    """Assigns times of use to a stopping engine's pages, as it reports them, the most recently used first.

    Only the engine knows the order of its pages. The n-th of them gets the n-th latest time of any of its blocks.

    Args:
        uses: the last use of each sampled block, with the number of blocks that it stands for.
        pages: the number of pages that the engine will report.

    Attributes:
        stopped_at: the time of use of all running requests' pages. Those that are filled later get it too, so that they
            rank behind the earlier pages of their requests.
    """

    def __init__(self, uses: list[tuple[float, float]], pages: int, stopped_at: float) -> None:
        self.stopped_at = stopped_at
        latest_first = sorted(uses, reverse=True)
        scale = pages / sum(weight for _, weight in uses)
        self._times = [used_at for used_at, _ in latest_first]
        self._ends = [round(scale * total) for total in itertools.accumulate(weight for _, weight in latest_first)]
        self._reported = 0

    def split(self, pages: Sequence[int], in_use: int) -> Iterator[tuple[float, Sequence[int]]]:
        """Divide the next pages into runs with the same time of use. Running requests hold the first ``in_use``."""
        yield self.stopped_at, pages[:in_use]
        start = in_use
        while start < len(pages):
            at = bisect_right(self._ends, self._reported + start)
            used_at = self._times[min(at, len(self._times) - 1)]
            while at + 1 < len(self._times) and self._times[at + 1] == used_at:
                at += 1
            end = self._ends[at] - self._reported if at + 1 < len(self._times) else len(pages)
            yield used_at, pages[start:end]
            start = end
        self._reported += len(pages)


class StopOrder:
    """The blocks that compete for the arena during a stop, and for :data:`PROTECTION_S` after its last page.

    Besides the stops' own blocks, it counts the arena's needed blocks and all other saves. The eviction policy still
    orders those.
    """

    def __init__(self, store: DramStore, times: UseTimes, quotas: Quotas, clock: Callable[[], float]) -> None:
        self._store = store
        self._times = times
        self._quotas = quotas
        self._clock = clock
        self._capacity_bytes = store.stats().capacity_bytes
        self._tie_breaks = itertools.count(0, -1)  # a prompt's later blocks are added later, and must go first
        self._ends_at: float | None = None
        self._heaps: defaultdict[str, list[_Entry]] = defaultdict(list)  # by tenant
        self._bytes_by_tenant: defaultdict[str, float] = defaultdict(float)
        self._entry_of = KeyMap[_Entry]()
        self._given_up = KeyMap[bool]()

    def ages_of(self, holding: Holding, pages: int) -> PageAges:
        """Return the ages of an engine that begins to stop, and will report this many pages."""
        uses = []
        for namespace, stride, used_at in self._times.samples():
            uses += [(used_at[block], stride) for block in holding(namespace, list(used_at))]
        now = self._clock()
        return PageAges(uses or [(now, 1.0)], pages, now)

    def add(self, blocks: Chain, used_at: float) -> None:
        """Rank a stop's blocks, each prompt from its beginning.

        A block that was added before keeps the later time. Call :meth:`make_room` afterwards.
        """
        if not self._is_active():
            self._count_arena()
        self._ends_at = self._clock() + PROTECTION_S
        for run, known in self._entry_of.runs(blocks.keys):
            is_ranked_higher = known is not None and known.is_protected and known.used_at >= used_at
            if not is_ranked_higher:
                self._insert(blocks[run.start : run.stop], used_at, is_protected=True)

    def make_room(self) -> None:
        """Give up the least recently used blocks, until the others fit into the arena and into the quotas."""
        for tenant, heap in self._heaps.items():
            while heap and self._bytes_by_tenant[tenant] > self._room_bytes(tenant):
                self._give_up(heapq.heappop(heap))
        while any(self._heaps.values()) and sum(self._bytes_by_tenant.values()) > self._room_bytes(None):
            oldest_heap = min(filter(None, self._heaps.values()), key=lambda heap: heap[0])
            self._give_up(heapq.heappop(oldest_heap))

    def wanted(self, blocks: Chain) -> Chain:
        """Return the blocks without those that were given up."""
        return blocks.select(self._given_up.has(blocks.keys), 0)

    def before_save(self, blocks: Chain) -> Ranges:
        """Make room for a batch of any engine's blocks. Return the indices of those that must not be saved."""
        if not self._is_active():
            return Ranges()
        unranked = self.wanted(blocks.select(self._entry_of.has(blocks.keys), 0))
        arriving = unranked.select(self._store.present(unranked.namespace, unranked.hashes), 0)
        if arriving:
            used_at = self._times.latest(arriving)
            self._insert(arriving, self._clock() if used_at is None else used_at, is_protected=False)
            self.make_room()
        return Ranges.where(self._given_up.has(blocks.keys))

    def on_saved(self, blocks: Chain) -> None:
        """Queue the blocks for eviction that were given up during their copy."""
        if self._is_active():
            self._evict_next(blocks.select(self._given_up.has(blocks.keys)))

    def on_used(self, blocks: Chain) -> None:
        """Handle blocks that a request has looked up or computed."""
        now = self._clock()
        self._times.record(blocks, now)
        if not self._is_active():
            return
        self._given_up.discard(blocks.keys)
        for run, known in self._entry_of.runs(blocks.keys):
            if known is not None:
                used = blocks[run.start : run.stop]
                self._insert(used, now, is_protected=known.is_protected, bytes_per_block=known.bytes_per_block)

    def on_unneeded(self, blocks: Chain) -> None:
        """Stop counting blocks that a running engine's pages hold instead of the arena."""
        if self._is_active():
            self._remove(blocks)

    def _is_active(self) -> bool:
        """Return whether any save is protected. Free the tables once that has ended."""
        if self._ends_at is not None and self._clock() >= self._ends_at:
            self._ends_at = None
            self._heaps.clear()
            self._bytes_by_tenant.clear()
            self._entry_of = KeyMap()
            self._given_up = KeyMap()
        return self._ends_at is not None

    def _count_arena(self) -> None:
        for namespace, stride, used_at in self._times.samples():
            hashes = list(used_at)
            needed = list(itertools.compress(hashes, self._store.core.needed(namespace, hashes)))
            needed.sort(key=used_at.__getitem__)
            bytes_per_block = stride * self._slot_bytes(namespace)
            for time, same_time in itertools.groupby(needed, used_at.__getitem__):
                blocks = Chain.of(namespace, list(same_time))
                self._insert(blocks, time, is_protected=False, bytes_per_block=bytes_per_block)

    def _insert(self, blocks: Chain, used_at: float, *, is_protected: bool, bytes_per_block: float = 0.0) -> None:
        layout = self._store.layout(blocks.namespace)
        if layout is None:
            return
        self._remove(blocks)
        self._given_up.discard(blocks.keys)
        bytes_per_block = bytes_per_block or self._slot_bytes(blocks.namespace)
        entry_blocks = max(1, int(ENTRY_FRACTION * self._room_bytes(layout.tenant) / bytes_per_block))
        for start in range(0, len(blocks), entry_blocks):
            part = blocks[start : start + entry_blocks]
            entry = _Entry(used_at, next(self._tie_breaks), part, layout.tenant, bytes_per_block, is_protected)
            ranked_before = len(self._entry_of)
            self._entry_of.assign(part.keys, entry)
            self._bytes_by_tenant[layout.tenant] += (len(self._entry_of) - ranked_before) * bytes_per_block
            heapq.heappush(self._heaps[layout.tenant], entry)
        self._drop_replaced_entries(layout.tenant)

    def _remove(self, blocks: Chain) -> None:
        for run, entry in self._entry_of.runs(blocks.keys):
            if entry is not None:
                ranked_before = len(self._entry_of)
                self._entry_of.discard(blocks.unpacked[run.start : run.stop])
                self._bytes_by_tenant[entry.tenant] -= (ranked_before - len(self._entry_of)) * entry.bytes_per_block

    def _drop_replaced_entries(self, tenant: str) -> None:
        """Bound a heap, in which an entry stays when its blocks are used again."""
        heap = self._heaps[tenant]
        if len(heap) > 2 * self._entry_of.value_count:
            heap[:] = filter(self._entry_of.has_value, heap)
            heapq.heapify(heap)

    def _give_up(self, entry: _Entry) -> None:
        runs = self._entry_of.runs(entry.blocks.keys)
        blocks = entry.blocks.pick(Ranges.join(run for run, current in runs if current is entry))
        self._remove(blocks)
        if entry.is_protected:
            self._given_up.assign(blocks.keys, True)
            self._evict_next(blocks)

    def _evict_next(self, blocks: Chain) -> None:
        self._store.core.choose(blocks.namespace, blocks.hashes[::-1], waive=True)

    def _room_bytes(self, tenant: str | None) -> float:
        quota_bytes = None if tenant is None else self._quotas.limit(tenant)
        limit_bytes = self._capacity_bytes if quota_bytes is None else min(quota_bytes, self._capacity_bytes)
        return (1 - HEADROOM_FRACTION) * limit_bytes

    def _slot_bytes(self, namespace: int) -> int:
        return slot_bytes_for(self._store.block_bytes(namespace) or 1)
