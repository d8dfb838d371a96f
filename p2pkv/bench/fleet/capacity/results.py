"""Turns sweeps into the report's rows."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import fmean
from typing import Final, NamedTuple

from p2pkv.bench.fleet.capacity import regimes, search
from p2pkv.bench.fleet.points import Point
from p2pkv.bench.fleet.results import is_valid
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.fleet.systems import is_rival
from p2pkv.bench.harness.report import Row, ratio, rounded

REQUESTS_MIN: Final = 50
"""With fewer requests in a point, fewer than five lie beyond its p90."""


class CapacityRow(Row, frozen=True, kw_only=True):
    """One system's capacity in one scenario, as the mean of its runs.

    Attributes:
        relation: ``=``, or ``>=`` or ``<`` if ``sessions`` is only a bound, or ``?`` if runs have opposite bounds.
        lowest: the lowest capacity of a run.
        tokens_per_s_gpu: this and the next two figures are those of the highest point that met the objective.
        overload_tokens_per_s_gpu: the throughput at twice the capacity. ``overload_share`` is that over the peak.
        valid: whether the points that decide the capacity are conclusive.
    """

    capacity_in: str
    system: str
    runs: int
    relation: str
    sessions: float
    lowest: float
    highest: float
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


class Outcome(NamedTuple):
    """The result of one sweep. :class:`CapacityRow` describes the figures, which are NaN if they are unknown."""

    capacity: search.Capacity
    valid: bool
    highest_met: Point | None
    overload_tokens_per_s: float
    overload_share: float

    @property
    def lower_bound(self) -> float:
        """The sessions that the system serves at least."""
        return self.capacity.sessions if self.valid and self.capacity.relation != "<" else math.nan

    @property
    def upper_bound(self) -> float:
        """The sessions that the system serves at most."""
        return self.capacity.sessions if self.valid and self.capacity.relation != ">=" else math.nan


Runs = Mapping[int, Outcome]


def is_conclusive(point: Point) -> bool:
    """Return whether a point shows the effect of its load, and not that of busy CPUs or an outage."""
    return is_valid(point) and not point.may_be_outage


def warnings(points: Sequence[Point]) -> Iterator[str]:
    """Yield a warning for each point whose verdict is doubtful."""
    for point in _ordered(points):
        what = f"{point.system}, {point.scenario}, run {point.run}, {point.sessions} sessions"
        count = len(point.requests)
        if point.may_be_outage:
            yield f"{what}: {point.failed} of {count} requests failed. Check the engines, then use --resume."
        elif count < REQUESTS_MIN:
            yield f"{what}: a reliable p90 needs {REQUESTS_MIN} requests, but there were {count}. Raise --window."


def _ordered(points: Sequence[Point]) -> list[Point]:
    return sorted(points, key=lambda point: (point.scenario, not is_rival(point.system), point.sweep, point.sessions))


def _longest_wait_s(point: Point) -> float:
    return max((request.wait_s for request in point.requests), default=math.nan)


def point_rows(points: Sequence[Point], sizing: Sizing) -> list[PointRow]:
    """Return a row for each point."""
    return [
        PointRow(
            point_of=point.scenario,
            system=point.system,
            run=point.run,
            sessions=point.sessions,
            met=point.strain(sizing) <= 1,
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
    ]


def outcomes(points: Sequence[Point], sizing: Sizing) -> dict[str, dict[str, dict[int, Outcome]]]:
    """Return the outcomes of the scenarios that search, by scenario, system and run."""
    single_points = {regime.name for regime in regimes.PACED if not regime.searches}
    by_scenario: dict[str, dict[str, dict[int, Outcome]]] = {}
    for (scenario, system, run), sweep in itertools.groupby(_ordered(points), lambda point: point.sweep):
        if scenario not in single_points:
            runs = by_scenario.setdefault(scenario, {}).setdefault(system, {})
            runs[run] = _outcome({point.sessions: point for point in sweep}, sizing)
    return by_scenario


def _outcome(by_sessions: Mapping[int, Point], sizing: Sizing) -> Outcome:
    strains = {sessions: point.strain(sizing) for sessions, point in by_sessions.items()}
    met, missed = search.bracket(strains)
    valid = all(is_conclusive(by_sessions[sessions]) for sessions in (met, missed) if sessions)
    overload = by_sessions.get(search.overload_sessions(strains) or 0)
    overload_tokens_per_s = overload.tokens_per_s if valid and overload and is_conclusive(overload) else math.nan
    peak_tokens_per_s = max(point.tokens_per_s for point in by_sessions.values())
    return Outcome(
        capacity=search.capacity(strains),
        valid=valid,
        highest_met=by_sessions[met] if met else None,
        overload_tokens_per_s=overload_tokens_per_s,
        overload_share=ratio(overload_tokens_per_s, peak_tokens_per_s),
    )


def capacity_rows(points: Sequence[Point], sizing: Sizing) -> list[CapacityRow]:
    """Return a row for each system in each scenario that searches."""
    return [
        _capacity_row(scenario, system, list(runs.values()), sizing)
        for scenario, systems in outcomes(points, sizing).items()
        for system, runs in systems.items()
    ]


def _capacity_row(scenario: str, system: str, runs: Sequence[Outcome], sizing: Sizing) -> CapacityRow:
    highest_met = [run.highest_met for run in runs if run.highest_met]

    def mean(figure: Callable[[Point], float]) -> float | None:
        return rounded(fmean(map(figure, highest_met))) if highest_met else None

    bounds = {run.capacity.relation for run in runs} - {"="}
    counts = [run.capacity.sessions for run in runs]
    return CapacityRow(
        capacity_in=scenario,
        system=system,
        runs=len(runs),
        relation="?" if len(bounds) > 1 else min(bounds, default="="),
        sessions=round(fmean(counts), 1),
        lowest=round(min(counts), 1),
        highest=round(max(counts), 1),
        sessions_per_gpu=round(fmean(counts) / sizing.gpus, 2),
        tokens_per_s_gpu=mean(lambda point: point.tokens_per_s / sizing.gpus),
        longest_wait_s=mean(_longest_wait_s),
        recomputed_percent=mean(lambda point: point.recomputed_percent),
        overload_tokens_per_s_gpu=rounded(fmean(run.overload_tokens_per_s for run in runs) / sizing.gpus),
        overload_share=rounded(fmean(run.overload_share for run in runs)),
        objective=f"{sizing.ttft_s:.3g} s, {sizing.decode_per_s:g} tokens/s",
        valid=all(run.valid for run in runs),
    )
