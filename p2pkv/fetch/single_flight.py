"""Deduplicates concurrent fetches of the same KV block (the single-flight pattern).

The first fetch that needs a block requests it from a source, and the other fetches wait for the result. Each caller
gets exactly one result for each block.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Final, Protocol

from p2pkv.fetch.admission import Admission
from p2pkv.fetch.destination import Fetched, HoldersOf, OnFetched
from p2pkv.fetch.exclusions import Exclusions
from p2pkv.fetch.health import PeerHealth
from p2pkv.fetch.plan import Source
from p2pkv.fetch.schedule import Schedule
from p2pkv.fetch.stats import FetchStats
from p2pkv.index.chain import Chain
from p2pkv.ranges import EMPTY, Ranges
from p2pkv.types import Status

_Watch = tuple[int, int, int]
"""The start and stop of claimed positions that another fetch awaits, and the offset of its positions from these."""

BACKGROUND_SHARE: Final = 0.5
"""Fraction of the maximum number of in-flight KV blocks that background fetches may use. The remainder is reserved for
foreground fetches.
"""


class Flights:
    """Maps each block in flight to the fetch that is responsible for requesting it."""

    def __init__(self) -> None:
        self._owners: dict[int, dict[bytes, SingleFlight]] = {}  # by namespace and hash

    def __len__(self) -> int:
        return sum(map(len, self._owners.values()))

    def add(self, namespace: int, owners: dict[bytes, SingleFlight]) -> None:
        """Add blocks that are not in flight yet. The table takes ownership of the dictionary."""
        if (known := self._owners.setdefault(namespace, owners)) is not owners:
            known.update(owners)

    def remove(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Remove distinct blocks, all of which are in flight."""
        if len(hashes) == len(self._owners[namespace]):
            del self._owners[namespace]
        else:
            deque(map(self._owners[namespace].pop, hashes), maxlen=0)

    def find(self, namespace: int, hashes: Sequence[bytes], positions: Ranges) -> list[tuple[range, SingleFlight]]:
        """Return the runs of ``positions`` whose blocks are in flight, each with the responsible fetch."""
        owners = self._owners.get(namespace)
        if not owners or owners.keys().isdisjoint(positions.pick(hashes)):
            return []
        found = []
        for run in positions.runs:
            stop = run.start
            for owner, same in groupby(map(owners.get, hashes[run.start : run.stop])):
                start, stop = stop, stop + len(list(same))
                if owner is not None:
                    found.append((range(start, stop), owner))
        return found


class FlightTable(Protocol):
    """A fetcher's blocks in flight, and the state that decides whether a fetch may add a block to them."""

    flights: Flights
    blocks_max: int
    admission: Admission
    exclusions: Exclusions
    peers: PeerHealth
    stats: FetchStats

    @property
    def beside(self) -> FlightTable | None: ...


class SingleFlight:
    """Deduplicates one fetch's block requests against concurrent fetches.

    Tracks the blocks that the fetch requests itself, the blocks that it awaits from other fetches, and the blocks whose
    results have been reported to the caller.

    Args:
        schedule_step: callback that schedules a run of the fetch's state machine on the event loop.
    """

    def __init__(
        self,
        fetcher: FlightTable,
        chain: Chain,
        positions: Ranges,
        schedule: Schedule,
        *,
        holders: HoldersOf,
        on_fetched: OnFetched,
        background: bool,
        schedule_step: Callable[[], None],
    ) -> None:
        self._fetcher = fetcher
        self._chain = chain
        self._schedule = schedule
        self._holders = holders
        self._on_fetched = on_fetched
        self.background = background
        self.schedule_step = schedule_step
        self._queued_reports: dict[tuple[Status, bool, bool], Ranges] = {}  # by (status, placed, own)
        self.left = positions  # not reported yet
        self.new = positions  # still to be claimed
        self._claimed = EMPTY
        self._claimed_at: dict[bytes, int] = {}  # positions by hash; built only if a joining fetch needs them
        self._duplicates: dict[int, list[int]] = {}  # a repeated hash gets the result of its first occurrence
        self._repeated = EMPTY  # those first occurrences
        self._awaited: dict[SingleFlight, Ranges] = {}  # the positions that each other fetch is pulling
        self._watchers: dict[SingleFlight, list[_Watch]] = {}  # ascending and disjoint for each fetch

    def raise_priority(self) -> None:
        """Raise a background fetch, and the fetches that it waits for, to foreground priority."""
        if not self.background:
            return
        self.background = False
        self._fetcher.admission.leave(self)  # leaves the background queue
        for other in self._awaited:
            other.raise_priority()
        self.schedule_step()

    # --- reports

    def report(self, positions: Ranges, status: Status, placed: bool = False, *, own: bool = False) -> None:
        """Queue ``status`` as the result of the given blocks, skipping blocks that already have a result.
        :meth:`flush_reports` delivers the queued results to the caller.
        """
        if not (new := positions & self.left):
            return
        self.left -= new
        queued = self._queued_reports
        queued[status, placed, own] = queued.get((status, placed, own), EMPTY) | new
        if repeated := new & self._repeated:
            duplicates = Ranges.of(duplicate for position in repeated for duplicate in self._duplicates[position])
            queued[status, False, own] = queued.get((status, False, own), EMPTY) | duplicates

    def flush_reports(self) -> None:
        """Deliver all queued block results to the caller's ``on_fetched`` callback."""
        while self._queued_reports:
            outcome = next(iter(self._queued_reports))
            self._on_fetched(Fetched(self._queued_reports.pop(outcome), *outcome))

    def abandon(self, positions: Ranges, status: Status) -> None:
        """Stop fetching the given KV blocks. Report ``status`` as their result, both to the caller and to other fetches
        that are waiting for those blocks.
        """
        self.release(positions, status)
        self.report(positions, status)

    def release(self, positions: Ranges, status: Status) -> None:
        """Give up this fetch's responsibility for requesting the given blocks, and pass ``status`` to the other fetches
        that are waiting for those blocks.
        """
        self._schedule.withdraw(positions)
        if not (released := positions & self._claimed):
            return
        self._claimed -= released
        self._fetcher.flights.remove(self._chain.namespace, released.pick(self._chain.hashes))
        for watcher, watches in list(self._watchers.items()):
            if ended := Ranges.join(_watched(watches, released)):
                watcher._on_awaited_result(self, ended, status)
                if self not in watcher._awaited:
                    del self._watchers[watcher]

    # --- claiming

    def claim(self) -> None:
        """Mark the blocks that this fetch needs as in flight, and add them to its schedule. For the blocks that other
        fetches are already requesting, wait for their results instead.
        """
        mine, self.new = self.new & self.left, EMPTY
        if not mine:
            return
        fetcher, namespace, hashes = self._fetcher, self._chain.namespace, self._chain.hashes
        owners = dict.fromkeys(mine.pick(hashes), self)
        if len(owners) < len(mine):
            mine = self._set_duplicates_aside(mine)
        for table in (fetcher, fetcher.beside) if fetcher.beside else (fetcher,):
            for run, other in table.flights.find(namespace, hashes, mine):
                self._join(other, run)
                mine -= Ranges.of(run)
        # Background fetches leave capacity for foreground fetches.
        flights_max = int(fetcher.blocks_max * BACKGROUND_SHARE) if self.background else fetcher.blocks_max
        capacity = max(0, flights_max - len(fetcher.flights))
        if len(mine) > capacity:
            self.report(mine[capacity:], Status.BUSY)
            mine = mine[:capacity]
        if mine:
            self._claimed, self._claimed_at = self._claimed | mine, {}
            if len(mine) < len(owners):
                owners = dict.fromkeys(mine.pick(hashes), self)
            fetcher.flights.add(namespace, owners)
            self._offer(mine, self._schedule.offer)

    def find_moved(self, positions: Ranges) -> None:
        """Query the index again for blocks that their holders no longer have, because they may have moved."""
        if positions:
            self._offer(positions, self._schedule.offer_again)

    def _set_duplicates_aside(self, positions: Ranges) -> Ranges:
        """Return the first position of each distinct hash, and remember the others for :meth:`report`."""
        first: dict[bytes, int] = {}
        for position in positions:
            if (original := first.setdefault(self._chain.hashes[position], position)) != position:
                self._duplicates.setdefault(original, []).append(position)
        distinct, self._repeated = Ranges.of(first.values()), Ranges.of(self._duplicates)
        self.left -= positions - distinct
        return distinct

    def _offer(self, positions: Ranges, offer: Callable[[Ranges, list[Source]], None]) -> None:
        """Add claimed blocks to the schedule, with their usable sources."""
        fetcher, chain, start = self._fetcher, self._chain, positions.start
        groups: dict[tuple[Source, ...], list[range]] = {}
        for run, holders in self._holders(chain[start : positions.stop]):
            groups.setdefault(tuple(holders), []).append(run)
        usable = set(filter(fetcher.peers.usable, {source.node for sources in groups for source in sources}))
        for sources, runs in groups.items():
            if held := Ranges.join(runs).shift(start) & positions:
                offer(held, [source for source in sources if source.node in usable])
        for node in usable if fetcher.exclusions else ():
            if excluded := fetcher.exclusions.among(node, chain.namespace, chain.hashes) & positions:
                self._schedule.avoid(node, excluded)

    # --- joining

    def _join(self, other: SingleFlight, run: range) -> None:
        """Subscribe to the results of blocks that another fetch has claimed."""
        if not self.background:
            other.raise_priority()
        self._awaited[other] = self._awaited.get(other, EMPTY) | Ranges.of(run)
        self._fetcher.stats.flights_joined += len(run)
        other._watch(self, run.start, list(self._chain.hashes[run.start : run.stop]))

    def _watch(self, watcher: SingleFlight, start: int, hashes: list[bytes]) -> None:
        """Register a fetch that waits for claimed blocks, which it has at consecutive positions from ``start``."""
        here = start + watcher._chain.first - self._chain.first
        if here not in self._claimed or self._chain.hashes[here] != hashes[0]:
            if not self._claimed_at:
                self._claimed_at = dict(zip(self._claimed.pick(self._chain.hashes), self._claimed, strict=True))
            here = self._claimed_at[hashes[0]]
        watched = Ranges.span(here, here + len(hashes))
        if watched - self._claimed or list(watched.pick(self._chain.hashes)) != hashes:  # their order differs here
            half = len(hashes) // 2
            self._watch(watcher, start, hashes[:half])
            self._watch(watcher, start + half, hashes[half:])
        else:
            insort(self._watchers.setdefault(watcher, []), (here, here + len(hashes), start - here))

    def _on_awaited_result(self, other: SingleFlight, positions: Ranges, status: Status) -> None:
        """Report blocks that another fetch has received, or queue those that it failed to get for this fetch."""
        if rest := self._awaited.pop(other) - positions:
            self._awaited[other] = rest
        if status is Status.OK:
            self.report(positions, Status.OK)
        else:
            self.new |= positions
        self.schedule_step()


def _watched(watches: list[_Watch], released: Ranges) -> Iterator[range]:
    """Yield the waiting fetch's positions of the released blocks, without visiting its other watches."""
    for run in released.runs:
        first = bisect_right(watches, run.start, key=itemgetter(1))
        for start, stop, offset in watches[first : bisect_left(watches, run.stop, first, key=itemgetter(0))]:
            yield range(max(start, run.start) + offset, min(stop, run.stop) + offset)
