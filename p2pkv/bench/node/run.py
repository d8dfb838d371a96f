"""Runs the cases of ``p2pkv bench node``, and reports them beside their limits and targets."""

from __future__ import annotations

import importlib.util
import math
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.bench.harness import goals
from p2pkv.bench.harness.child import start_module
from p2pkv.bench.harness.progress import Progress
from p2pkv.bench.harness.report import Report, Row, Target, at_least, at_most, make_report, percentile, ratio, rounded
from p2pkv.bench.node.cases import CASES, SOURCES, Case, Measured, Workload
from p2pkv.bench.node.cell import SIMULATED, WRITE_THROUGH
from p2pkv.bench.node.simulated import preload
from p2pkv.errors import InvalidArgument, Unavailable
from p2pkv.extras import install_hint
from p2pkv.launch.child import ProcessFailed

OVERRIDES: Final = {
    "agents": SIMULATED,
    "agents that fill storage": WRITE_THROUGH,
    "holder of the GPU pages": {"save": "false"},
}
CASE_TIMEOUT_S: Final = 900.0
DRIVER_HANDLES: Final = 1 << 19
"""The handles that NVIDIA's driver has for all mappings and allocations of a node."""


class NodeRow(Row, frozen=True, kw_only=True):
    """A figure beside the limit of a simulated device. ``value`` is the median sample, or None if the case failed."""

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


def run(sources: Sequence[str] = (), *, storage: Path | None = None, quick: bool = False, name: str = "node") -> Report:
    """Measure the given sources, by default all. The simulated storage keeps its metadata in ``storage``.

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
        for number, case in enumerate(cases, 1):
            progress.say(f"{number} of {len(cases)}: {case.title}, TP{case.ranks}, on simulated devices")
            try:
                results[case] = _measure(case, library, storage, quick=quick)
            except ProcessFailed as error:
                progress.say(f"error: cannot measure {case.name}: {error}")
                results[case] = Measured()
            for row, _ in _figures(case, results[case]):
                if row.value is not None:
                    progress.say(f"  {row.case}: {row.value:g} of {row.simulated_limit:g} {row.unit}")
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


def _measure(case: Case, library: Path, storage: Path | None, *, quick: bool) -> Measured:
    # This process owns all directories, so that an interrupted case leaves no files.
    with tempfile.TemporaryDirectory(prefix="p2pkv-bench-", dir=storage) as name:
        directory = Path(name).absolute()
        variables = preload.environment(library, directory) | {"TMPDIR": str(library.parent)}
        child = start_module("node.measure", case.name, "quick" if quick else "full", str(directory), env=variables)
        try:
            return msgspec.json.decode(child.line(CASE_TIMEOUT_S), type=Measured)
        finally:
            child.kill()


def report(results: Mapping[Case, Measured], *, name: str = "node", quick: bool = False) -> Report:
    """Return the rows and targets of the measured cases."""
    rows = []
    targets = []
    for case, measured in results.items():
        for row, target in _figures(case, measured):
            rows.append(row)
            if target is not None:
                targets.append(target)
    targets += _validity(results)
    return make_report(name, rows, targets, quick=quick, overrides=OVERRIDES)


def _figures(case: Case, measured: Measured) -> Iterator[tuple[NodeRow, Target | None]]:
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


def _validity(results: Mapping[Case, Measured]) -> Iterator[Target]:
    """Check that the cases ran, took the paths that they name, and stayed within their devices' limits."""
    failed_cases = sum(measured == Measured() for measured in results.values())
    yield at_most("node.failed_cases", failed_cases, 0, "cases", "could not be measured")
    timed = {case: measured for case, measured in results.items() if measured.gb_s}
    if not timed:
        return
    failed_loads = sum(measured.gb_s.count(0) for measured in timed.values())
    yield at_most("node.failed_loads", failed_loads, 0, "loads", "ended before all blocks had arrived")
    least = min(measured.from_source or 0.0 for measured in timed.values())
    yield at_least("node.from_source", least, 1, "of the blocks", "took the case's path, in the worst case")
    highest = max(1e9 * max(measured.gb_s) / case.bottleneck()[1] for case, measured in timed.items())
    yield at_most("node.of_limit", highest, 1, "x", "the fastest sample, relative to its simulated device's limit")
