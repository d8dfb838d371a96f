"""Summarizes the samples of several systems, and compares p2pkv with the others."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from statistics import fmean, stdev
from typing import Final

from p2pkv.bench import goals
from p2pkv.bench.fleet import pace
from p2pkv.bench.fleet.names import AGAIN, AT_VERSION, P2PKV, ROUTED, is_rival
from p2pkv.bench.fleet.points import Point
from p2pkv.bench.fleet.records import Record, Sample
from p2pkv.bench.report import Row, Target, at_most, percentile, ratio, rounded

CPU_BUSY_MAX: Final = 0.75
"""Busy share of the CPUs above which a sample shows this machine's speed rather than the system's."""
STUDENT_T: Final = (6.314, 2.920, 2.353, 2.132, 2.015, 1.943, 1.895, 1.860, 1.833)
"""For 2 to 10 runs. More runs use the last."""
THROUGHPUT: Final = "requests_per_s"

Runs = Sequence[Sample]
Table = Mapping[str, Mapping[str, Runs]]
"""Samples by scenario and system."""


class FleetRow(Row, frozen=True, kw_only=True):
    """One system in one scenario. ``requests`` and ``failed`` are totals, and the other figures means of the runs.

    Attributes:
        floor_ms: the mean GPU time for the new tokens on paced engines, which no system can undercut.
        computed_share: the share of prompt tokens that the engines did not report as cached.
        cpu_s: the CPU time of the engines, caches, coordinator and routers, without the client.
        cpu_busy: the busy share of the machine's CPUs in the busiest run.
        equal_share: the share of all outputs that equal those of the first system.
    """

    workload: str
    system: str
    runs: int
    requests: int
    failed: int
    requests_per_s: float | None
    ttft_mean_ms: float | None
    ttft_p50_ms: float | None
    ttft_p95_ms: float | None
    ttft_p99_ms: float | None
    floor_ms: float | None
    computed_share: float | None
    cpu_s: float | None
    cpu_busy: float | None
    equal_share: float | None


class RatioRow(Row, frozen=True, kw_only=True):
    """A figure of one system over that of another, on the same requests, with its 90 % confidence interval.

    ``verdict`` is ``better``, ``worse``, ``level`` if the interval includes 1, or else says why there is none.
    """

    scenario: str
    system: str
    over: str
    figure: str
    ratio: float | None
    low: float | None
    high: float | None
    verdict: str


def _served(records: Iterable[Record]) -> list[Record]:
    return [each for each in records if each.ttft_s is not None]


def _ttfts_ms(sample: Sample) -> list[float]:
    return [each.ttft_s * 1e3 for each in sample.records if each.ttft_s is not None] or [math.nan]


def _requests_per_s(sample: Sample) -> float:
    """Return the served requests over the mean time that a user needed, so that one late user counts only once."""
    ends = {each.user: each.ended_at for each in sorted(sample.records, key=lambda each: each.ended_at)}
    return ratio(len(_served(sample.records)) or None, fmean(ends.values()))


def _computed_share(sample: Sample) -> float:
    return 1 - ratio(sum(r.cached_tokens for r in sample.records), sum(r.prompt_tokens for r in sample.records))


FIGURES: Final[Mapping[str, Callable[[Sample], float]]] = {
    "ttft_mean": lambda sample: fmean(_ttfts_ms(sample)),
    "ttft_p95": lambda sample: percentile(_ttfts_ms(sample), 95),
    THROUGHPUT: _requests_per_s,
}


def student_t(runs: int) -> float:
    """Return half the width of a 90 % confidence interval in standard errors, for at least two runs."""
    return STUDENT_T[: runs - 1][-1]


def is_valid(sample: Sample | Point) -> bool:
    """Return whether the machine had enough idle CPU time during a sample. Counts on a schedule need none."""
    if isinstance(sample, Point) and sample.is_scheduled:
        return True
    return (sample.cpu_busy or 0.0) <= CPU_BUSY_MAX


def tabulate(samples: Sequence[Sample], order: Sequence[str]) -> Table:
    """Group samples. Scenarios and systems are sorted as in ``order``, after those that it does not name."""
    place, table = {name: number for number, name in enumerate(order)}, dict[str, dict[str, list[Sample]]]()
    for each in sorted(samples, key=lambda s: (place.get(s.scenario, -1), place.get(s.system, -1), s.run)):
        table.setdefault(each.scenario, {}).setdefault(each.system, []).append(each)
    return table


def fleet_rows(table: Table) -> list[FleetRow]:
    """Return a row for each scenario and system."""
    return [_fleet_row(runs, next(iter(systems.values()))) for systems in table.values() for runs in systems.values()]


def _fleet_row(runs: Runs, first_system: Runs) -> FleetRow:
    def mean(figure: Callable[[Sample], float]) -> float | None:
        return rounded(fmean(map(figure, runs)))

    records = [each for run in runs for each in run.records]
    twins = (pair for a, b in _pairs(runs, first_system) for pair in zip(a.records, b.records, strict=True))
    equal = [a.output == b.output for a, b in twins if len(_served((a, b))) == 2]
    return FleetRow(
        workload=runs[0].scenario,
        system=runs[0].system,
        runs=len(runs),
        requests=len(records),
        failed=len(records) - len(_served(records)),
        requests_per_s=mean(_requests_per_s),
        ttft_mean_ms=mean(FIGURES["ttft_mean"]),
        ttft_p50_ms=mean(lambda run: percentile(_ttfts_ms(run), 50)),
        ttft_p95_ms=mean(FIGURES["ttft_p95"]),
        ttft_p99_ms=mean(lambda run: percentile(_ttfts_ms(run), 99)),
        floor_ms=mean(_floor_ms),
        computed_share=mean(_computed_share),
        cpu_s=mean(lambda run: sum(run.cpu_s.values()) or math.nan),
        cpu_busy=rounded(max(run.cpu_busy or math.nan for run in runs)),
        equal_share=rounded(ratio(sum(equal), len(equal))),
    )


def _floor_ms(sample: Sample) -> float:
    served = _served(sample.records)
    return 1e3 * fmean(map(new_s, served)) if served and sample.cpu_busy is not None else math.nan


def new_s(record: Record) -> float:
    """Return the simulated GPU's time for the tokens of a request that no cache could have."""
    return prefill_s(record, max(record.cached_tokens, record.prompt_tokens - record.new_tokens))


def prefill_s(record: Record, cached_tokens: int) -> float:
    """Return the simulated GPU's time for the rest of a prompt."""
    return pace.step_s([(cached_tokens, record.prompt_tokens - cached_tokens)])


def ratio_rows(table: Table) -> Iterator[RatioRow]:
    """Compare each system that has a part of p2pkv with the best rival for each figure. p2pkv behind another router
    is compared with offloading, and a repeated system with its first measurement.
    """
    for systems in table.values():
        rivals = [runs for name, runs in systems.items() if is_rival(name)]
        for name, own in systems.items():
            others = [] if is_rival(name) else rivals
            if name.endswith(AGAIN):
                others = [runs for other, runs in systems.items() if other + AGAIN == name]
            elif name.partition(AT_VERSION)[0].partition("+")[0] == P2PKV:
                others = [runs for runs in rivals if runs[0].system.startswith("offload")] or rivals
            for figure in FIGURES if others else ():
                rows, sign = [compare(own, other, figure) for other in others], -1 if figure == THROUGHPUT else 1
                yield max(rows, key=lambda row: -math.inf if row.ratio is None else sign * row.ratio)


def compare(own: Runs, other: Runs, figure: str) -> RatioRow:
    """Return the geometric mean of a figure's ratios in the runs in which two systems had the same requests."""
    pairs = _pairs(own, other)
    logs = [math.log(FIGURES[figure](a) / FIGURES[figure](b)) for a, b in pairs]
    mean, margin = fmean(logs or [math.nan]), math.nan
    if math.isnan(mean):
        verdict = "no request served" if pairs else "different requests"
    elif not all(is_valid(each) for pair in pairs for each in pair):
        verdict = "invalid"
    elif len(logs) == 1:
        verdict = "one run"
    else:
        margin = student_t(len(logs)) * stdev(logs) / math.sqrt(len(logs))
        verdict = "level" if abs(mean) <= margin else "better" if (mean > 0) == (figure == THROUGHPUT) else "worse"
    middle, low, high = (rounded(math.exp(mean + each)) for each in (0.0, -margin, margin))
    names = {"scenario": own[0].scenario, "system": own[0].system, "over": other[0].system}
    return RatioRow(**names, figure=figure, ratio=middle, low=low, high=high, verdict=verdict)


def _pairs(own: Runs, other: Runs) -> list[tuple[Sample, Sample]]:
    return [(a, b) for a in own for b in other if a.requests == b.requests]


def targets(rows: Sequence[FleetRow], ratios: Sequence[RatioRow]) -> Iterator[Target]:
    """Yield the project's targets that can be checked with the systems that were measured."""
    failed = sum(row.failed for row in rows if row.workload != "death")
    yield at_most("fleet.failed", failed, 0, "requests", "failed requests of all systems, unless a node dies")
    if busy := [row.cpu_busy for row in rows if row.cpu_busy is not None]:
        yield at_most("fleet.cpu_busy", max(busy), CPU_BUSY_MAX, "share", "busy CPUs in the busiest run")
    for row in ratios:
        name = f"fleet.{row.scenario}.{row.system}.{row.figure}"
        # Behind another router, the goal is relative to offloading, which a run may lack.
        has_its_rival = row.system == ROUTED or row.over.startswith("offload")
        if name in goals.FLEET and has_its_rival:
            value = math.nan if row.ratio is None or row.verdict == "invalid" else row.ratio
            what = f"{row.scenario}: {row.figure} of {row.system} vs. {row.over} ({row.verdict})"
            yield goals.FLEET[name].check(name, value, what)
