"""Compares sweeps, and checks their targets. Two systems are compared only in the runs, or seeds, that both have."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import fmean
from typing import Final, NamedTuple

from p2pkv.bench.fleet.capacity import regimes
from p2pkv.bench.fleet.capacity.regimes import Regime
from p2pkv.bench.fleet.capacity.results import Outcome, Runs, outcomes
from p2pkv.bench.fleet.points import Point
from p2pkv.bench.fleet.results import CPU_BUSY_MAX
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.fleet.systems import AGAIN, AT_VERSION, P2PKV, ROUTED, is_rival
from p2pkv.bench.harness import goals
from p2pkv.bench.harness.report import Figure, Target, at_least, at_most, ratio, rounded

REPEAT_PERCENT_MAX: Final = 10.0


class Comparison(NamedTuple):
    """A mean ratio of two systems' figures. ``id`` is that of its target, if it has one."""

    id: str
    ratio: float
    what: str


def ratio_rows(points: Sequence[Point], sizing: Sizing) -> Iterator[Figure]:
    """Yield p2pkv's ratios to its best rivals and to its other versions."""
    for comparison in _comparisons(outcomes(points, sizing)):
        yield Figure(case=comparison.what, value=rounded(comparison.ratio), unit="x")


def targets(points: Sequence[Point], sizing: Sizing) -> Iterator[Target]:
    """Yield the targets that can be checked with the points that were measured."""
    busy = [point.cpu_busy for point in points if point.cpu_busy is not None]
    if busy:
        yield at_most("fleet.capacity.cpu_busy", max(busy), CPU_BUSY_MAX, "share", "busy CPUs at the busiest point")
    yield from _failed_requests(points)
    by_scenario = outcomes(points, sizing)
    for regime in (*regimes.PACED, regimes.ON_ENGINES):
        systems = by_scenario.get(regime.name, {})
        for system, runs in systems.items():
            is_paced_rival = bool(busy) and is_rival(system)  # an upper bound is enough to compare with it
            if not is_paced_rival:
                yield _objective_met(regime, system, runs)
            if system + AGAIN in systems:
                yield _repeatability(regime, system, systems)
    for comparison in _comparisons(by_scenario):
        if comparison.id in goals.FLEET:
            yield goals.FLEET[comparison.id].check(comparison.id, comparison.ratio, comparison.what)


def _failed_requests(points: Sequence[Point]) -> Iterator[Target]:
    """Check that no request fails at the first point with SSDs, which hold all sessions."""
    for regime, system in itertools.product(regimes.PACED, (P2PKV, ROUTED)):
        own = [point for point in points if point.is_first and (point.scenario, point.system) == (regime.name, system)]
        if own and regime.has_ssd:
            what = f"{regime.name}: {system} with sessions of {regime.first_fill:g} times the host memory, failed"
            failed = sum(point.failed for point in own)
            yield at_most(f"fleet.{regime.name}.{system}.failed", failed, 0, "requests", what)


def _objective_met(regime: Regime, system: str, runs: Runs) -> Target:
    what = f"{regime.name}: {system} meets the objective in a valid sweep"
    sessions = fmean(outcome.lower_bound for outcome in runs.values())
    return at_least(f"fleet.{regime.name}.{system}.met", sessions, 1, "sessions", what)


def _comparisons(by_scenario: Mapping[str, Mapping[str, Runs]]) -> Iterator[Comparison]:
    for regime in (*regimes.PACED, regimes.ON_ENGINES):
        systems = by_scenario.get(regime.name, {})
        for system in (P2PKV, ROUTED):
            if system in systems:
                yield from _compare_sessions(regime, system, systems)
        has_overload = any(not math.isnan(outcome.overload_share) for outcome in systems.get(ROUTED, {}).values())
        if regime.overloads and has_overload:
            yield from _compare_overloads(regime, systems)


def _compare_sessions(regime: Regime, system: str, systems: Mapping[str, Runs]) -> Iterator[Comparison]:
    rivals = list(filter(is_rival, systems))
    baselines = [name for name in systems if name.startswith(system + AT_VERSION)]
    compared_with = {"sessions": rivals, "over_baseline": baselines}
    for suffix, others in compared_with.items():
        if others:
            ratios = {name: _paired(systems[system], systems[name], _sessions_ratio) for name in others}
            what = f"{regime.name}: sessions of {system}"
            yield _against_best(f"fleet.{regime.name}.{system}.{suffix}", ratios, what)


def _compare_overloads(regime: Regime, systems: Mapping[str, Runs]) -> Iterator[Comparison]:
    name = f"fleet.{regime.name}.{ROUTED}"
    what = f"{regime.name}, at twice each capacity: tokens/s of {ROUTED}"
    own = systems[ROUTED]
    shares = [outcome.overload_share for outcome in own.values()]
    yield _against_best(f"{name}.overload_share", {"its peak": shares}, what)
    ratios = {rival: _paired(own, systems[rival], _overload_ratio) for rival in filter(is_rival, systems)}
    if ratios:
        yield _against_best(f"{name}.overload", ratios, what)


def _sessions_ratio(own: Outcome, other: Outcome) -> float:
    return own.lower_bound / other.upper_bound


def _overload_ratio(own: Outcome, other: Outcome) -> float:
    return ratio(own.overload_tokens_per_s, other.overload_tokens_per_s)


def _difference_percent(first: Outcome, second: Outcome) -> float:
    ratios = [_sessions_ratio(first, second), _sessions_ratio(second, first)]
    return math.nan if any(map(math.isnan, ratios)) else 100 * (max(ratios) - 1)


def _paired(own: Runs, other: Runs, figure: Callable[[Outcome, Outcome], float]) -> list[float]:
    return [figure(own[run], other[run]) for run in own if run in other] or [math.nan]


def _against_best(name: str, ratios: Mapping[str, Sequence[float]], what: str) -> Comparison:
    """Return the lowest of several mean ratios. An unknown one could be the lowest, so it decides."""
    means = {other: fmean(by_run) for other, by_run in ratios.items()}
    best = min(means, key=lambda other: -math.inf if math.isnan(means[other]) else means[other])
    spread = ", ".join("unknown" if math.isnan(value) else f"{value:.2f}" for value in ratios[best])
    return Comparison(name, means[best], f"{what} vs. {best} (by run: {spread})")


def _repeatability(regime: Regime, system: str, systems: Mapping[str, Runs]) -> Target:
    percent = fmean(_paired(systems[system], systems[system + AGAIN], _difference_percent))
    what = f"{regime.name}: difference between two measurements of {system}"
    return at_most(f"fleet.{regime.name}.{system}.repeat", percent, REPEAT_PERCENT_MAX, "%", what)
