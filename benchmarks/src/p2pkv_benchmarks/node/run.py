"""Runs the cases of ``p2pkv bench node``, and reports them beside their limits and targets."""

from __future__ import annotations

import contextlib
import importlib.util
import math
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, Row, Target, at_least, at_most, make_report, percentile, ratio, rounded
from p2pkv.errors import InvalidArgument, Unavailable
from p2pkv.extras import install_hint
from p2pkv.launch.child import ProcessFailed
from p2pkv_benchmarks.harness import goals
from p2pkv_benchmarks.harness.baseline import Baseline
from p2pkv_benchmarks.harness.child import start_module
from p2pkv_benchmarks.node.cases import CASES, FULL_SIZE, QUICK_SIZE, SOURCES, Case, Measured, Size, Workload
from p2pkv_benchmarks.node.cell import SIMULATED, WRITE_THROUGH
from p2pkv_benchmarks.node.simulated import preload

OVERRIDES: Final = {
    "agents": SIMULATED,
    "agents that fill storage": WRITE_THROUGH,
    "holder of the GPU pages": {"save": "false"},
}
FAILED_CASES: Final = "node.failed_cases"
CASE_TIMEOUT_S: Final = 900.0
SHARE_OF_LIMIT: Final = 0.8
"""A hit that reaches this share of its device's throughput is fast enough, however long it takes."""
DRIVER_HANDLES: Final = 1 << 19
"""The handles that NVIDIA's driver has for all mappings and allocations of a node."""


class NodeRow(Row, frozen=True, kw_only=True):
    """A figure beside the limit of a simulated device. ``value`` is the median sample, or None if the case failed.

    ``real_time`` is the median with one core per agent, and ``baseline`` has the same by version.
    """

    case: str
    path: str
    ranks: int
    value: float | None
    unit: str
    simulated_limit: float
    device: str
    lowest: float | None = None
    highest: float | None = None
    loop_ms_per_gb: float | None = None
    slowdown: int
    real_time: float | None = None
    baseline: dict[str, float | None]


class HybridRow(Row, frozen=True, kw_only=True):
    """The real time of a hybrid model's hit or prefill, with one core per agent. Medians are None if the case failed.

    Attributes:
        device_ms: the time that the slowest simulated device needs.
        loop_ms: the CPU time of the busiest agent's event loop.
    """

    case: str
    model: str
    path: str
    ranks: int
    median_ms: float | None
    lowest_ms: float | None
    highest_ms: float | None
    device_ms: float | None
    device: str
    loop_ms: float | None
    baseline_ms: dict[str, float | None]
    baseline_loop_ms: dict[str, float | None]


class Runs(NamedTuple):
    """The results of a case: on a slowed clock, in real time, and in real time by the baseline's version."""

    slowed: Measured | None = None
    real_time: Measured | None = None
    baseline: Mapping[str, Measured] = {}

    @property
    def all(self) -> list[Measured]:
        """The runs that were made."""
        return [each for each in (self.slowed, self.real_time, *self.baseline.values()) if each is not None]


def run(
    sources: Sequence[str] = (),
    *,
    storage: Path | None = None,
    quick: bool = False,
    name: str = "node",
    baseline: Baseline | None = None,
) -> Report:
    """Measure the given sources, by default all. The simulated storage keeps its metadata in ``storage``.

    Each run in real time is repeated with the agents and workers of ``baseline``.

    Raises:
        InvalidArgument: a source is unknown, or ``storage`` is not a directory.
        Unavailable: a C compiler or a package is missing.
    """
    cases = _choose(sources)
    if storage is not None and not storage.is_dir():
        raise InvalidArgument(f"{storage} is not a directory")
    progress = Progress()
    results = {}
    with tempfile.TemporaryDirectory(prefix="p2pkv-bench-") as directory:
        library = preload.build(Path(directory))

        def measure(case: Case, clock: str, version: Baseline | None = None) -> Measured:
            try:
                return _measure(case, library, storage, quick=quick, clock=clock, baseline=version)
            except ProcessFailed as error:
                progress.say(f"error: cannot measure {case.name}: {error}")
                return Measured()

        for number, case in enumerate(cases, 1):
            progress.say(f"{number} of {len(cases)}: {case.name}, on simulated devices")
            slowed = None if case.is_hybrid else measure(case, "slowed")
            real_time = measure(case, "real") if case.runs_in_real_time else None
            by_version = {}
            if baseline is not None and case.runs_in_real_time:
                by_version[baseline.version] = measure(case, "real", baseline)
            results[case] = Runs(slowed, real_time, by_version)
            for row in report({case: results[case]}, quick=quick).rows:
                if isinstance(row, NodeRow) and row.value is not None:
                    progress.say(f"  {row.case}: {row.value:g} of {row.simulated_limit:g} {row.unit}")
                elif isinstance(row, HybridRow) and row.median_ms is not None:
                    progress.say(f"  {row.case}: {row.median_ms:g} ms; {row.device} takes {row.device_ms:g}")
    return report(results, name=name, quick=quick)


def _choose(sources: Sequence[str]) -> list[Case]:
    for source in sources:
        if source not in SOURCES:
            raise InvalidArgument(f"unknown source {source!r}", hint=f"Choose from: {', '.join(SOURCES)}.")
    cases = [case for case in CASES if case.source in (sources or SOURCES)]
    needs_obstore = any(case.hardware.has_bucket for case in cases)
    if needs_obstore and importlib.util.find_spec("obstore") is None:
        hint = f"Choose other rows with --source, or run: {install_hint('shared')}"
        raise Unavailable("the S3 rows need obstore", hint=hint)
    return cases


def _measure(
    case: Case, library: Path, storage: Path | None, *, quick: bool, clock: str, baseline: Baseline | None
) -> Measured:
    with contextlib.ExitStack() as exits:
        # This process owns all directories, so that an interrupted case leaves no files.
        directory = Path(exits.enter_context(tempfile.TemporaryDirectory(prefix="p2pkv-bench-", dir=storage)))
        directory = directory.absolute()
        variables = preload.environment(library, directory) | {"TMPDIR": str(library.parent)}
        if baseline is not None:
            variables = exits.enter_context(baseline.environment(variables))
        size = "quick" if quick else "full"
        child = start_module("node.measure", case.name, size, clock, str(directory), env=variables)
        exits.callback(child.kill)
        return msgspec.json.decode(child.line(CASE_TIMEOUT_S), type=Measured)


def report(results: Mapping[Case, Runs], *, name: str = "node", quick: bool = False) -> Report:
    """Return the rows and targets of the measured cases."""
    size = QUICK_SIZE if quick else FULL_SIZE
    rows: list[Row] = []
    targets = []
    hybrid_rows = {}
    for case, runs in results.items():
        if runs.slowed is not None:
            for row, target in _figures(case, runs.slowed, runs):
                rows.append(row)
                if target is not None:
                    targets.append(target)
        elif runs.real_time is not None:
            hybrid_rows[case] = _hybrid_row(case, size, runs.real_time, runs.baseline)
    rows += hybrid_rows.values()
    targets += _hybrid_targets(hybrid_rows)
    targets += _validity(results, size)
    return make_report(name, rows, targets, quick=quick, overrides=OVERRIDES)


def _median_gb_s(measured: Measured | None) -> float | None:
    return None if measured is None else rounded(percentile(measured.gb_s, 50))


def _hybrid_row(case: Case, size: Size, measured: Measured, baseline: Mapping[str, Measured]) -> HybridRow:
    sample_gb = case.replicas * case.prompt(size).arena_bytes / 1e9
    device, bytes_per_s = case.bottleneck(size)

    def time_ms(gb_s: float) -> float | None:
        return rounded(1e3 * ratio(sample_gb, gb_s))

    def loop_ms(run: Measured) -> float | None:
        return rounded(sample_gb * ratio(run.loop_ms_per_gb, 1))

    return HybridRow(
        case=case.name,
        model=case.model.name,
        path=case.title,
        ranks=case.ranks,
        median_ms=time_ms(percentile(measured.gb_s, 50)),
        lowest_ms=time_ms(max(measured.gb_s, default=0)),
        highest_ms=time_ms(min(measured.gb_s, default=0)),
        device_ms=time_ms(bytes_per_s / 1e9),
        device=device,
        loop_ms=loop_ms(measured),
        baseline_ms={version: time_ms(percentile(run.gb_s, 50)) for version, run in baseline.items()},
        baseline_loop_ms={version: loop_ms(run) for version, run in baseline.items()},
    )


def _hybrid_targets(rows: Mapping[Case, HybridRow]) -> Iterator[Target]:
    """Check the most that p2pkv adds to a hit, and how long its saves last after a prefill."""
    hits = []
    prefills = []
    for case, row in rows.items():
        median_ms = row.median_ms or math.inf
        device_ms = row.device_ms or 0
        if case.workload is Workload.PREFILL:
            prefills.append(median_ms - device_ms)
        else:
            hits.append(0 if device_ms >= SHARE_OF_LIMIT * median_ms else median_ms - device_ms)
    checks = (
        ("node.hybrid.hit", hits, f"added by the worst hit that is below {SHARE_OF_LIMIT:g} of its limit"),
        ("node.hybrid.save", prefills, "from the end of a prefill until it is saved, in the worst case"),
    )
    for target_id, added_ms, what in checks:
        if added_ms:
            yield goals.NODE_HYBRID[target_id].check(target_id, max(added_ms), what)


def _figures(case: Case, measured: Measured, runs: Runs) -> Iterator[tuple[NodeRow, Target | None]]:
    def new_row(name: str, path: str, value: float, unit: str, limit: float, device: str) -> NodeRow:
        return NodeRow(
            case=name,
            path=path,
            ranks=case.ranks,
            value=rounded(value),
            unit=unit,
            simulated_limit=limit,
            device=device,
            lowest=rounded(min(measured.gb_s, default=math.nan)),
            highest=rounded(max(measured.gb_s, default=math.nan)),
            loop_ms_per_gb=rounded(ratio(measured.loop_ms_per_gb, 1)),
            slowdown=case.slowdown,
            real_time=_median_gb_s(runs.real_time),
            baseline={version: _median_gb_s(run) for version, run in runs.baseline.items()},
        )

    percent = ratio(measured.percent, 1)
    if case.workload is Workload.REGISTER:
        row = new_row("registration.share", "Arena registered for DMA", percent, "%", 100, "arena")
        yield row, at_least(f"node.{row.case}", percent, 100, row.unit, f"{row.path}, TP{row.ranks}")
        used = 100 * ratio(measured.handles, DRIVER_HANDLES)
        row = new_row("registration.handles", "Driver handles that a whole arena takes", used, "%", 100, "driver")
        yield row, at_most(f"node.{row.case}", used, 25, row.unit, row.path)
    elif case.workload is Workload.OVERFLOW:
        yield new_row(case.name, case.title, percent, "%", 100, "peer's arena"), None
    else:
        device, bytes_per_s = case.bottleneck()
        gb_s = percentile(measured.gb_s, 50)
        row = new_row(case.name, case.title, gb_s, "GB/s", bytes_per_s / 1e9, device)
        target_id = f"node.{row.case}"
        goal = goals.NODE.get(target_id)
        yield row, goal.check(target_id, gb_s, f"{row.path}, TP{row.ranks}") if goal else None


def _validity(results: Mapping[Case, Runs], size: Size) -> Iterator[Target]:
    """Check that the cases ran, took the paths that they name, and stayed within their devices' limits."""
    failed_cases = sum(Measured() in runs.all for runs in results.values())
    yield at_most(FAILED_CASES, failed_cases, 0, "cases", "could not be measured")
    timed = [(case, measured) for case, runs in results.items() for measured in runs.all if measured.gb_s]
    if not timed:
        return
    failed_loads = sum(measured.gb_s.count(0) for _, measured in timed)
    yield at_most("node.failed_loads", failed_loads, 0, "loads", "ended before all blocks had arrived")
    least = min(measured.from_source or 0.0 for _, measured in timed)
    yield at_least("node.from_source", least, 1, "of the blocks", "took the case's path, in the worst case")
    highest = max(1e9 * max(measured.gb_s) / case.bottleneck(size)[1] for case, measured in timed)
    yield at_most("node.of_limit", highest, 1, "x", "the fastest sample, relative to its simulated device's limit")
