"""Bounds the age of a node's blocks and leases, so that older deletions can spare them. This module performs no I/O.

A block is no older than the *start* of the agent that first stored it. Each start has a random ID. A node inherits the
starts of its restored tiers and of the peers that it pulls from, and keeps those that may be the oldest. Nodes pass on
IDs instead of one time, because a time would move back by the round trip whenever two nodes inherit from each other.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Collection, Iterable
from typing import Final

from p2pkv.wire.deletions import STARTS_MAX, Start

CLOCK_DRIFT: Final = 0.001
"""Largest assumed difference between the rates of two hosts' monotonic clocks. NTP allows each an error of 0.05 %."""
UNKNOWN: Final = 0
"""The start of blocks from an agent of 1.3.0 or earlier, which may have any age."""
TIMES_MAX: Final = 4_096


class BlockAge:
    """The oldest starts from which this node may have blocks or leases. All times are readings of ``clock``."""

    def __init__(self, rng: random.Random, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._rng = rng
        self.started_at = clock()
        own = rng.randrange(1, 1 << 32)
        self.oldest = frozenset({own})
        self._times = {own: Start(own, self.started_at, self.started_at)}

    @property
    def lacks_times(self) -> bool:
        """Whether a peer may know the time of a start that this node does not."""
        return UNKNOWN not in self.oldest and self.stored_since(self.oldest) == -math.inf

    def stored_since(self, starts: Collection[int]) -> float:
        """Return a time before which nothing that descends from these starts was stored."""
        if not starts or not all(start in self._times for start in starts):
            return -math.inf
        return min(self._times[start].earliest_s for start in starts)

    def times_of(self, starts: Iterable[int]) -> list[Start]:
        """Return what this node knows about the times of starts."""
        return [self._times[start] for start in sorted(starts) if start in self._times]

    def inherit(self, starts: Collection[int]) -> None:
        """Record that this node may receive blocks of a peer with these starts. An older agent has none."""
        starts = starts or (UNKNOWN,)
        if UNKNOWN in self.oldest or self.oldest.issuperset(starts):
            return
        for start in starts:
            self._narrow(Start(start, -math.inf, self._clock()))
        self._keep_oldest(self.oldest.union(starts))

    def add_engine(self, started_at: float) -> None:
        """Record that this node may receive blocks that an engine has kept since its start."""
        if UNKNOWN in self.oldest or self.stored_since(self.oldest) <= started_at:
            return
        start = Start(self._rng.randrange(1, 1 << 32), started_at, started_at)
        self._narrow(start)
        self._keep_oldest(self.oldest | {start.id})

    def restore(self, starts: Collection[Start], *, same_boot: bool) -> None:
        """Inherit the starts that an earlier run has recorded. After a reboot, only peers know their times."""
        for start in starts:
            self._narrow(start if same_boot else Start(start.id, -math.inf, self.started_at))
        self.inherit([start.id for start in starts])

    def learn(self, starts: Iterable[Start], peer_now_s: float, asked_at: float) -> None:
        """Convert times from the clock of a peer, which read ``peer_now_s`` between ``asked_at`` and now."""
        now = self._clock()
        for start in starts:
            age_max_s = (peer_now_s - start.earliest_s) * (1 + CLOCK_DRIFT)
            age_min_s = (peer_now_s - start.latest_s) * (1 - CLOCK_DRIFT)
            self._narrow(Start(start.id, asked_at - age_max_s, now - age_min_s))
        self._keep_oldest(self.oldest)

    def _narrow(self, start: Start) -> None:
        known = self._times.pop(start.id, start)
        earliest_s = max(known.earliest_s, start.earliest_s)
        latest_s = min(known.latest_s, start.latest_s)
        if earliest_s > latest_s:  # a clock has stood still, as in a paused virtual machine: assume the greater age
            earliest_s = min(known.earliest_s, start.earliest_s)
        self._times[start.id] = Start(start.id, earliest_s, latest_s)
        if len(self._times) > TIMES_MAX:
            idlest = next(other for other in self._times if other not in self.oldest)
            del self._times[idlest]

    def _keep_oldest(self, candidates: frozenset[int]) -> None:
        if UNKNOWN not in candidates:
            times = self.times_of(candidates)
            first = min(times, key=lambda start: (start.latest_s, start.earliest_s))
            candidates = frozenset(start.id for start in times if start is first or start.earliest_s < first.latest_s)
        is_bounded = UNKNOWN not in candidates and len(candidates) <= STARTS_MAX
        self.oldest = candidates if is_bounded else frozenset({UNKNOWN})
