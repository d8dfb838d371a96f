"""A fetcher with a fake store and fake transports."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from p2pkv.fetch.destination import Fetched, OnFetched
from p2pkv.fetch.exclusions import Exclusions
from p2pkv.fetch.fetcher import Fetcher
from p2pkv.fetch.health import PeerHealth
from p2pkv.fetch.plan import Estimate, Source, SourceRuns, source_runs
from p2pkv.index.chain import Chain
from p2pkv.ranges import EMPTY, Ranges
from p2pkv.transport.base import PullRequest, PullResult
from p2pkv.types import Status, Tier

NS = 7
LENGTH = 10


@dataclass
class Slot:
    landing: FakeStore = field(repr=False)
    key: bytes
    offset: int
    length: int = LENGTH
    end: str = ""  # "committed", "aborted" or "quarantined", once


class Slots(list[Slot | None]):
    """The fake store's range of slots."""

    def select(self, flags: bytes) -> Slots:
        assert len(flags) == len(self)
        return Slots(itertools.compress(self, flags))

    def compact(self) -> Slots:
        return Slots(filter(None, self))


class FakeStore:
    """A fake store with a few slots."""

    def __init__(self, room: int = 1000) -> None:
        self.room = room
        self.here: set[bytes] = set()
        self.published = 0
        self.writing: dict[bytes, Slot] = {}
        self.slots: list[Slot] = []
        self.tokens: list[object] = []
        self._offsets = itertools.count(0, LENGTH)

    def block_bytes(self, namespace: int) -> int:
        return LENGTH

    def reserve_range(self, namespace: int, keys: Sequence[bytes]) -> tuple[Slots, bytes]:
        given = [self.reserve(namespace, key) for key in keys]
        slots = Slots(each if isinstance(each, Slot) else None for each in given)
        return slots, bytes(Status.OK if isinstance(each, Slot) else each for each in given)

    def reserve(self, namespace: int, key: bytes) -> Slot | Status:
        assert namespace == NS
        if key in self.here:
            return Status.EXISTS
        if key in self.writing:
            return Status.BUSY
        if len(self.here) + len(self.writing) >= self.room:
            return Status.NO_SPACE
        slot = self.writing[key] = Slot(self, key, next(self._offsets))
        self.slots.append(slot)
        return slot

    def _end(self, place: Slot, how: str) -> None:
        assert not place.end, f"{place} ends twice"
        place.end = how
        del self.writing[place.key]

    def commit(self, place: Slot) -> None:
        """Commit a slot, as a transport does after verifying the block."""
        self._end(place, "committed")
        self.here.add(place.key)

    def publish(self) -> None:
        self.published = len(self.here)

    def abort(self, place: Slot) -> None:
        self._end(place, "aborted")

    def abort_range(self, slots: Slots) -> None:
        for slot in slots:
            if not slot.end:
                self.abort(slot)

    def quarantine_range(self, slots: Slots, token: tuple[str, int]) -> None:
        for slot in slots:
            self._end(slot, "quarantined")
        self.tokens.append(token)


Behaviour = Callable[[PullRequest], Awaitable[PullResult]]


@dataclass
class Peer:
    """A scripted transport to one node."""

    behaviour: Behaviour
    asked: list[list[bytes]] = field(default_factory=list)
    name: str = "made-up"

    async def start(self) -> None: ...
    async def stop(self) -> None: ...
    async def prepare(self, node: int) -> None: ...
    def setup_s(self, node: int) -> float:
        return 0.0

    def peer_gone(self, node: int) -> None: ...

    async def pull(self, request: PullRequest) -> PullResult:
        self.asked.append(list(request.hashes))
        return await self.behaviour(request)


def settle(request: PullRequest, settled: dict[int, Status], placed: bool = False) -> None:
    """Commit or abort the given blocks and report them, as a transport does."""
    for i, status in settled.items():
        slot = request.slots[i]
        assert isinstance(slot, Slot)
        (slot.landing.commit if status is Status.OK else slot.landing.abort)(slot)
    there = bytes(placed and status is Status.OK for status in settled.values())
    came = list(settled.values()).count(Status.OK) * LENGTH
    request.on_progress(
        Ranges.where(bytes(i in settled for i in range(len(request.hashes)))), bytes(settled.values()), there, came
    )


def responds(
    statuses: Callable[[bytes], Status] = lambda _: Status.OK, after_s: float = 0.0, unsafe: bool = False
) -> Behaviour:
    """Return a peer behavior that responds with a status per key, optionally after a delay."""

    async def pull(request: PullRequest) -> PullResult:
        if after_s:
            await asyncio.sleep(min(after_s, request.deadline_s))
            if after_s > request.deadline_s:
                return PullResult(bytes([Status.TIMEOUT]) * len(request.hashes), 0, "late")
        out = [statuses(key) for key in request.hashes]
        settled = {i: status for i, status in enumerate(out) if status in (Status.OK, Status.REJECTED, Status.MISS)}
        settle(request, settled)
        bad = frozenset(range(len(out))) - settled.keys()
        return PullResult(bytes(out), 0, "some reason", Ranges.of(bad) if unsafe else EMPTY, 77)

    return pull


def record_into(reported: dict[int, Status]) -> OnFetched:
    """Return a callback that records the status of each position."""
    return lambda each: reported.update((i, each.status) for i in each.positions)


def expected(source: Source) -> Estimate:
    """Return an estimate by which lower node ids are much faster, so that they are tried first for all blocks."""
    return Estimate(first_byte_s=float(source.node), bytes_per_s=1e9)


class Bench:
    """A fetcher with peers 1, 2 and so on. ``held`` maps each key to its holders."""

    def __init__(
        self,
        *behaviours: Behaviour,
        held: dict[bytes, list[int]] | None = None,
        room: int = 1000,
        in_flight_bytes: int = 1 << 30,
    ) -> None:
        self.landing = FakeStore(room)
        self.known = PeerHealth(expected, heard_at=lambda node: float("-inf"))
        self.peers = {node: Peer(behaviour) for node, behaviour in enumerate(behaviours, start=1)}
        self.held = held
        self.exclusions = Exclusions()
        self.fetcher = Fetcher(
            destination=self.landing,
            holders=self._holders,
            transport=lambda source: self.peers[source.node],
            peers=self.known,
            in_flight_bytes=in_flight_bytes,
            exclusions=self.exclusions,
        )

    def _holders(self, chain: Chain) -> SourceRuns:
        nodes = [list(self.peers) if self.held is None else self.held.get(key, []) for key in chain.hashes]
        return source_runs([Source(node, Tier.DRAM) for node in some] for some in nodes)

    async def fetch(self, keys: list[bytes], deadline_s: float = 5.0) -> list[Status]:
        reported: dict[int, Status] = {}

        def on_fetched(each: Fetched) -> None:
            for i, status in [(i, each.status) for i in each.positions]:
                assert i not in reported, "reported twice"
                reported[i] = status

        await self.fetcher.fetch(Chain.of(NS, keys), deadline_s, on_fetched)
        return [reported[i] for i in range(len(keys))]

    def is_clean(self) -> bool:
        """Return whether no slot is reserved, nothing is in flight, and all received blocks were published."""
        if self.landing.published < sum(slot.end == "committed" for slot in self.landing.slots):
            return False
        return not self.landing.writing and self.fetcher.in_flight == 0 and all(s.end for s in self.landing.slots)


KEYS = [bytes([i]) * 8 for i in range(6)]


def paused(resumed: asyncio.Event, asked: asyncio.Event) -> Behaviour:
    """Return a peer behavior that stalls until it is cancelled, or is resumed and delivers all blocks."""

    async def pull(request: PullRequest) -> PullResult:
        called_off = asyncio.Event()
        request.cancel.on_cancel(called_off.set)
        asked.set()
        waits = [asyncio.ensure_future(event.wait()) for event in (resumed, called_off)]
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for wait in waits:
            wait.cancel()
        if called_off.is_set():
            return PullResult(bytes([Status.LOST]) * len(request.hashes), 0, "cancelled")
        return await responds()(request)

    return pull
