"""Compares sweeps, and checks their targets. Two systems are compared only in the runs, or seeds, that both have."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from p2pkv.bench.fleet.capacity import fit
from p2pkv.bench.fleet.capacity.results import Outcome, outcomes
from p2pkv.bench.fleet.names import AGAIN, AT_VERSION, is_rival
from p2pkv.bench.fleet.points import Point
from p2pkv.bench.fleet.results import RatioRow
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.report import Target, at_least, at_most, rounded

REPEAT_PERCENT_MAX: Final = 10.0
SESSIONS: Final = "sessions"
UPPER_BOUND: Final = "upper bound"


def ratio_rows(points: Sequence[Point], sizing: Sizing) -> Iterator[RatioRow]:
    """Compare the sessions of each system that has a part of p2pkv with its best rival's and its other versions'."""
    for systems in outcomes(points, sizing).values():
        rivals = [outcome for name, outcome in systems.items() if is_rival(name)]
        for name, own in systems.items():
            if is_rival(name) or name.endswith(AGAIN):
                continue
            if rivals:
                yield _over_best_rival([compare(own, rival) for rival in rivals])
            for other, baseline in systems.items():
                if other.startswith(name + AT_VERSION):
                    yield compare(own, baseline)


def compare(own: Outcome, other: Outcome) -> RatioRow:
    """Return the ratio of two capacities in the runs that both systems have, which had the same requests."""
    runs = own.runs & other.runs
    paired_own = own.in_runs(runs)
    paired_other = other.in_runs(runs)
    sessions_ratio = paired_own.lower_bound / paired_other.upper_bound
    low = high = math.nan
    if not (own.valid and other.valid):
        sessions_ratio = math.nan
        verdict = "invalid"
    elif not runs:
        verdict = "different requests"
    elif math.isnan(sessions_ratio):
        sessions_ratio = paired_own.upper_bound / paired_other.lower_bound
        verdict = "unknown" if math.isnan(sessions_ratio) else UPPER_BOUND
    elif paired_own.capacity.relation != "=" or paired_other.capacity.relation != "=":
        verdict = "lower bound"
    elif len(runs) == 1:
        verdict = "one run"
    else:
        low, high = fit.interval(
            sessions_ratio, runs, lambda run: paired_own.sessions_without(run) / paired_other.sessions_without(run)
        )
        verdict = "better" if low > 1 else "worse" if high < 1 else "level"
    return RatioRow(
        scenario=own.points[0].scenario,
        system=own.points[0].system,
        over=other.points[0].system,
        figure=SESSIONS,
        ratio=rounded(sessions_ratio),
        low=rounded(low),
        high=rounded(high),
        verdict=verdict,
    )


def lower_bound(row: RatioRow) -> float:
    """Return what a ratio is known to reach, or NaN."""
    return math.nan if row.ratio is None or row.verdict == UPPER_BOUND else row.ratio


def _over_best_rival(rows: Sequence[RatioRow]) -> RatioRow:
    """Return the lowest ratio. One without a lower bound could be the lowest, but must not hide a known loss."""
    lowest = min(rows, key=_rank)
    if lowest.verdict != UPPER_BOUND:
        return lowest
    losses = [replace(row, low=None, high=None, verdict=UPPER_BOUND) for row in rows if row.verdict == "worse"]
    return min([lowest, *losses], key=_rank)


def _rank(row: RatioRow) -> tuple[bool, float]:
    has_lower_bound = not math.isnan(lower_bound(row))
    return has_lower_bound, row.ratio or math.inf


def targets(points: Sequence[Point], sizing: Sizing) -> Iterator[Target]:
    """Check that each search found a capacity, and that a repeated one found the same."""
    is_paced = any(point.cpu_busy is not None for point in points)
    for scenario, systems in outcomes(points, sizing).items():
        for system, outcome in systems.items():
            is_paced_rival = is_paced and is_rival(system)  # an upper bound is enough to compare with it
            if not is_paced_rival:
                what = f"{scenario}: {system} meets the objective in a valid sweep"
                yield at_least(f"fleet.{scenario}.{system}.met", outcome.lower_bound, 1, "sessions", what)
            if system + AGAIN in systems:
                yield _repeatability(outcome, systems[system + AGAIN])


def _repeatability(first: Outcome, second: Outcome) -> Target:
    ratios = [lower_bound(compare(first, second)), lower_bound(compare(second, first))]
    percent = math.nan if any(map(math.isnan, ratios)) else 100 * (max(ratios) - 1)
    scenario, system, _ = first.points[0].sweep
    what = f"{scenario}: difference between two measurements of {system}"
    return at_most(f"fleet.{scenario}.{system}.repeat", percent, REPEAT_PERCENT_MAX, "%", what)
