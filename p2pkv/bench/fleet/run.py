"""Runs the fleet benchmark on the user's engines or on paced ones, and writes the report and its plot."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
from collections.abc import Mapping, Sequence
from typing import Final

from p2pkv.bench.fleet import endpoints, pace, plot, results
from p2pkv.bench.fleet.capacity import results as capacity
from p2pkv.bench.fleet.capacity.run import Sweep
from p2pkv.bench.fleet.capacity.targets import ratio_rows as capacity_ratio_rows
from p2pkv.bench.fleet.capacity.targets import targets as capacity_targets
from p2pkv.bench.fleet.client import Frontend
from p2pkv.bench.fleet.records import ResultDirectory, Sample
from p2pkv.bench.fleet.scenarios import Hardware, Scenario
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, Row, Target, make_report
from p2pkv.errors import Unavailable
from p2pkv.launch.engine import Connector
from p2pkv_benchmarks.fleet import counts, lanes, schedule, systems
from p2pkv_benchmarks.fleet.deployment import Job
from p2pkv_benchmarks.fleet.systems import System
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.harness.baseline import Baseline
from p2pkv_benchmarks.paced import caches, engines

INVALID_MAX: Final = 16
"""Number of invalid samples at which the running fleets stop, and the benchmark continues with fewer at a time."""


def on_endpoints(
    named: Mapping[str, Sequence[str]],
    model: str,
    scenarios: Sequence[Scenario],
    shape: Shape,
    out: ResultDirectory,
    sweeps: Sequence[Sweep] = (),
) -> None:
    """Measure the systems whose URLs ``--engines`` names, after checking that all of them respond."""
    key = os.environ.get("OPENAI_API_KEY", "").strip()
    frontends = {name: Frontend(urls, endpoints.served_model(urls, model, key), key) for name, urls in named.items()}
    for name, frontend in frontends.items():
        other_models = {sample.model for sample in out.samples} - {frontend.model}
        if other_models:
            Progress().say(f"warning: {name} serves {frontend.model!a}, but is compared with {min(other_models)!a}")
        if not scenarios:
            continue
        if any(sample.system == name for sample in out.samples):
            Progress().say(f"warning: this run replaces earlier results of {name} in the same scenarios")
        Progress().say(f"{name}: warming up")
        for number, sample in enumerate(endpoints.measure(name, frontend, scenarios, shape), start=1):
            _save(sample, number, len(scenarios) * shape.runs, out)
    for sweep in sweeps:
        sweep.on_engines(frontends[sweep.system])


def plan(
    chosen: Sequence[System], scenarios: Sequence[Scenario], shape: Shape, replicas: int, connector: Connector
) -> list[Job]:
    """Return a job for each run, hardware and system. Without ``chosen`` systems, the default ones run."""
    # Fleets that start together have their peaks of CPU use together, so the heaviest starts beside the lightest.
    default = {systems.parse(name): systems.DEFAULT[name] for name in (systems.ROUTED, *systems.DEFAULT)}
    limits = dict.fromkeys(chosen, ()) or default
    jobs = []
    for run, hardware, (system, only) in itertools.product(range(1, shape.runs + 1), Hardware, limits.items()):
        if own := [each for each in scenarios if each.hardware is hardware and (each.name in only or not only)]:
            jobs.append(Job(system, own, run, shape, replicas, connector))
    return [job for job in jobs if chosen or shape.runs > 1 or not job.system.name.endswith(systems.AGAIN)]


def unfinished(jobs: Sequence[Job], out: ResultDirectory) -> list[Job]:
    """Return jobs without the scenarios of which ``out`` has a valid sample."""
    return _without(
        jobs, {(sample.system, sample.scenario, sample.run) for sample in out.samples if results.is_valid(sample)}
    )


def _without(jobs: Sequence[Job], done: set[tuple[str, str, int]]) -> list[Job]:
    left = []
    for job in jobs:
        scenarios = [scenario for scenario in job.scenarios if (job.system.name, scenario.name, job.run) not in done]
        if scenarios:
            left.append(job._replace(scenarios=scenarios))
    return left


def on_paced_engines(
    jobs: Sequence[Job], out: ResultDirectory, sweeps: Sequence[Sweep] = (), baseline: Baseline | None = None
) -> None:
    """Run sweeps and jobs on this machine, after checking that all their systems are installed."""
    needed = [*(job.system for job in jobs), *(systems.parse(sweep.system) for sweep in sweeps)]
    if not needed:
        return
    if why := netns.unavailable_reason(rates=True):
        hint = "Some of the systems listen on every interface. To measure engines that you run, pass --engines."
        raise Unavailable(f"cannot isolate the nodes in network namespaces: {why}", hint=hint)
    for program in {system.router.program for system in needed} - {systems.P2PKV}:
        systems.find_program(program)
    variables = caches.environment_for(system.cache for system in needed)
    Progress().say(f"fleets to run: {len(needed)}; logs are in {out.path / 'logs'}")
    (out.path / "logs").mkdir(exist_ok=True)
    with engines.launcher(out.path / "logs" / "fork-server.log", variables) as started:
        launcher = started._replace(baseline=baseline)
        failures = schedule.measure(sweeps, launcher)
        if jobs:
            run_jobs(jobs, lanes.count(jobs[0].replicas), launcher, out)
    if failures:
        Progress().say(f"sweeps that failed: {len(failures)}; the others are saved, and --resume keeps them")
        raise failures[0]


def run_jobs(jobs: Sequence[Job], at_once: int, launcher: engines.Launcher, out: ResultDirectory) -> None:
    """Measure jobs. Samples that found the CPUs too busy are measured again, with half as many fleets at a time."""
    total = sum(len(job.scenarios) for job in jobs)
    fewer = min(at_once, len(jobs)) // 2
    # A fleet that already runs alone would gain nothing from a retry.
    alone = {job.system.name for job in jobs if not fewer or caches.CACHES[job.system.cache].busy_waits}
    done: set[tuple[str, str, int]] = set()
    with contextlib.closing(lanes.measure(jobs, at_once, launcher, out.path)) as samples:
        for number, sample in enumerate(samples, start=1):
            _save(sample, number, total, out)
            if results.is_valid(sample) or sample.system in alone:
                done.add((sample.system, sample.scenario, sample.run))
            elif number - len(done) >= INVALID_MAX:
                break
    left = _without(jobs, done)
    if left and fewer:
        Progress().say(f"the CPUs were too busy; fleets left to run: {len(left)}, up to {fewer} at a time")
        run_jobs(left, fewer, launcher, out)


def _save(sample: Sample, number: int, total: int, out: ResultDirectory) -> None:
    out.save([sample])
    what, ttft_ms = f"{sample.system}, {sample.scenario}, run {sample.run}", results.FIGURES["ttft_mean"](sample)
    outcome = "no request served" if math.isnan(ttft_ms) else f"mean TTFT {ttft_ms:.0f} ms"
    Progress().say(f"{number} of {total} saved: {what}: {outcome}")
    if not results.is_valid(sample):
        Progress().say(f"warning: {what} is invalid: the CPUs were {sample.cpu_busy:.0%} busy")


def report(out: ResultDirectory, order: Sequence[str], *, quick: bool) -> Report:
    """Compare all systems that ``out`` has, and write the plots. ``order`` has the names of the scenarios."""
    paced = {measured.system for measured in out.measurements if measured.cpu_busy is not None}
    versions = {name: caches.CACHES[systems.parse(name).cache].vllm for name in sorted(paced)}
    older = {name: {"engine": vllm.name} for name, vllm in versions.items() if vllm != engines.NEWEST}
    note = f"The GPU's time is simulated, at the pace of {pace.GPU}." if paced else ""
    note += "".join(f" {name} ran on {versions[name].name}." for name in older)
    rows: list[Row] = []
    targets: list[Target] = []
    plots = {}
    if out.samples:
        table = results.tabulate(out.samples, [*order, *systems.DEFAULT])
        fleet_rows = results.fleet_rows(table)
        ratios = list(results.ratio_rows(table))
        over_baseline = list(results.baseline_rows(table))
        rows += [*fleet_rows, *results.slow_rows(table), *ratios, *over_baseline]
        targets += results.targets(fleet_rows, ratios)
        plots["fleet.svg"] = plot.bars(fleet_rows, note)
    if out.points and out.sizing:
        for warning in capacity.warnings(out.points):
            Progress().say(f"warning: {warning}")
        point_rows = capacity.point_rows(out.points, out.sizing)
        capacity_rows = capacity.capacity_rows(out.points, out.sizing)
        rows += [*point_rows, *capacity_rows, *capacity_ratio_rows(out.points, out.sizing)]
        rows += counts.rows(out.points, out.sizing)
        targets += capacity_targets(out.points, out.sizing)
        targets += counts.targets(out.points)
        if point_rows:
            plots["capacity.svg"] = plot.sweeps(point_rows, out.sizing, note)
    for name, svg in plots.items():
        (out.path / name).write_text(svg, encoding="utf-8")
        Progress().say(f"wrote {out.path / name}. {note}")
    return make_report("fleet", rows, targets, quick=quick, overrides=older)
