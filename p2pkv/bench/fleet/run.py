"""Runs the fleet benchmark on the user's engines, and writes the report and its plot."""

from __future__ import annotations

import math
import os
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from p2pkv.bench.fleet import endpoints, plot, results
from p2pkv.bench.fleet.capacity import results as capacity
from p2pkv.bench.fleet.capacity.regimes import ON_ENGINES, Regime
from p2pkv.bench.fleet.capacity.run import Options
from p2pkv.bench.fleet.capacity.run import plan as plan_sweeps
from p2pkv.bench.fleet.capacity.targets import ratio_rows as capacity_ratio_rows
from p2pkv.bench.fleet.capacity.targets import targets as capacity_targets
from p2pkv.bench.fleet.client import Frontend
from p2pkv.bench.fleet.names import AGAIN, P2PKV, ROUTED
from p2pkv.bench.fleet.records import ResultDirectory, Sample
from p2pkv.bench.fleet.scenarios import Scenario
from p2pkv.bench.fleet.selection import Selection
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Overrides, Report, Row, Target, make_report


class Additions(NamedTuple):
    """What a kind of fleet adds to the report.

    Attributes:
        single_points: the scenarios whose points are no search for a capacity.
        note: the text below the plots.
    """

    system_order: Sequence[str] = ()
    single_points: Collection[str] = ()
    note: str = ""
    overrides: Overrides | None = None
    rows: Sequence[Row] = ()
    targets: Sequence[Target] = ()


class Fleets(Protocol):
    """The systems that one command measures: :class:`RunningEngines`, or those that p2pkv-benchmarks starts."""

    regimes: Sequence[Regime]
    """The capacity scenarios that these systems can run."""

    def measure(self, chosen: Selection, options: Options, out: ResultDirectory) -> None:
        """Run the chosen scenarios on each system, and save the measurements."""

    def additions(self, out: ResultDirectory, order: Sequence[str]) -> Additions:
        """Return what the report needs besides the comparison. ``order`` has the names of the scenarios."""


class RunningEngines:
    """The systems whose URLs ``--engines`` names."""

    regimes: Sequence[Regime] = (ON_ENGINES,)

    def __init__(self, urls: Mapping[str, Sequence[str]], model: str) -> None:
        self._urls = urls
        self._model = model

    def measure(self, chosen: Selection, options: Options, out: ResultDirectory) -> None:
        """Measure the systems, after checking that all of them respond."""
        sweeps = plan_sweeps(chosen.regimes, list(self._urls), options, out)
        key = os.environ.get("OPENAI_API_KEY", "").strip()
        frontends = {
            name: Frontend(urls, endpoints.served_model(urls, self._model, key), key)
            for name, urls in self._urls.items()
        }
        for name, frontend in frontends.items():
            _run_scenarios(name, frontend, chosen.scenarios, options.shape, out)
        for sweep in sweeps:
            sweep.on_engines(frontends[sweep.system])

    def additions(self, out: ResultDirectory, order: Sequence[str]) -> Additions:
        """Return the order of the systems that the manual's commands name."""
        return Additions(system_order=("vllm", "offload", "mooncake", P2PKV, ROUTED, ROUTED + AGAIN))


def _run_scenarios(
    name: str, frontend: Frontend, scenarios: Sequence[Scenario], shape: Shape, out: ResultDirectory
) -> None:
    other_models = {sample.model for sample in out.samples} - {frontend.model}
    if other_models:
        Progress().say(f"warning: {name} serves {frontend.model!a}, but is compared with {min(other_models)!a}")
    if not scenarios:
        return
    if any(sample.system == name for sample in out.samples):
        Progress().say(f"warning: this run replaces earlier results of {name} in the same scenarios")
    Progress().say(f"{name}: warming up")
    for number, sample in enumerate(endpoints.measure(name, frontend, scenarios, shape), start=1):
        save(sample, number, len(scenarios) * shape.runs, out)


def save(sample: Sample, number: int, total: int, out: ResultDirectory) -> None:
    """Save a sample, and report it."""
    out.save([sample])
    what, ttft_ms = f"{sample.system}, {sample.scenario}, run {sample.run}", results.FIGURES["ttft_mean"](sample)
    outcome = "no request served" if math.isnan(ttft_ms) else f"mean TTFT {ttft_ms:.0f} ms"
    Progress().say(f"{number} of {total} saved: {what}: {outcome}")
    if not results.is_valid(sample):
        Progress().say(f"warning: {what} is invalid: the CPUs were {sample.cpu_busy:.0%} busy")


def report(out: ResultDirectory, order: Sequence[str], fleets: Fleets, *, quick: bool) -> Report:
    """Compare all systems that ``out`` has, and write the plots. ``order`` has the names of the scenarios."""
    additions = fleets.additions(out, order)
    note = additions.note
    rows: list[Row] = []
    targets: list[Target] = []
    plots = {}
    if out.samples:
        table = results.tabulate(out.samples, [*order, *additions.system_order])
        fleet_rows = results.fleet_rows(table)
        ratios = list(results.ratio_rows(table))
        rows += [*fleet_rows, *ratios]
        targets += results.targets(fleet_rows, ratios)
        plots["fleet.svg"] = plot.bars(fleet_rows, note)
    if out.points and out.sizing:
        for warning in capacity.warnings(out.points):
            Progress().say(f"warning: {warning}")
        point_rows = capacity.point_rows(out.points, out.sizing)
        searches = [point for point in out.points if point.scenario not in additions.single_points]
        capacity_rows = capacity.capacity_rows(searches, out.sizing)
        rows += [*point_rows, *capacity_rows, *capacity_ratio_rows(searches, out.sizing)]
        targets += capacity_targets(searches, out.sizing)
        if point_rows:
            plots["capacity.svg"] = plot.sweeps(point_rows, out.sizing, note)
    for name, svg in plots.items():
        (out.path / name).write_text(svg, encoding="utf-8")
        Progress().say(f"wrote {out.path / name}. {note}")
    rows += additions.rows
    targets += additions.targets
    return make_report("fleet", rows, targets, quick=quick, overrides=additions.overrides)
