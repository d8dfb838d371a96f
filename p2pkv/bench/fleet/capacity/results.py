"""Turns sweeps into the report's rows and targets."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from statistics import fmean
from typing import Final

from p2pkv.bench.fleet.capacity import regimes, search
from p2pkv.bench.fleet.points import Point
from p2pkv.bench.fleet.results import CPU_BUSY_MAX, is_valid
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.fleet.systems import AGAIN, P2PKV, ROUTED, is_rival
from p2pkv.bench.harness.report import Row, Target, at_least, at_most, ratio, rounded

REPEAT_PERCENT_MAX: Final = 10.0
REQUESTS_MIN: Final = 50
"""With fewer requests in a point, fewer than five lie beyond its p90."""


class CapacityRow(Row, frozen=True, kw_only=True):
    """One system's capacity in one scenario, as the mean of its runs.

    Attributes:
        relation: ``=``, or ``>=`` or ``<`` if ``sessions`` is only a bound, or ``?`` if runs have opposite bounds.
        lowest: the lowest capacity of a run.
        tokens_per_s_gpu: this and the next two figures are those of the highest point that met the objective.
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


def capacity_rows(points: Sequence[Point], sizing: Sizing) -> list[CapacityRow]:
    """Return a row for each system in each scenario that searches."""
    single_points = {regime.name for regime in regimes.PACED if not regime.searches}
    searched = [point for point in _ordered(points) if point.scenario not in single_points]
    groups = itertools.groupby(searched, lambda point: (point.scenario, point.system))
    return [_capacity_row(list(group), sizing) for _, group in groups]


def _capacity_row(points: Sequence[Point], sizing: Sizing) -> CapacityRow:
    capacities = []
    highest_met = []
    deciding = []
    for _, sweep in itertools.groupby(points, lambda point: point.run):
        by_sessions = {point.sessions: point for point in sweep}
        strains = {sessions: point.strain(sizing) for sessions, point in by_sessions.items()}
        capacities.append(search.capacity(strains))
        met, missed = search.bracket(strains)
        deciding += [by_sessions[sessions] for sessions in (met, missed) if sessions]
        if met:
            highest_met.append(by_sessions[met])

    def mean(figure: Callable[[Point], float]) -> float | None:
        return rounded(fmean(map(figure, highest_met))) if highest_met else None

    bounds = {capacity.relation for capacity in capacities} - {"="}
    counts = [capacity.sessions for capacity in capacities]
    return CapacityRow(
        capacity_in=points[0].scenario,
        system=points[0].system,
        runs=len(capacities),
        relation="?" if len(bounds) > 1 else min(bounds, default="="),
        sessions=round(fmean(counts), 1),
        lowest=round(min(counts), 1),
        highest=round(max(counts), 1),
        sessions_per_gpu=round(fmean(counts) / sizing.gpus, 2),
        tokens_per_s_gpu=mean(lambda point: point.tokens_per_s / sizing.gpus),
        longest_wait_s=mean(_longest_wait_s),
        recomputed_percent=mean(lambda point: point.recomputed_percent),
        objective=f"{sizing.ttft_s:.3g} s, {sizing.decode_per_s:g} tokens/s",
        valid=all(map(is_conclusive, deciding)),
    )


def targets(points: Sequence[Point], rows: Sequence[CapacityRow]) -> Iterator[Target]:
    """Yield the project's targets that can be checked with the points that were measured."""
    busy = [point.cpu_busy for point in points if point.cpu_busy is not None]
    if busy:
        yield at_most("fleet.capacity.cpu_busy", max(busy), CPU_BUSY_MAX, "share", "busy CPUs at the busiest point")
    yield from _recomputation_targets(points)
    for row in rows:
        is_paced_rival = bool(busy) and is_rival(row.system)  # an upper bound is enough to compare with it
        if not is_paced_rival:
            yield _objective_met(row)
        others = [other for other in rows if other.capacity_in == row.capacity_in]
        rivals = [other for other in others if is_rival(other.system)]
        if rivals and row.system in (P2PKV, ROUTED):
            yield _against_rivals(row, rivals)
        yield from (_repeatability(row, other) for other in others if other.system == row.system + AGAIN)


def _recomputation_targets(points: Sequence[Point]) -> Iterator[Target]:
    for regime, system in itertools.product(regimes.PACED, (P2PKV, ROUTED)):
        own = [point for point in points if point.is_first and (point.scenario, point.system) == (regime.name, system)]
        if not own or regime.recomputed_percent_max is None:
            continue
        name = f"fleet.{regime.name}.{system}"
        what = f"{regime.name}: {system} with sessions of {regime.first_fill:g} times the host memory"
        percent = fmean(point.recomputed_percent for point in own)
        yield at_most(f"{name}.recomputed", percent, regime.recomputed_percent_max, "%", f"{what}, recomputed")
        # A failed request recomputes nothing.
        yield at_most(f"{name}.failed", sum(point.failed for point in own), 0, "requests", f"{what}, failed")


def _lower_bound(row: CapacityRow) -> float:
    has_lower_bound = row.valid and row.relation in ("=", ">=")
    return row.sessions if has_lower_bound else math.nan


def _objective_met(row: CapacityRow) -> Target:
    what = f"{row.capacity_in}: {row.system} meets the objective in a valid sweep"
    return at_least(f"fleet.{row.capacity_in}.{row.system}.met", _lower_bound(row), 1, "sessions", what)


def _against_rivals(own: CapacityRow, rivals: Sequence[CapacityRow]) -> Target:
    best = max(rivals, key=lambda rival: rival.sessions)
    have_upper_bounds = all(rival.valid and rival.relation in ("=", "<") for rival in rivals)
    value = _lower_bound(own) / best.sessions if have_upper_bounds else math.nan
    what = f"{own.capacity_in}: sessions of {own.system} vs. {best.system}"
    return at_least(f"fleet.{own.capacity_in}.{own.system}.sessions", value, 1.0, "x", what)


def _repeatability(first: CapacityRow, second: CapacityRow) -> Target:
    are_known = all(row.valid and row.relation == "=" for row in (first, second))
    lower, higher = sorted([first.sessions, second.sessions])
    percent = 100 * (higher / lower - 1) if are_known else math.nan
    what = f"{first.capacity_in}: difference between two measurements of {first.system}"
    return at_most(f"fleet.{first.capacity_in}.{first.system}.repeat", percent, REPEAT_PERCENT_MAX, "%", what)
