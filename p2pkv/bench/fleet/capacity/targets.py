"""Compares sweeps, and checks their targets. Two systems are compared only in the runs, or seeds, that both have."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from p2pkv.bench import goals
from p2pkv.bench.fleet.capacity import fit, regimes
from p2pkv.bench.fleet.capacity.results import Outcome, outcomes
from p2pkv.bench.fleet.names import AGAIN, AT_VERSION, P2PKV, ROUTED, is_rival
from p2pkv.bench.fleet.points import Point
from p2pkv.bench.fleet.results import CPU_BUSY_MAX, RatioRow
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.report import Target, at_least, at_most, ratio, rounded

REPEAT_PERCENT_MAX: Final = 10.0
SESSIONS: Final = "sessions"
UPPER_BOUND: Final = "upper bound"
BEST_UNDER_OVERLOAD: Final = "offload+admission"
"""The only rival that keeps most of its throughput at twice its capacity."""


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


def _at_least(row: RatioRow) -> float:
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
    has_lower_bound = not math.isnan(_at_least(row))
    return has_lower_bound, row.ratio or math.inf


def targets(points: Sequence[Point], sizing: Sizing) -> Iterator[Target]:
    """Yield the targets that can be checked with the points that were measured."""
    busy = [point.cpu_busy for point in points if point.cpu_busy is not None and not point.is_scheduled]
    if busy:
        yield at_most("fleet.capacity.cpu_busy", max(busy), CPU_BUSY_MAX, "share", "busy CPUs at the busiest point")
    yield from _failed_requests(points)
    by_scenario = outcomes(points, sizing)
    for scenario, systems in by_scenario.items():
        for system, outcome in systems.items():
            is_paced_rival = bool(busy) and is_rival(system)  # an upper bound is enough to compare with it
            if not is_paced_rival:
                what = f"{scenario}: {system} meets the objective in a valid sweep"
                yield at_least(f"fleet.{scenario}.{system}.met", outcome.lower_bound, 1, "sessions", what)
            if system + AGAIN in systems:
                yield _repeatability(outcome, systems[system + AGAIN])
    if not sizing.is_default_fleet:
        return
    for row in ratio_rows(points, sizing):
        name = f"fleet.{row.scenario}.{row.system}.{SESSIONS}"
        if name in goals.FLEET and is_rival(row.over):
            what = f"{row.scenario}: sessions of {row.system} vs. {row.over} ({row.verdict})"
            yield goals.FLEET[name].check(name, _at_least(row), what)
    for regime in regimes.PACED:
        if regime.overloads:
            yield from _overloads(regime.name, by_scenario.get(regime.name, {}))


def _failed_requests(points: Sequence[Point]) -> Iterator[Target]:
    """Check that no request fails at the first point with SSDs, which hold all sessions."""
    for regime, system in itertools.product(regimes.PACED, (P2PKV, ROUTED)):
        own = [point for point in points if point.is_first and (point.scenario, point.system) == (regime.name, system)]
        if own and regime.has_ssd and not regime.counts:
            what = f"{regime.name}: {system} with sessions of {regime.first_fill:g} times the host memory, failed"
            failed = sum(point.failed for point in own)
            yield at_most(f"fleet.{regime.name}.{system}.failed", failed, 0, "requests", what)


def _overloads(scenario: str, systems: Mapping[str, Outcome]) -> Iterator[Target]:
    own = systems.get(ROUTED)
    if own is None or math.isnan(own.overload_share):
        return
    what = f"{scenario}, at twice each capacity: tokens/s of {ROUTED}"
    name = f"fleet.{scenario}.{ROUTED}.overload_share"
    yield goals.FLEET[name].check(name, own.overload_share, f"{what} vs. its peak")
    ratios = {
        rival: ratio(own.overload_tokens_per_s, outcome.overload_tokens_per_s)
        for rival, outcome in systems.items()
        if is_rival(rival)
    }
    if BEST_UNDER_OVERLOAD in ratios:  # against the others alone, the target would prove little
        best = min(ratios, key=lambda rival: -math.inf if math.isnan(ratios[rival]) else ratios[rival])
        name = f"fleet.{scenario}.{ROUTED}.overload"
        yield goals.FLEET[name].check(name, ratios[best], f"{what} vs. {best}")


def _repeatability(first: Outcome, second: Outcome) -> Target:
    ratios = [_at_least(compare(first, second)), _at_least(compare(second, first))]
    percent = math.nan if any(map(math.isnan, ratios)) else 100 * (max(ratios) - 1)
    scenario, system, _ = first.points[0].sweep
    what = f"{scenario}: difference between two measurements of {system}"
    return at_most(f"fleet.{scenario}.{system}.repeat", percent, REPEAT_PERCENT_MAX, "%", what)
