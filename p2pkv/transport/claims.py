"""The blocks of one fetch: which are its own to bring, which another fetch brings, and what its caller is told.

However many callers want a block, it is pulled once, and each of them hears of it exactly once.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import groupby, islice, repeat
from typing import Final, Generic

from p2pkv.transport.fetches import Fetches, Flight
from p2pkv.transport.landing import Fetched, OnFetched, P
from p2pkv.transport.plan import Source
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
        self._untold: list[Fetched] = []
        self.left = dict.fromkeys(positions, True)  # not reported yet; an ordered set
        self._twins: dict[int, list[int]] = {}  # a key that is named again gets the answer of its first mention
        if len(set(hashes)) < len(hashes):
            first: dict[bytes, int] = {}
            for i in positions:
                if (twin := first.setdefault(hashes[i], i)) != i:
                    self._twins.setdefault(twin, []).append(i)
                    del self.left[i]
        self.new = list(self.left)  # to be claimed: nobody is known to be bringing them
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
            self._untold.append(Fetched(new, status, placed, own))
        if self._twins and (twins := [twin for position in new for twin in self._twins.get(position, ())]):
            self._untold.append(Fetched(twins, status, False, own))

    def tell(self) -> None:
        """Pass on what has been settled since the last time."""
        untold, self._untold = self._untold, []
        if untold:
            self._on_fetched(untold)

    def give_up(self, positions: Collection[int], status: Status) -> None:
        """Nobody is left to be asked, or there is no time: say so to the caller, and to those who wait for us."""
        self.let_go(positions, status)
        self.report(positions, status)

    def let_go(self, positions: Collection[int], status: Status) -> None:
        """The blocks are not ours to bring any more."""
        self._schedule.withdraw(positions)
        flights, namespace, hashes = self._fetcher.flights, self._namespace, self._hashes
        for name in [(namespace, hashes[position]) for position in positions]:
            if flights.get(name) is self:
                del flights[name]
                if self._watchers:
                    for watcher in self._watchers.pop(name[1], ()):
                        watcher(status)

    # --- claiming

    def claim(self) -> None:
        """Wait for what others are bringing; the rest is ours, and others wait for us."""
        if not self.new:
            return
        fetcher, new = self._fetcher, self.new[:CLAIM_BLOCKS]
        self.new = self.new[CLAIM_BLOCKS:]
        flights, beside = fetcher.flights, fetcher.beside.flights if fetcher.beside else {}
        # What is brought ahead of need leaves room for what is waited for.
        flights_max = int(fetcher.blocks_max * BACKGROUND_SHARE) if self.background else fetcher.blocks_max
        namespace, hashes, left = self._namespace, self._hashes, self.left
        names = {(namespace, hashes[position]): position for position in new if position in left}
        if not (flights.keys().isdisjoint(names) and beside.keys().isdisjoint(names)):
            for name in list(names):
                if (other := flights.get(name) or beside.get(name)) is not None:
                    self._join(other, names.pop(name))
        mine, room = list(names.values()), max(0, flights_max - len(flights))
        if len(mine) > room:
            self.report(mine[room:], Status.BUSY)
            del mine[room:]
        if not mine:
            return
        flights.update(zip(names, repeat(self, len(mine)), strict=False))
        keys = [hashes[position] for position in mine]
        usable, exclusions = fetcher.peers.usable, fetcher.exclusions
        groups: dict[int, tuple[Sequence[Source], list[int]]] = {}  # by the identity of the list: most share one
        in_turn = iter(mine)
        for identity, run in groupby(fetcher.holders(self._namespace, keys), id):
            same = list(run)
            groups.setdefault(identity, (same[0], []))[1].extend(islice(in_turn, len(same)))
        for sources, positions in groups.values():
            some = [source for source in sources if usable(source.node)]
            if not exclusions:
                self._schedule.offer(positions, some)
                continue
            for position in positions:
                key = self._hashes[position]
                self._schedule.offer(
                    [position], [each for each in some if not exclusions.has(each.node, self._namespace, key)]
                )

    def _join(self, other: Flight, position: int) -> None:
        """Somebody else is bringing this block: wait for it."""
        if not self.background:
            other.hurry()
        self._awaited.add(position)
        self._fetcher.stats.flights_joined += 1
        other.tell_of(self._hashes[position], partial(self._on_flight, position))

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
