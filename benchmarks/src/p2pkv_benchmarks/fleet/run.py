"""Runs the fleet benchmark on paced engines."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from p2pkv.bench.fleet import pace, results
from p2pkv.bench.fleet.capacity.regimes import Regime
from p2pkv.bench.fleet.capacity.run import Options, Sweep
from p2pkv.bench.fleet.capacity.run import plan as plan_sweeps
from p2pkv.bench.fleet.names import AGAIN, P2PKV, ROUTED, Connector
from p2pkv.bench.fleet.records import ResultDirectory
from p2pkv.bench.fleet.run import Additions, save
from p2pkv.bench.fleet.scenarios import Hardware, Scenario
from p2pkv.bench.fleet.selection import Selection
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Row, Target
from p2pkv.errors import Unavailable
from p2pkv_benchmarks.fleet import counts, lanes, schedule, systems, targets
from p2pkv_benchmarks.fleet.deployment import Job
from p2pkv_benchmarks.fleet.regimes import PACED, SINGLE_POINTS
from p2pkv_benchmarks.fleet.results import baseline_rows, slow_rows
from p2pkv_benchmarks.fleet.systems import System
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.harness.baseline import Baseline, find_baseline
from p2pkv_benchmarks.paced import caches, engines

INVALID_MAX: Final = 16
"""Number of invalid samples at which the running fleets stop, and the benchmark continues with fewer at a time."""


class PacedFleets:
    """The systems that ``--system`` names, or the default ones. It implements :class:`p2pkv.bench.fleet.run.Fleets`.

    Raises:
        InvalidArgument: a system is unknown, or the systems do not match the baseline.
    """

    regimes: Sequence[Regime] = PACED

    def __init__(self, names: Sequence[str], baseline: Path | None, replicas: int) -> None:
        self._systems = list(dict.fromkeys(map(systems.parse, names)))
        self._baseline = find_baseline(baseline) if baseline else None
        self._replicas = replicas
        systems.require_baseline(self._systems, self._baseline)

    def measure(self, chosen: Selection, options: Options, out: ResultDirectory) -> None:
        """Start a fleet of each system, and run the chosen scenarios on it."""
        sweeps = plan_sweeps(chosen.regimes, [system.name for system in self._systems], options, out)
        jobs = plan(self._systems, chosen.scenarios, options.shape, self._replicas, options.connector)
        if options.resume:
            jobs = unfinished(jobs, out)
        on_paced_engines(jobs, out, sweeps, self._baseline)

    def additions(self, out: ResultDirectory, order: Sequence[str]) -> Additions:
        """Return the rows and targets that need paced engines, and a note on what was simulated."""
        paced = {measured.system for measured in out.measurements if measured.cpu_busy is not None}
        versions = {name: caches.CACHES[systems.parse(name).cache].vllm for name in sorted(paced)}
        older = {name: {"engine": vllm.name} for name, vllm in versions.items() if vllm != engines.NEWEST}
        note = f"The GPU's time is simulated, at the pace of {pace.GPU}." if paced else ""
        note += "".join(f" {name} ran on {versions[name].name}." for name in older)
        table = results.tabulate(out.samples, [*order, *systems.DEFAULT])
        rows: list[Row] = [*slow_rows(table), *baseline_rows(table)]
        checks: list[Target] = []
        if out.sizing:
            rows += counts.rows(out.points, out.sizing)
            checks += targets.targets(out.points, out.sizing)
            checks += counts.targets(out.points)
        return Additions(list(systems.DEFAULT), SINGLE_POINTS, note, older, rows, checks)


def plan(
    chosen: Sequence[System], scenarios: Sequence[Scenario], shape: Shape, replicas: int, connector: Connector
) -> list[Job]:
    """Return a job for each run, hardware and system. Without ``chosen`` systems, the default ones run."""
    # Fleets that start together have their peaks of CPU use together, so the heaviest starts beside the lightest.
    default = {systems.parse(name): systems.DEFAULT[name] for name in (ROUTED, *systems.DEFAULT)}
    limits = dict.fromkeys(chosen, ()) or default
    jobs = []
    for run, hardware, (system, only) in itertools.product(range(1, shape.runs + 1), Hardware, limits.items()):
        if own := [each for each in scenarios if each.hardware is hardware and (each.name in only or not only)]:
            jobs.append(Job(system, own, run, shape, replicas, connector))
    return [job for job in jobs if chosen or shape.runs > 1 or not job.system.name.endswith(AGAIN)]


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
    for program in {system.router.program for system in needed} - {P2PKV}:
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
            save(sample, number, total, out)
            if results.is_valid(sample) or sample.system in alone:
                done.add((sample.system, sample.scenario, sample.run))
            elif number - len(done) >= INVALID_MAX:
                break
    left = _without(jobs, done)
    if left and fewer:
        Progress().say(f"the CPUs were too busy; fleets left to run: {len(left)}, up to {fewer} at a time")
        run_jobs(left, fewer, launcher, out)
