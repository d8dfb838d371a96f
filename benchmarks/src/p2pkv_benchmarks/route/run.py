"""``p2pkv bench route``: simulates routing policies on request traces, with the same arrivals for each policy."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean, stdev
from typing import Final

from p2pkv.bench import report
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, Row, Target
from p2pkv.bench.trace import read
from p2pkv.errors import InvalidArgument
from p2pkv_benchmarks.route import RouteComparison, overload, pick_cost, prefill
from p2pkv_benchmarks.route.affinity import split_crowded
from p2pkv_benchmarks.route.engine_model import SimulatedEngines
from p2pkv_benchmarks.route.experiment import Experiment
from p2pkv_benchmarks.route.policies import CHOOSERS, JSON_NAMES, ROUTER
from p2pkv_benchmarks.route.simulation import SimulationResult

DEFAULT: Final = SimulatedEngines()
SPAN_MAX_S: Final = 1e12
"""Maximum simulated time. The event loop advances by at most a day per iteration."""


class RouteRow(Row, frozen=True, kw_only=True):
    """Result row for one routing policy's TTFT at one request rate. ``computed_percent`` is the percentage of prompt
    tokens that were prefilled instead of being served from cache.

    Each figure is the average over ``runs`` runs. The standard deviations are between runs, and None for a single run.
    """

    trace: str
    policy: str
    speed: float
    requests: int
    mean_s: float | None
    p50_s: float | None
    p99_s: float | None
    computed_percent: float | None
    runs: int = 1
    mean_stdev_s: float | None = None
    p99_stdev_s: float | None = None


def run(
    *,
    traces: Sequence[Path],
    speeds: Sequence[float] = (1.0, 2.0, 4.0),
    comparison: RouteComparison = RouteComparison.POLICIES,
    policies: Sequence[str] = (),
    engines: SimulatedEngines = DEFAULT,
    runs: int = 1,
    quick: bool = False,
    progress: Progress | None = None,
) -> Report:
    """Run a comparison on each trace at each speed, with the seeds 1 to ``runs``. ``policies`` selects the routing
    policies to compare, by default all.

    Raises:
        InvalidArgument: no trace is given, a trace is unreadable, a speed is not positive, or a policy is unknown.
    """
    progress = progress or Progress()
    if not traces:
        raise InvalidArgument("no trace was given", hint="Create one with p2pkv record; see docs/eviction.md.")
    for speed in speeds:
        if not 0 < speed < math.inf:
            raise InvalidArgument("--speed must be a positive number", speed=speed)
    if engines.prefillers >= engines.replicas:
        raise InvalidArgument("--prefillers must be less than --replicas")
    names = list(dict.fromkeys(map(_resolve_policy, policies))) or list(CHOOSERS)
    comparisons: dict[RouteComparison, Callable[[Experiment], tuple[list[Row], list[Target]]]] = {
        RouteComparison.POLICIES: partial(_compare_policies, names),
        RouteComparison.QUEUE: overload.compare,
        RouteComparison.PREFILL: prefill.compare,
    }
    rows: list[Row] = []
    targets: list[Target] = []
    for trace in traces:
        requests = split_crowded(read(trace))[: 500 if quick else None]
        for speed in speeds:
            if (requests[-1].at_s - requests[0].at_s) / speed > SPAN_MAX_S:
                raise InvalidArgument(f"the timestamps span more than {SPAN_MAX_S:g} s", path=trace, speed=speed)
            name = trace.name.partition(".")[0]
            new_rows, new_targets = comparisons[comparison](Experiment(name, requests, speed, engines, runs, progress))
            rows += new_rows
            targets += new_targets
    if comparison is RouteComparison.POLICIES:
        rows.append(pick_cost.measure())
    progress.step("all", 1, 1)
    return report.make_report("route", rows, targets, quick=quick)


def _compare_policies(names: Sequence[str], experiment: Experiment) -> tuple[list[Row], list[Target]]:
    rows = {name: _row(experiment.trace, name, experiment.speed, experiment.run(name, name)) for name in names}
    return list(rows.values()), []


def _resolve_policy(policy: str) -> str:
    """Resolve a policy's command-line spelling, such as ``round-robin`` or ``p2pkv-no-pulls``, to its name."""
    typed = {re.sub(r"[\W_]+", "-", name): name for name in CHOOSERS}
    found = typed.get(re.sub(r"[\W_]+", "-", policy.strip().lower().replace(JSON_NAMES[ROUTER], ROUTER)))
    if found is None:
        raise InvalidArgument("unknown routing policy", policy=policy, hint=f"Choose from {', '.join(typed)}.")
    return found


def _row(trace: str, name: str, speed: float, results: Sequence[SimulationResult]) -> RouteRow:
    means = [fmean(each.ttfts) for each in results]
    p99s = [report.percentile(each.ttfts, 99) for each in results]
    return RouteRow(
        trace=trace,
        policy=name,
        speed=speed,
        requests=len(results[0].ttfts),
        mean_s=report.rounded(fmean(means)),
        p50_s=report.rounded(fmean(report.percentile(each.ttfts, 50) for each in results)),
        p99_s=report.rounded(fmean(p99s)),
        computed_percent=report.rounded(fmean(100 * each.computed / each.requested for each in results)),
        runs=len(results),
        mean_stdev_s=report.rounded(stdev(means)) if len(results) > 1 else None,
        p99_stdev_s=report.rounded(stdev(p99s)) if len(results) > 1 else None,
    )
