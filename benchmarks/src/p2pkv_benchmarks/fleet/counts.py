"""Reports the points of the scenarios with a fixed, light load, in tokens and bytes instead of latencies."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean

from p2pkv.bench.fleet.names import is_rival
from p2pkv.bench.fleet.points import Census, Point
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.report import Row, Target, at_most, ratio, rounded
from p2pkv_benchmarks.fleet import uses


class CountsRow(Row, frozen=True, kw_only=True):
    """One system at one load, with the requests of all runs.

    Attributes:
        host_fill: the size of the open sessions, over the fleet's host memory.
        recomputed_percent: the share of the reusable tokens that was computed again. It is None if the fleet fell
            behind, because the unfinished requests are mostly misses.
        by_part: that percentage by the part of the prompt, as the client sees it.
        by_cause: the computed tokens as p2pkv's agents count them, which include new ones, in the same unit. They
            count by time, so requests at the window's edges differ.
        usable: the size of the blocks in GPU and host memory from which open sessions can resume, over the host memory.
    """

    counts_of: str
    fleet: str
    system: str
    runs: int
    sessions: int
    host_fill: float | None
    requests: int
    failed: int
    recomputed_percent: float | None
    usable: float | None
    ttft_p90_s: float | None
    cpu_busy: float | None
    by_part: dict[str, float]
    by_cause: dict[str, float]


class TierRow(Row, frozen=True, kw_only=True):
    """What one tier of all nodes holds at that load, in percent of its capacity."""

    contents_in: str
    system: str
    sessions: int
    tier: str
    percent: dict[str, float]


def rows(points: Sequence[Point], sizing: Sizing) -> list[Row]:
    """Return the rows of all points that followed a schedule."""
    groups = _by_load_and_system(points)
    tier_rows = [row for runs in groups for row in _tier_rows(runs)]
    return [*(_counts_row(runs, sizing) for runs in groups), *tier_rows]


def targets(points: Sequence[Point]) -> Iterator[Target]:
    """Check that every fleet kept up with the schedule. Otherwise its counts are of fewer requests."""
    scheduled = [point for point in points if point.is_scheduled]
    if scheduled:
        failed = sum(point.failed for point in scheduled)
        yield at_most("fleet.counts.failed", failed, 0, "requests", "failed or unfinished requests at a fixed load")


def _by_load_and_system(points: Sequence[Point]) -> list[list[Point]]:
    def key(point: Point) -> tuple[str, int, bool, str]:
        return point.scenario, point.sessions, not is_rival(point.system), point.system

    scheduled = sorted((point for point in points if point.is_scheduled), key=key)
    return [list(runs) for _, runs in itertools.groupby(scheduled, key)]


def _counts_row(runs: Sequence[Point], sizing: Sizing) -> CountsRow:
    reusable_tokens = sum(point.reusable_tokens for point in runs)
    recomputed = sum((point.recomputed_tokens for point in runs), Counter[str]())
    causes = sum((Counter(point.causes) for point in runs), Counter[str]())
    census = _mean_census(runs)
    if any(point.has_failed for point in runs):
        reusable_tokens = 0
    return CountsRow(
        counts_of=runs[0].scenario,
        fleet=sizing.fleet,
        system=runs[0].system,
        runs=len(runs),
        sessions=runs[0].sessions,
        host_fill=rounded(fmean(point.fill for point in runs)),
        requests=sum(len(point.requests) for point in runs),
        failed=sum(point.failed for point in runs),
        recomputed_percent=rounded(100 * ratio(recomputed.total(), reusable_tokens)),
        usable=rounded(census.usable) if census else None,
        ttft_p90_s=rounded(fmean(point.ttft_p90_s for point in runs)),
        cpu_busy=rounded(max(point.cpu_busy or 0.0 for point in runs)),
        by_part=_percentages(recomputed, reusable_tokens),
        by_cause=_percentages(causes, reusable_tokens),
    )


def _tier_rows(runs: Sequence[Point]) -> Iterator[TierRow]:
    census = _mean_census(runs)
    first = runs[0]
    for tier, shares in census.tiers.items() if census else ():
        percent = _percentages(shares, 1)
        yield TierRow(
            contents_in=first.scenario, system=first.system, sessions=first.sessions, tier=tier, percent=percent
        )


def _mean_census(runs: Sequence[Point]) -> Census | None:
    censuses = [point.census for point in runs if point.census]
    return uses.mean(censuses) if censuses else None


def _percentages(amounts: Mapping[str, float], whole: float) -> dict[str, float]:
    """Return the amounts that are not negligible, largest first."""
    largest_first = sorted(amounts.items(), key=lambda item: item[1], reverse=True)
    percentages = {name: round(100 * ratio(amount, whole), 1) for name, amount in largest_first}
    return {name: percent for name, percent in percentages.items() if percent > 0}
