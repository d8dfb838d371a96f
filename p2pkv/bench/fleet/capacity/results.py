"""Turns sweeps into the report's rows."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from statistics import fmean
from typing import Final

from p2pkv.bench.fleet.capacity import fit
from p2pkv.bench.fleet.names import is_rival
from p2pkv.bench.fleet.points import Point
from p2pkv.bench.fleet.results import is_valid
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.report import Row, ratio, rounded

REQUESTS_MIN: Final = 50
"""With fewer requests in a point, fewer than five lie beyond its p90."""
COUNTED_REQUESTS_MIN: Final = 100
"""With fewer, a single miss changes the recomputed tokens by more than a percentage point."""


class CapacityRow(Row, frozen=True, kw_only=True):
    """One system's capacity in one scenario, fitted to the points of all runs.

    Attributes:
        fleet: the model and its replicas, if the system ran here.
        relation: ``=``, or ``>=`` or ``<`` if ``sessions`` and ``sessions_per_gpu`` are only bounds.
        low: with ``high``, the 90 % confidence interval. It needs two runs.
        tokens_per_s_gpu: this and the next two figures are means of each run's highest point that met the objective.
        overload_tokens_per_s_gpu: the throughput at twice the capacity. ``overload_share`` is that over the peak.
        valid: whether all points are conclusive. The others are not fitted, unless no point is conclusive.
    """

    capacity_in: str
    fleet: str
    system: str
    runs: int
    relation: str
    sessions: float
    low: float | None
    high: float | None
    sessions_per_gpu: float
    tokens_per_s_gpu: float | None
    longest_wait_s: float | None
    recomputed_percent: float | None
    overload_tokens_per_s_gpu: float | None
    overload_share: float | None
    objective: str
    valid: bool


class PointRow(Row, frozen=True, kw_only=True):
    """One point of a sweep. :class:`Point` describes the figures. ``ttft_p90_s`` is None if it is infinite."""

    point_of: str
    system: str
    run: int
    sessions: int
    met: bool
    requests: int
    failed: int
    ttft_p90_s: float | None
    decode_p10_per_s: float | None
    tokens_per_s_gpu: float | None
    longest_wait_s: float | None
    recomputed_percent: float | None
    host_fill: float | None
    gpu_fill: float | None
    cpu_busy: float | None
    by_cause: dict[str, int]


class Outcome:
    """The points of one system in one scenario that searches, and what follows from them. Unknown figures are NaN."""

    def __init__(self, points: Sequence[Point], sizing: Sizing) -> None:
        self.points = points
        self._sizing = sizing
        self.observed = observations(points, sizing)
        self.runs = {point.run for point in self.observed}
        self.valid = all(is_conclusive(point) for point in points if not point.is_overload)

    def in_runs(self, runs: set[int]) -> Outcome:
        """Return the outcome of some of the runs."""
        return Outcome([point for point in self.points if point.run in runs], self._sizing)

    @functools.cached_property
    def capacity(self) -> fit.Capacity:
        """The capacity, from the conclusive points if there are any."""
        return fit.capacity(self.observed or [_observation(point, self._sizing) for point in self.points])

    @property
    def lower_bound(self) -> float:
        """The sessions that the system serves at least."""
        return self.capacity.lower_bound if self.valid and self.observed else math.nan

    @property
    def upper_bound(self) -> float:
        """The sessions that the system serves at most."""
        return self.capacity.upper_bound if self.valid and self.observed else math.nan

    @property
    def interval(self) -> tuple[float, float]:
        """The 90 % confidence interval of the capacity."""
        if self.capacity.relation != "=":
            return math.nan, math.nan
        return fit.interval(self.capacity.sessions, self.runs, self.sessions_without)

    def sessions_without(self, run: int) -> float:
        """Return the capacity that the other runs give."""
        return fit.crossing([point for point in self.observed if point.run != run])

    @property
    def highest_met(self) -> list[Point]:
        """Each run's point with the most sessions among those that met the objective."""
        met = [point for point in self.points if point.meets_objective(self._sizing) and not point.is_overload]
        ascending = sorted(met, key=lambda point: point.sessions)
        return list({point.run: point for point in ascending}.values())

    @property
    def overload_tokens_per_s(self) -> float:
        """The throughput at twice the capacity."""
        overloads = [point for point in self.points if point.is_overload and is_conclusive(point)]
        return fmean(point.tokens_per_s for point in overloads) if overloads else math.nan

    @property
    def overload_share(self) -> float:
        """That throughput, over the highest of its run."""
        runs = {point.run for point in self.points if point.is_overload}
        peak = max((point.tokens_per_s for point in self.points if point.run in runs), default=None)
        return ratio(self.overload_tokens_per_s, peak)


def observations(points: Sequence[Point], sizing: Sizing) -> list[fit.Observation]:
    """Return the points to fit a capacity to. An overload says nothing about it."""
    return [_observation(point, sizing) for point in points if is_conclusive(point) and not point.is_overload]


def _observation(point: Point, sizing: Sizing) -> fit.Observation:
    return fit.Observation(point.run, point.sessions, point.tallies(sizing))


def is_conclusive(point: Point) -> bool:
    """Return whether a point shows the effect of its load, and not that of busy CPUs or an outage."""
    fell_behind_schedule = point.is_scheduled and point.failed > 0
    return is_valid(point) and not point.may_be_outage and not fell_behind_schedule


def warnings(points: Sequence[Point]) -> Iterator[str]:
    """Yield a warning for each point whose verdict is doubtful."""
    for point in _ordered(points):
        what = f"{point.system}, {point.scenario}, run {point.run}, {point.sessions} sessions"
        count = len(point.requests)
        if point.may_be_outage:
            yield f"{what}: {point.failed} of {count} requests failed. Check the engines, then use --resume."
        elif point.is_scheduled and point.failed:
            yield f"{what}: the fleet fell behind, and {point.failed} requests did not finish. Lower --sessions."
        elif point.is_scheduled and count < COUNTED_REQUESTS_MIN:
            yield f"{what}: counts need {COUNTED_REQUESTS_MIN} requests, but there were {count}. Raise --window."
        elif count < REQUESTS_MIN:
            yield f"{what}: a reliable p90 needs {REQUESTS_MIN} requests, but there were {count}. Raise --window."


def _ordered(points: Sequence[Point]) -> list[Point]:
    return sorted(points, key=lambda point: (point.scenario, not is_rival(point.system), point.sweep, point.sessions))


def _longest_wait_s(point: Point) -> float:
    return max((request.wait_s for request in point.requests), default=math.nan)


def point_rows(points: Sequence[Point], sizing: Sizing) -> list[PointRow]:
    """Return a row for each point, except those that only count tokens."""
    return [
        PointRow(
            point_of=point.scenario,
            system=point.system,
            run=point.run,
            sessions=point.sessions,
            met=point.meets_objective(sizing),
            requests=len(point.requests),
            failed=point.failed,
            ttft_p90_s=rounded(point.ttft_p90_s),
            decode_p10_per_s=rounded(ratio(1, point.token_p90_s)),
            tokens_per_s_gpu=rounded(point.tokens_per_s / sizing.gpus),
            longest_wait_s=rounded(_longest_wait_s(point)),
            recomputed_percent=rounded(point.recomputed_percent),
            host_fill=rounded(point.fill),
            gpu_fill=rounded(point.gpu_fill),
            cpu_busy=rounded(point.cpu_busy or math.nan),
            by_cause=point.causes,
        )
        for point in _ordered(points)
        if not point.is_scheduled
    ]


def outcomes(points: Sequence[Point], sizing: Sizing) -> dict[str, dict[str, Outcome]]:
    """Return the outcomes of searches, by scenario and system."""
    by_scenario: dict[str, dict[str, Outcome]] = {}
    for (scenario, system), own in itertools.groupby(_ordered(points), lambda point: (point.scenario, point.system)):
        by_scenario.setdefault(scenario, {})[system] = Outcome(list(own), sizing)
    return by_scenario


def capacity_rows(points: Sequence[Point], sizing: Sizing) -> list[CapacityRow]:
    """Return a row for each system in each scenario. The points must be those of searches."""
    return [
        _capacity_row(outcome, sizing) for systems in outcomes(points, sizing).values() for outcome in systems.values()
    ]


def _capacity_row(outcome: Outcome, sizing: Sizing) -> CapacityRow:
    highest_met = outcome.highest_met

    def mean(figure: Callable[[Point], float]) -> float | None:
        return rounded(fmean(map(figure, highest_met))) if highest_met else None

    first = outcome.points[0]
    capacity = outcome.capacity
    low, high = outcome.interval
    return CapacityRow(
        capacity_in=first.scenario,
        fleet="" if first.cpu_busy is None else sizing.fleet,
        system=first.system,
        runs=len({point.run for point in outcome.points}),
        relation=capacity.relation,
        sessions=round(capacity.sessions, 1),
        low=rounded(low),
        high=rounded(high),
        sessions_per_gpu=round(capacity.sessions / sizing.gpus, 2),
        tokens_per_s_gpu=mean(lambda point: point.tokens_per_s / sizing.gpus),
        longest_wait_s=mean(_longest_wait_s),
        recomputed_percent=mean(lambda point: point.recomputed_percent),
        overload_tokens_per_s_gpu=rounded(outcome.overload_tokens_per_s / sizing.gpus),
        overload_share=rounded(outcome.overload_share),
        objective=f"{sizing.ttft_s:.3g} s, {sizing.decode_per_s:g} tokens/s",
        valid=outcome.valid,
    )
