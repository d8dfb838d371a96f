"""Checks sweeps against the project's targets. Two systems are compared only in the runs, or seeds, that both have."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import fmean
from typing import Final

from p2pkv.bench.fleet.capacity import regimes
from p2pkv.bench.fleet.capacity.regimes import Regime
from p2pkv.bench.fleet.capacity.results import Outcome, Runs, outcomes
from p2pkv.bench.fleet.points import Point
from p2pkv.bench.fleet.results import CPU_BUSY_MAX
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.fleet.systems import AGAIN, AT_VERSION, P2PKV, ROUTED, is_rival
from p2pkv.bench.harness.report import Target, at_least, at_most, ratio

REPEAT_PERCENT_MAX: Final = 10.0
OVERLOAD_SHARE_MIN: Final = 0.8
"""The share of its peak throughput that a fleet must keep at twice its capacity."""


def targets(points: Sequence[Point], sizing: Sizing) -> Iterator[Target]:
    """Yield the targets that can be checked with the points that were measured."""
    busy = [point.cpu_busy for point in points if point.cpu_busy is not None]
    if busy:
        yield at_most("fleet.capacity.cpu_busy", max(busy), CPU_BUSY_MAX, "share", "busy CPUs at the busiest point")
    yield from _recomputation_targets(points)
    by_scenario = outcomes(points, sizing)
    for regime in (*regimes.PACED, regimes.ON_ENGINES):
        systems = by_scenario.get(regime.name, {})
        for system, runs in systems.items():
            is_paced_rival = bool(busy) and is_rival(system)  # an upper bound is enough to compare with it
            if not is_paced_rival:
                yield _objective_met(regime, system, runs)
            if system in (P2PKV, ROUTED):
                yield from _session_targets(regime, system, systems)
            has_overload = any(not math.isnan(outcome.overload_share) for outcome in runs.values())
            if system == ROUTED and regime.overloads and has_overload:
                yield from _overload_targets(regime, systems)
            if system + AGAIN in systems:
                yield _repeatability(regime, system, systems)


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


def _objective_met(regime: Regime, system: str, runs: Runs) -> Target:
    what = f"{regime.name}: {system} meets the objective in a valid sweep"
    sessions = fmean(outcome.lower_bound for outcome in runs.values())
    return at_least(f"fleet.{regime.name}.{system}.met", sessions, 1, "sessions", what)


def _session_targets(regime: Regime, system: str, systems: Mapping[str, Runs]) -> Iterator[Target]:
    rivals = list(filter(is_rival, systems))
    baselines = [name for name in systems if name.startswith(system + AT_VERSION)]
    comparisons = [("sessions", rivals, regime.over_rivals.get(system, 1.0)), ("over_baseline", baselines, 1.0)]
    if system in regime.over_offloading:
        offloading = [name for name in rivals if "offload" in name]
        comparisons.append(("over_offloading", offloading, regime.over_offloading[system]))
    for suffix, others, limit in comparisons:
        if others:
            ratios = {name: _paired(systems[system], systems[name], _sessions_ratio) for name in others}
            what = f"{regime.name}: sessions of {system}"
            yield _against_best(f"fleet.{regime.name}.{system}.{suffix}", ratios, limit, what)


def _overload_targets(regime: Regime, systems: Mapping[str, Runs]) -> Iterator[Target]:
    name = f"fleet.{regime.name}.{ROUTED}"
    what = f"{regime.name}, at twice each capacity: tokens/s of {ROUTED}"
    own = systems[ROUTED]
    shares = [outcome.overload_share for outcome in own.values()]
    yield _against_best(f"{name}.overload_share", {"its peak": shares}, OVERLOAD_SHARE_MIN, what)
    ratios = {rival: _paired(own, systems[rival], _overload_ratio) for rival in filter(is_rival, systems)}
    if ratios:
        yield _against_best(f"{name}.overload", ratios, 1.0, what)


def _sessions_ratio(own: Outcome, other: Outcome) -> float:
    return own.lower_bound / other.upper_bound


def _overload_ratio(own: Outcome, other: Outcome) -> float:
    return ratio(own.overload_tokens_per_s, other.overload_tokens_per_s)


def _difference_percent(first: Outcome, second: Outcome) -> float:
    ratios = [_sessions_ratio(first, second), _sessions_ratio(second, first)]
    return math.nan if any(map(math.isnan, ratios)) else 100 * (max(ratios) - 1)


def _paired(own: Runs, other: Runs, figure: Callable[[Outcome, Outcome], float]) -> list[float]:
    return [figure(own[run], other[run]) for run in own if run in other] or [math.nan]


def _against_best(name: str, ratios: Mapping[str, Sequence[float]], limit: float, what: str) -> Target:
    """Return a target for the lowest of several mean ratios. An unknown one could be the lowest, so it decides."""
    means = {other: fmean(by_run) for other, by_run in ratios.items()}
    best = min(means, key=lambda other: -math.inf if math.isnan(means[other]) else means[other])
    spread = ", ".join("unknown" if math.isnan(value) else f"{value:.2f}" for value in ratios[best])
    return at_least(name, means[best], limit, "x", f"{what} vs. {best} (by run: {spread})")


def _repeatability(regime: Regime, system: str, systems: Mapping[str, Runs]) -> Target:
    percent = fmean(_paired(systems[system], systems[system + AGAIN], _difference_percent))
    what = f"{regime.name}: difference between two measurements of {system}"
    return at_most(f"fleet.{regime.name}.{system}.repeat", percent, REPEAT_PERCENT_MAX, "%", what)
