"""Samples this node's hit and error counters every ten seconds, and keeps the last hour."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from typing import Final, NamedTuple

from p2pkv.agent.cache.stats import ServiceStats
from p2pkv.query.types import BlockOutcomes

STEP_S: Final = 10.0
STEPS_MAX: Final = 361


class CounterSample(NamedTuple):
    """One sample of the counters. ``faults`` holds error and eviction counts by name."""

    at: float
    got: BlockOutcomes
    faults: Counter[str]


def block_outcomes(stats: ServiceStats) -> BlockOutcomes:
    """Return the number of requested blocks by outcome: local hit, remote hit, miss or recompute."""
    return BlockOutcomes(stats.hits_local + stats.hits_disk, stats.hits_peer, stats.misses, stats.recomputed)


class History:
    """Keeps the last hour of samples of this node's hit and error counters. Runs on the event loop thread.

    Args:
        totals: callback that returns the current cache hit and miss counters.
        faults: callback that returns the current error and eviction counts.
    """

    def __init__(
        self, totals: Callable[[], ServiceStats], faults: Callable[[], Counter[str]], clock: Callable[[], float]
    ) -> None:
        self._totals = totals
        self._faults = faults
        self._clock = clock
        self._steps: deque[CounterSample] = deque(maxlen=STEPS_MAX)

    def tick(self) -> None:
        """Sample the hit and error counters if the sampling interval has elapsed. Call this about once a second."""
        if not self._steps or self._clock() - self._steps[-1].at >= STEP_S:
            self._steps.append(self._now())

    def now(self) -> list[CounterSample]:
        """Return all samples, oldest first, followed by the current values."""
        return [*self._steps, self._now()]

    def last_hour(self) -> CounterSample:
        """Return the counters' increase over the last hour, or since startup if that is more recent."""
        now = self._now()
        if len(self._steps) < STEPS_MAX:
            return now
        got, first = now.got, self._steps[0].got
        more = (got.local - first.local, got.peer - first.peer, got.miss - first.miss, got.recompute - first.recompute)
        return CounterSample(now.at, BlockOutcomes(*more), now.faults - self._steps[0].faults)

    def _now(self) -> CounterSample:
        return CounterSample(self._clock(), block_outcomes(self._totals()), self._faults())
