"""Turns the measurements of several systems into a report, and keeps them in a directory with their plots."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import Final

import msgspec

from p2pkv.bench.fleet.aiperf import Record
from p2pkv.bench.fleet.changes import PERIODS, RESTART, ROLL, Timeline
from p2pkv.bench.fleet.measure import Measurement, Sample
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.bench.harness.report import Row, Target, at_least, at_most, percentile, ratio, rounded
from p2pkv.config.files import read_limited
from p2pkv.errors import InvalidArgument

FILE_BYTES_MAX: Final = 256 << 20
ALONE: Final = "vllm"
P2PKV: Final = "p2pkv"
ROUTED: Final = "p2pkv-router"
NOT_APPLICABLE: Final = {RESTART: "no coordinator", ROLL: "no daemon"}
NAME: Final = re.compile(r"\w[\w.+-]{0,39}", re.ASCII)


class FleetRow(Row, frozen=True, kw_only=True):
    """One system on one workload. ``requests`` and ``failed`` are totals, and the other figures medians of the runs.

    Attributes:
        computed_share: the share of prompt tokens that the engines did not report as cached.
        cpu_s: the CPU time of the engines, caches, coordinator and router, without the client.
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
    ttft_p99_ms: float | None
    computed_share: float | None
    cpu_s: float | None
    equal_share: float | None


class RunRow(Row, frozen=True, kw_only=True):
    """One run of one system on one workload. All systems get the same prompts in a run.

    Attributes:
        computed_tokens: the prompt tokens that the engines did not report as cached.
        by_cause: the same tokens as p2pkv's agents count them, and those that were computed again after a preemption.
    """

    run_of: str
    run: int
    system: str
    prompt_tokens: int
    computed_tokens: int
    by_cause: dict[str, int]


class ChangeRow(Row, frozen=True, kw_only=True):
    """The requests of all runs that ended in the period after an event, or in the period before the first event."""

    system: str
    period: str
    runs: int
    seconds: float
    requests: int
    failed: int
    hit_rate: float | None
    ttft_max_ms: float | None


def served(records: Sequence[Record]) -> list[Record]:
    """Return the records of the requests that did not fail."""
    return [each for each in records if each.ttft_s is not None]


def hit_rate(records: Sequence[Record]) -> float:
    """Return the share of prompt tokens that were cached, or NaN if there were none."""
    return ratio(sum(each.cached_tokens for each in records), sum(each.prompt_tokens for each in records))


def fleet_rows(measurements: Sequence[Measurement]) -> list[FleetRow]:
    """Return a row for each workload and system."""
    first = measurements[0].samples
    expected = {each.number: each.output for sample in first for each in served(sample.records)}
    return [
        _fleet_row(measurement.system, [each for each in measurement.samples if each.workload == workload], expected)
        for workload in dict.fromkeys(sample.workload for sample in first)
        for measurement in measurements
    ]


def _fleet_row(system: str, runs: Sequence[Sample], expected: dict[int, str]) -> FleetRow:
    def typical(figure: Callable[[Sample], float]) -> float | None:
        values = [figure(run) if served(run.records) else math.nan for run in runs]
        return None if any(map(math.isnan, values)) else rounded(median(values))

    def seconds(run: Sample) -> float:
        return max(each.ended_at for each in run.records) - min(each.sent_at for each in run.records)

    records = [each for run in runs for each in run.records]
    equal = [each.output == expected[each.number] for each in served(records) if each.number in expected]
    return FleetRow(
        workload=runs[0].workload,
        system=system,
        runs=len(runs),
        requests=len(records),
        failed=len(records) - len(served(records)),
        requests_per_s=typical(lambda run: len(served(run.records)) / seconds(run)),
        ttft_mean_ms=typical(lambda run: fmean(_ttfts_ms(run.records))),
        ttft_p50_ms=typical(lambda run: percentile(_ttfts_ms(run.records), 50)),
        ttft_p99_ms=typical(lambda run: percentile(_ttfts_ms(run.records), 99)),
        computed_share=typical(lambda run: 1 - hit_rate(run.records)),
        cpu_s=typical(lambda run: math.nan if run.cpu_s is None else run.cpu_s),
        equal_share=rounded(ratio(sum(equal), len(equal))),
    )


def _ttfts_ms(records: Sequence[Record]) -> list[float]:
    return [each.ttft_s * 1e3 for each in records if each.ttft_s is not None]


def run_rows(measurements: Sequence[Measurement]) -> Iterator[RunRow]:
    """Yield a row for each run and system."""
    runs = Counter[str]()
    for samples in zip(*(each.samples for each in measurements), strict=True):
        runs[samples[0].workload] += 1
        for measurement, sample in zip(measurements, samples, strict=True):
            yield RunRow(
                run_of=sample.workload,
                run=runs[sample.workload],
                system=measurement.system,
                prompt_tokens=sum(each.prompt_tokens for each in sample.records),
                computed_tokens=sum(each.prompt_tokens - each.cached_tokens for each in sample.records),
                by_cause=sample.causes,
            )


def run_targets(rows: Sequence[RunRow]) -> Iterator[Target]:
    """Yield a target for p2pkv's worst run of each repeated workload, which a median hides."""
    ratios: dict[str, list[float]] = {}
    others = [row for row in rows if row.system not in (P2PKV, ROUTED) and row.computed_tokens]
    for own in (row for row in rows if row.system == P2PKV):
        if same := [row.computed_tokens for row in others if (row.run_of, row.run) == (own.run_of, own.run)]:
            ratios.setdefault(own.run_of, []).append(own.computed_tokens / min(same))
    for workload, each in ratios.items():
        if len(each) > 1:
            what = f"{workload}: prompt tokens that p2pkv computes in its worst run vs. the best other system"
            yield at_most(f"fleet.{workload}.worst_run_over_best", max(each), 1.0, "x", what)


def change_rows(system: str, runs: Sequence[Timeline]) -> Iterator[ChangeRow]:
    """Yield a row for each period, including those in which the system had nothing to restart."""
    for period in filter(runs[0].seconds, PERIODS):
        records = [each for run in runs for each in run.ended_in(period)]
        yield ChangeRow(
            system=system,
            period=period if period in runs[0].events else NOT_APPLICABLE.get(period, period),
            runs=len(runs),
            seconds=round(sum(run.seconds(period) for run in runs), 1),
            requests=len(records),
            failed=len(records) - len(served(records)),
            hit_rate=rounded(hit_rate(records)),
            ttft_max_ms=rounded(percentile(_ttfts_ms(records), 100)),
        )


def targets(rows: Sequence[FleetRow]) -> Iterator[Target]:
    """Yield the project's targets that can be checked with the systems that were measured."""
    yield at_most("fleet.failed", sum(row.failed for row in rows), 0, "requests", "failed requests of all systems")
    for workload in dict.fromkeys(row.workload for row in rows):
        by_system = {row.system: row for row in rows if row.workload == workload}
        own, routed, alone = (by_system.get(name) for name in (P2PKV, ROUTED, ALONE))
        others = [row for name, row in by_system.items() if name not in (P2PKV, ROUTED)]
        name = f"fleet.{workload}"
        if own and others:
            best = min(row.computed_share or math.inf for row in others)
            what = f"{workload}: prompt tokens that p2pkv computes vs. the best other system"
            yield at_most(f"{name}.computed_over_best", ratio(own.computed_share, best), 1.0, "x", what)
        if routed and others and workload.startswith("agentic"):
            best = min(row.ttft_mean_ms or math.inf for row in others)
            what = f"{workload}: mean TTFT of p2pkv with its router vs. the best other system"
            yield at_most(f"{name}.ttft_over_best", ratio(routed.ttft_mean_ms, best), 0.8, "x", what)
        if own and alone and workload.startswith("long-"):
            throughput, ttft = (
                ratio(own.requests_per_s, alone.requests_per_s),
                ratio(own.ttft_mean_ms, alone.ttft_mean_ms),
            )
            yield at_least(
                f"{name}.throughput_over_vllm", throughput, 6.4, "x", f"{workload}: throughput of p2pkv vs. vLLM alone"
            )
            yield at_most(f"{name}.ttft_over_vllm", ttft, 0.1, "x", f"{workload}: mean TTFT of p2pkv vs. vLLM alone")


class ResultDirectory:
    """The output directory. Each system's measurement is saved at once, so that a later failure does not lose it.

    Args:
        add: whether to keep the measurements that the directory has. Otherwise the first new one replaces them, and
            they are kept as ``measurements.previous.json``.

    Raises:
        InvalidArgument: the directory cannot be used, or its measurements are of other workloads.
    """

    def __init__(self, path: Path, shape: Shape, *, add: bool) -> None:
        self.path, self._file = path, path / "measurements.json"
        self.measurements: list[Measurement] = []
        try:
            path.mkdir(parents=True, exist_ok=True)
            if add and self._file.exists():
                text = read_limited(self._file, "the measurements file", FILE_BYTES_MAX)
                self.measurements = msgspec.json.decode(text, type=list[Measurement])
        except (OSError, msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise InvalidArgument("cannot use the output directory", path=path, reason=error) from error
        if add and not self.measurements:
            raise InvalidArgument("there are no measurements to add to", path=path, hint="Check --out, or omit --add.")
        if other := next((each.shape for each in self.measurements if each.shape != shape), None):
            saved = {name: value for name, value in vars(other).items() if value != getattr(shape, name)}
            hint = "Pass these values as before, or omit --add."
            raise InvalidArgument("the saved measurements are of other workloads", **saved, hint=hint)

    def save(self, measurement: Measurement) -> None:
        """Add a measurement, or replace that of the same system."""
        if not self.measurements and self._file.exists():
            self._file.replace(self._file.with_suffix(".previous.json"))
        by_system = {each.system: each for each in (*self.measurements, measurement)}
        self.measurements = list(by_system.values())
        partial = self._file.with_suffix(".part")
        partial.write_bytes(msgspec.json.encode(self.measurements))
        partial.replace(self._file)
