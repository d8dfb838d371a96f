"""Deduplicates concurrent fetches of the same KV block (the single-flight pattern).

The first fetch that needs a block requests it from a source, and the other fetches wait for the result. Each caller
gets exactly one result for each block.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import groupby, repeat
from typing import Final, Protocol

from p2pkv.fetch.admission import Admission
from p2pkv.fetch.destination import Fetched, HoldersOf, OnFetched
from p2pkv.fetch.exclusions import Exclusions
from p2pkv.fetch.health import PeerHealth
from p2pkv.fetch.schedule import Schedule
from p2pkv.fetch.stats import FetchStats
from p2pkv.types import Status

BACKGROUND_SHARE: Final = 0.5
"""Fraction of the maximum number of in-flight KV blocks that background fetches may use. The remainder is reserved for
foreground fetches.
"""
CLAIM_BLOCKS: Final = 512
"""Maximum number of blocks that a fetch looks up and schedules per event loop iteration. Processing this many blocks
occupies the event loop for about 5 ms.
"""

Flights = dict[tuple[int, bytes], "SingleFlight"]
"""Maps the (namespace, hash) of each in-flight block to the fetch that is responsible for requesting the block."""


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
        namespace: int,
        hashes: Sequence[bytes],
        positions: Sequence[int],
        schedule: Schedule,
        *,
        holders: HoldersOf,
        on_fetched: OnFetched,
        background: bool,
        schedule_step: Callable[[], None],
    ) -> None:
        self._fetcher = fetcher
        self._namespace = namespace
        self._hashes = hashes
        self._schedule = schedule
        self._holders = holders
        self._on_fetched = on_fetched
        self.background = background
        self.schedule_step = schedule_step
        self._queued_reports: dict[tuple[Status, bool, bool], list[int]] = {}  # positions by (status, placed, own)
        self.left = dict.fromkeys(positions, True)  # ordered set of the positions that are not reported yet
        self._duplicates: dict[int, list[int]] = {}  # a repeated hash gets the result of its first occurrence
        if len(set(hashes)) < len(hashes):
            first: dict[bytes, int] = {}
            for i in positions:
                if (duplicate := first.setdefault(hashes[i], i)) != i:
                    self._duplicates.setdefault(duplicate, []).append(i)
                    del self.left[i]
        self.new = list(self.left)  # positions that still have to be claimed
        self._claimed: dict[int, tuple[int, bytes]] = {}  # claimed position -> its key in Fetcher.flights
        self._awaited: set[int] = set()  # positions that other fetches are pulling
        self._watchers: dict[bytes, list[Callable[[Status], None]]] = {}  # callbacks of waiting fetches, by hash

    def raise_priority(self) -> None:
        """Raise a background fetch, and the fetches that it waits for, to foreground priority."""
        if not self.background:
            return
        self.background = False
        self._fetcher.admission.leave(self)  # leaves the background queue
        for position in self._awaited:
            other = self._fetcher.flights.get((self._namespace, self._hashes[position]))
            if other is not None:
                other.raise_priority()
        self.schedule_step()

    # --- reports

    def report(self, positions: Collection[int], status: Status, placed: bool = False, *, own: bool = False) -> None:
        """Queue ``status`` as the result of the given blocks, skipping blocks that already have a result.
        :meth:`flush_reports` delivers the queued results to the caller.
        """
        left = self.left
        if new := [position for position in positions if left.pop(position, False)]:
            self._queued_reports.setdefault((status, placed, own), []).extend(new)
        if self._duplicates and (
            duplicates := [duplicate for position in new for duplicate in self._duplicates.get(position, ())]
        ):
            self._queued_reports.setdefault((status, False, own), []).extend(duplicates)

    def flush_reports(self) -> None:
        """Deliver all queued block results to the caller's ``on_fetched`` callback."""
        while self._queued_reports:
            outcome = next(iter(self._queued_reports))
            self._on_fetched(Fetched(self._queued_reports.pop(outcome), *outcome))

    def abandon(self, positions: Collection[int], status: Status) -> None:
        """Stop fetching the given KV blocks. Report ``status`` as their result, both to the caller and to other fetches
        that are waiting for those blocks.
        """
        self.release(positions, status)
        self.report(positions, status)

    def release(self, positions: Collection[int], status: Status) -> None:
        """Give up this fetch's responsibility for requesting the given blocks, and pass ``status`` to the other fetches
        that are waiting for those blocks.
        """
        self._schedule.withdraw(positions)
        flights, claimed, watchers = self._fetcher.flights, self._claimed, self._watchers
        for position in positions:
            if name := claimed.pop(position, None):
                del flights[name]
                if watchers:
                    for watcher in watchers.pop(name[1], ()):
                        watcher(status)

    # --- claiming

    def claim(self) -> None:
        """Take the next group of KV blocks that this fetch needs, mark the blocks as in flight, and add them to the
        fetch's schedule. If another fetch is already requesting a block, wait for that fetch's result instead.
        """
        if not self.new:
            return
        fetcher, namespace, hashes = self._fetcher, self._namespace, self._hashes
        mine, self.new = list(filter(self.left.__contains__, self.new[:CLAIM_BLOCKS])), self.new[CLAIM_BLOCKS:]
        flights, beside = fetcher.flights, fetcher.beside.flights if fetcher.beside else {}
        names = {position: (namespace, hashes[position]) for position in mine}
        if any(each and not each.keys().isdisjoint(names.values()) for each in (flights, beside)):
            mine = [position for position in mine if not self._join(position, flights, beside)]
        # Background fetches leave capacity for foreground fetches.
        flights_max = int(fetcher.blocks_max * BACKGROUND_SHARE) if self.background else fetcher.blocks_max
        capacity = max(0, flights_max - len(flights))
        if len(mine) > capacity:
            self.report(mine[capacity:], Status.BUSY)
            del mine[capacity:]
        if not mine:
            return
        if len(mine) < len(names):
            names = {position: names[position] for position in mine}
        self._claimed.update(names)
        flights.update(zip(names.values(), repeat(self)))
        keys = [key for _, key in names.values()]
        usable, exclusions, first = fetcher.peers.usable, fetcher.exclusions, 0
        for sources, same in groupby(self._holders(namespace, keys)):  # adjacent blocks usually share holders
            positions = mine[first : first + len(list(same))]
            first += len(positions)
            candidates = [source for source in sources if usable(source.node)]
            if not exclusions:
                self._schedule.offer(positions, candidates)
                continue
            for position in positions:
                key = hashes[position]
                self._schedule.offer(
                    [position], [one for one in candidates if not exclusions.has(one.node, namespace, key)]
                )

    def _join(self, position: int, flights: Flights, beside: Flights) -> bool:
        """If another fetch is already requesting the block, subscribe to that fetch's result and return True. Otherwise
        return False.
        """
        name = self._namespace, self._hashes[position]
        if (other := flights.get(name) or beside.get(name)) is None:
            return False
        if not self.background:
            other.raise_priority()
        self._awaited.add(position)
        self._fetcher.stats.flights_joined += 1
        other.watch(name[1], partial(self._on_awaited_result, position))
        return True

    def watch(self, key: bytes, watcher: Callable[[Status], None]) -> None:
        """Register a callback that receives the final status of a block that this fetch is requesting."""
        self._watchers.setdefault(key, []).append(watcher)

    def _on_awaited_result(self, position: int, status: Status) -> None:
        """Handle the result of a block that a concurrent fetch was requesting. On success, report the block to the
        caller. On failure, queue the block to be requested by this fetch.
        """
        self._awaited.discard(position)
        if status is Status.OK:
            self.report([position], Status.OK)
        else:
            self.new.append(position)
        self.schedule_step()
