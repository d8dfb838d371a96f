"""The blocks of one fetch: which are its own to bring, which another fetch brings, and what its caller is told.

However many callers want a block, it is pulled once, and each of them hears of it exactly once.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import groupby, repeat
from typing import Final, Generic

from p2pkv.transport.fetches import Fetches, Flights
from p2pkv.transport.landing import Fetched, OnFetched, P
from p2pkv.transport.schedule import Schedule
from p2pkv.types import Status

BACKGROUND_SHARE: Final = 0.5
"""Of the blocks that may be in flight, those brought ahead of need take at most so many."""
CLAIM_BLOCKS: Final = 512
"""Looked up and claimed at once: some 5 ms of the event loop, in which nobody else is served."""


class Claims(Generic[P]):
    """A :class:`~p2pkv.transport.fetches.Flight`. ``soon``: gives the fetch a turn."""

    def __init__(
        self,
        fetcher: Fetches[P],
        namespace: int,
        hashes: Sequence[bytes],
        positions: Sequence[int],
        schedule: Schedule,
        *,
        on_fetched: OnFetched,
        background: bool,
        soon: Callable[[], None],
    ) -> None:
        self._fetcher = fetcher
        self._namespace = namespace
        self._hashes = hashes
        self._schedule = schedule
        self._on_fetched = on_fetched
        self.background = background
        self.soon = soon
        self._untold: dict[tuple[Status, bool, bool], list[int]] = {}  # by status, placed, own
        self.left = dict.fromkeys(positions, True)  # not reported yet; an ordered set
        self._twins: dict[int, list[int]] = {}  # a key that is named again gets the answer of its first mention
        if len(set(hashes)) < len(hashes):
            first: dict[bytes, int] = {}
            for i in positions:
                if (twin := first.setdefault(hashes[i], i)) != i:
                    self._twins.setdefault(twin, []).append(i)
                    del self.left[i]
        self.new = list(self.left)  # to be claimed: nobody is known to be bringing them
        self._ours: dict[int, tuple[int, bytes]] = {}  # by position, the name in the fetcher's flights
        self._awaited: set[int] = set()  # others are bringing them
        self._watchers: dict[bytes, list[Callable[[Status], None]]] = {}  # whom to tell of ours

    def hurry(self) -> None:
        """Somebody waits for what was brought ahead of need: from now on it comes before other such things."""
        if not self.background:
            return
        self.background = False
        self._fetcher.admission.leave(self)  # the line of those that nobody waits for
        for position in self._awaited:
            other = self._fetcher.flights.get((self._namespace, self._hashes[position]))
            if other is not None:
                other.hurry()
        self.soon()

    # --- reports

    def report(self, positions: Collection[int], status: Status, placed: bool = False, *, own: bool = False) -> None:
        """Note what has become of blocks, of those that are not reported yet; :meth:`tell` passes it on."""
        left = self.left
        if new := [position for position in positions if left.pop(position, False)]:
            self._untold.setdefault((status, placed, own), []).extend(new)
        if self._twins and (twins := [twin for position in new for twin in self._twins.get(position, ())]):
            self._untold.setdefault((status, False, own), []).extend(twins)

    def tell(self) -> None:
        """Pass on what has been settled since the last time."""
        while self._untold:
            how = next(iter(self._untold))
            self._on_fetched(Fetched(self._untold.pop(how), *how))

    def give_up(self, positions: Collection[int], status: Status) -> None:
        """Nobody is left to be asked, or there is no time: say so to the caller, and to those who wait for us."""
        self.let_go(positions, status)
        self.report(positions, status)

    def let_go(self, positions: Collection[int], status: Status) -> None:
        """The blocks are not ours to bring any more."""
        self._schedule.withdraw(positions)
        flights, ours, watchers = self._fetcher.flights, self._ours, self._watchers
        for position in positions:
            if name := ours.pop(position, None):
                del flights[name]
                if watchers:
                    for watcher in watchers.pop(name[1], ()):
                        watcher(status)

    # --- claiming

    def claim(self) -> None:
        """Wait for what others are bringing; the rest is ours, and others wait for us."""
        if not self.new:
            return
        fetcher, namespace, hashes = self._fetcher, self._namespace, self._hashes
        mine, self.new = list(filter(self.left.__contains__, self.new[:CLAIM_BLOCKS])), self.new[CLAIM_BLOCKS:]
        flights, beside = fetcher.flights, fetcher.beside.flights if fetcher.beside else {}
        names = {position: (namespace, hashes[position]) for position in mine}
        if any(each and not each.keys().isdisjoint(names.values()) for each in (flights, beside)):
            mine = [position for position in mine if not self._join(position, flights, beside)]
        # What is brought ahead of need leaves room for what is waited for.
        flights_max = int(fetcher.blocks_max * BACKGROUND_SHARE) if self.background else fetcher.blocks_max
        room = max(0, flights_max - len(flights))
        if len(mine) > room:
            self.report(mine[room:], Status.BUSY)
            del mine[room:]
        if not mine:
            return
        if len(mine) < len(names):
            names = {position: names[position] for position in mine}
        self._ours.update(names)
        flights.update(zip(names.values(), repeat(self)))
        keys = [key for _, key in names.values()]
        usable, exclusions, first = fetcher.peers.usable, fetcher.exclusions, 0
        for sources, same in groupby(fetcher.holders(namespace, keys)):  # most of a chain has the same
            positions = mine[first : first + len(list(same))]
            first += len(positions)
            some = [source for source in sources if usable(source.node)]
            if not exclusions:
                self._schedule.offer(positions, some)
                continue
            for position in positions:
                key = hashes[position]
                self._schedule.offer([position], [one for one in some if not exclusions.has(one.node, namespace, key)])

    def _join(self, position: int, flights: Flights, beside: Flights) -> bool:
        """Wait for this block, if somebody else is bringing it."""
        name = self._namespace, self._hashes[position]
        if (other := flights.get(name) or beside.get(name)) is None:
            return False
        if not self.background:
            other.hurry()
        self._awaited.add(position)
        self._fetcher.stats.flights_joined += 1
        other.tell_of(name[1], partial(self._on_flight, position))
        return True

    def tell_of(self, key: bytes, watcher: Callable[[Status], None]) -> None:
        """Tell somebody else what becomes of a block that is ours to bring."""
        self._watchers.setdefault(key, []).append(watcher)

    def _on_flight(self, position: int, status: Status) -> None:
        """What somebody else was bringing is here, or will not come: then it is ours to try."""
        self._awaited.discard(position)
        if status is Status.OK:
            self.report([position], Status.OK)
        else:
            self.new.append(position)
        self.soon()
