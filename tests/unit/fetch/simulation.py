"""Runs a fetch's schedule against simulated sources, under virtual time."""

from __future__ import annotations

import heapq
import itertools
import math

from p2pkv.fetch.estimates import DEFAULT_SPREAD, Estimates, RateSample
from p2pkv.fetch.plan import Estimate, Source
from p2pkv.fetch.schedule import Schedule
from p2pkv.fetch.window import Batch
from p2pkv.ranges import Ranges

MIB = 1 << 20
FIRST_BYTE_S = 0.001
DEFAULT_ESTIMATE = Estimate(0.001, 1.25e9, spread=DEFAULT_SPREAD)  # ten times the speed of the simulated links


class Link:
    """A simulated link: its speed, and when it fails permanently, with or without an error."""

    def __init__(self, bytes_per_s: float, *, stops_at: float = math.inf, noticed_s: float = 0.1) -> None:
        self.bytes_per_s = bytes_per_s
        self.stops_at = stops_at
        self.noticed_s = noticed_s
        self.free_at = 0.0

    def arrivals(self, now: float, blocks: int, block_bytes: int) -> list[float]:
        """Queue a request behind the earlier ones, and return when each of its blocks arrives."""
        start = max(now + FIRST_BYTE_S, self.free_at)
        times = [start + (index + 1) * block_bytes / self.bytes_per_s for index in range(blocks)]
        self.free_at = times[-1]
        return times


class Simulation:
    """Runs a schedule to completion. ``asked`` lists every batch, and ``landed_at`` each block's arrival time."""

    def __init__(self, links: dict[Source, Link], holders: list[list[Source]], block_bytes: int = MIB) -> None:
        self.links = links
        self.estimates = Estimates(lambda source: DEFAULT_ESTIMATE)
        self.now = 0.0
        self.schedule = Schedule(
            lambda source: self.estimates.of(source, self.now),
            block_bytes=block_bytes,
            batch_bytes_max=lambda: 1 << 40,
        )
        self.block_bytes = block_bytes
        self.holders = holders
        self.landed_at: dict[int, float] = {}
        self.exhausted: set[int] = set()
        self.asked: list[tuple[Source, list[int]]] = []
        self._events: list[tuple[float, int, str, Batch, int]] = []
        self._count = itertools.count()
        self._over: set[Batch] = set()
        self._queued: set[Batch] = set()
        self._first_byte_s: dict[Batch, float] = {}
        for position, sources in enumerate(holders):
            self.schedule.offer(Ranges.of([position]), sources)

    def _at(self, when: float, what: str, batch: Batch, position: int = -1) -> None:
        heapq.heappush(self._events, (when, next(self._count), what, batch, position))

    def _ask(self, batch: Batch) -> None:
        if self.schedule.window(batch.source).batches:
            self._queued.add(batch)
        self.schedule.requested(batch)
        self.asked.append((batch.source, list(batch.positions)))
        self.estimates.begin(batch.source, len(batch.positions) * self.block_bytes, self.now)
        link = self.links[batch.source]
        arrivals = link.arrivals(self.now, len(batch.positions), self.block_bytes)
        self._first_byte_s[batch] = min(arrivals) - self.now - self.block_bytes / link.bytes_per_s
        for position, when in zip(batch.positions, arrivals, strict=True):
            if when > link.stops_at:
                self._at(max(self.now, link.stops_at) + link.noticed_s, "broke", batch)
                return
            self._at(when, "landed", batch, position)
        self._at(max(arrivals), "ended", batch)

    def _end(self, batch: Batch, *, down: bool = False, cancelled: bool = False) -> None:
        self._over.add(batch)
        moved = (len(batch.positions) - len(batch.left)) * self.block_bytes
        left = len(batch.left) * self.block_bytes
        (self.schedule.cancelled if cancelled else self.schedule.failed)(batch, batch.left)
        self.schedule.ended(batch)
        if down:
            self.schedule.exclude(batch.source.node)
        took = self.now - batch.asked_at
        first_byte_s = self._first_byte_s[batch] if moved else 0.0
        sample = RateSample(first_byte_s, took, moved or self.block_bytes // 2, moved, batch in self._queued)
        self.estimates.end(batch.source, left, sample, self.now)
        if not self.schedule.window(batch.source).batches:
            self.links[batch.source].free_at = self.now

    def to_end(self) -> float:
        for _ in range(100_000):
            for position in self.schedule.exhausted():
                self.exhausted.add(position)
                self.schedule.withdraw(Ranges.of([position]))
            while (batch := self.schedule.next(self.now)) is not None:
                self._ask(batch)
            for batch in self.schedule.late(self.now):
                self._end(batch, cancelled=True)
            while (batch := self.schedule.next(self.now)) is not None:
                self._ask(batch)
            if len(self.landed_at) + len(self.exhausted) == len(self.holders):
                return max(self.landed_at.values(), default=0.0)
            while self._events and self._events[0][3] in self._over:
                heapq.heappop(self._events)
            wake = self.schedule.wake_at(self.now)
            if self._events and self._events[0][0] <= wake:
                self.now, _, what, batch, position = heapq.heappop(self._events)
                if what == "landed":
                    assert position not in self.landed_at, "a block has one writer"
                    self.landed_at[position] = self.now
                    self.estimates.on_bytes_received(batch.source, self.block_bytes)
                    self.schedule.received(batch, Ranges.of([position]), self.now)
                    self.schedule.withdraw(Ranges.of([position]))
                else:
                    self._end(batch, down=what == "broke")
            else:
                assert wake < math.inf, "nothing is under way, and something is missing"
                self.now = wake
        raise AssertionError("it does not end")
