"""The rows that only the samples of paced engines have."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from statistics import fmean

from p2pkv.bench.fleet.names import AT_VERSION
from p2pkv.bench.fleet.results import FIGURES, RatioRow, Table, compare, new_s, prefill_s
from p2pkv.bench.report import Row


class SlowRow(Row, frozen=True, kw_only=True):
    """The mean TTFT of the slowest tenth of the requests on paced engines, by what they waited for.

    Attributes:
        new_ms: the GPU time for their new tokens, which no cache saves.
        recomputed_ms: the GPU time for tokens that had been computed before.
        waiting_ms: the rest: other requests, loads and the router.
        by_cause: the computed tokens of all requests, as p2pkv's agents count them.
    """

    slowest_of: str
    system: str
    new_ms: int
    recomputed_ms: int
    waiting_ms: int
    by_cause: dict[str, int]


def slow_rows(table: Table) -> Iterator[SlowRow]:
    """Yield a row for each scenario and system that ran on paced engines."""
    for runs in (runs for systems in table.values() for runs in systems.values() if runs[0].cpu_busy is not None):
        served = (each for run in runs for each in run.records if each.ttft_s is not None)
        records = sorted(served, key=lambda each: each.ttft_s or 0.0)
        if slow := records[len(records) * 9 // 10 :]:
            computed_s = fmean(prefill_s(each, each.cached_tokens) for each in slow)
            mean_new_s = fmean(map(new_s, slow))
            yield SlowRow(
                slowest_of=runs[0].scenario,
                system=runs[0].system,
                new_ms=round(mean_new_s * 1e3),
                recomputed_ms=round((computed_s - mean_new_s) * 1e3),
                waiting_ms=round((fmean(each.ttft_s or 0.0 for each in slow) - computed_s) * 1e3),
                by_cause=dict(sum((Counter(run.causes) for run in runs), Counter[str]()).most_common()),
            )


def baseline_rows(table: Table) -> Iterator[RatioRow]:
    """Compare each system with its other versions."""
    for systems in table.values():
        for name, baseline in systems.items():
            current, _, version = name.partition(AT_VERSION)
            if version and current in systems:
                yield from (compare(systems[current], baseline, figure) for figure in FIGURES)
