"""The targets of the capacity scenarios on paced engines."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from p2pkv.bench.fleet.capacity.results import Outcome, outcomes
from p2pkv.bench.fleet.capacity.targets import SESSIONS, lower_bound, ratio_rows
from p2pkv.bench.fleet.names import P2PKV, ROUTED, is_rival
from p2pkv.bench.fleet.points import Point
from p2pkv.bench.fleet.results import CPU_BUSY_MAX
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.report import Target, at_most, ratio
from p2pkv_benchmarks.fleet import regimes
from p2pkv_benchmarks.harness import goals

BEST_UNDER_OVERLOAD: Final = "offload+admission"
"""The only rival that keeps most of its throughput at twice its capacity."""


def targets(points: Sequence[Point], sizing: Sizing) -> Iterator[Target]:
    """Yield the targets that can be checked with the points that were measured."""
    busy = [point.cpu_busy for point in points if point.cpu_busy is not None and not point.is_scheduled]
    if busy:
        yield at_most("fleet.capacity.cpu_busy", max(busy), CPU_BUSY_MAX, "share", "busy CPUs at the busiest point")
    yield from _failed_requests(points)
    if not sizing.is_default_fleet:
        return
    searches = [point for point in points if point.scenario not in regimes.SINGLE_POINTS]
    for row in ratio_rows(searches, sizing):
        name = f"fleet.{row.scenario}.{row.system}.{SESSIONS}"
        if name in goals.CAPACITY and is_rival(row.over):
            what = f"{row.scenario}: sessions of {row.system} vs. {row.over} ({row.verdict})"
            yield goals.CAPACITY[name].check(name, lower_bound(row), what)
    by_scenario = outcomes(searches, sizing)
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
    yield goals.CAPACITY[name].check(name, own.overload_share, f"{what} vs. its peak")
    ratios = {
        rival: ratio(own.overload_tokens_per_s, outcome.overload_tokens_per_s)
        for rival, outcome in systems.items()
        if is_rival(rival)
    }
    if BEST_UNDER_OVERLOAD in ratios:  # against the others alone, the target would prove little
        best = min(ratios, key=lambda rival: -math.inf if math.isnan(ratios[rival]) else ratios[rival])
        name = f"fleet.{scenario}.{ROUTED}.overload"
        yield goals.CAPACITY[name].check(name, ratios[best], f"{what} vs. {best}")
