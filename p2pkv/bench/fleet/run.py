"""Runs the fleet benchmark on the user's engines or on paced ones, and writes the report and its plot."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
from collections.abc import Sequence
from typing import Final

from p2pkv.bench.fleet import endpoints, lanes, plot, results, systems
from p2pkv.bench.fleet.deployment import Job
from p2pkv.bench.fleet.records import ResultDirectory, Sample
from p2pkv.bench.fleet.scenarios import Hardware, Scenario
from p2pkv.bench.fleet.systems import System
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.bench.harness import netns
from p2pkv.bench.harness.progress import Progress
from p2pkv.bench.harness.report import Report, make_report
from p2pkv.bench.paced import caches, engines, pace
from p2pkv.bench.paced.client import Frontend
from p2pkv.errors import Unavailable
from p2pkv.launch.engine import Connector

INVALID_MAX: Final = 16
"""Number of invalid samples at which the running fleets stop, and the benchmark continues with fewer at a time."""


def on_endpoints(
    settings: Sequence[str], model: str, scenarios: Sequence[Scenario], shape: Shape, out: ResultDirectory
) -> None:
    """Measure the systems that ``--engines`` names, after checking that all of them respond."""
    key, named = os.environ.get("OPENAI_API_KEY", "").strip(), endpoints.parse_engines(settings)
    frontends = {name: Frontend(urls, endpoints.served_model(urls, model, key), key) for name, urls in named.items()}
    for name, frontend in frontends.items():
        if others := {each.model for each in out.samples} - {frontend.model}:
            Progress().say(f"warning: {name} serves {frontend.model!a}, but is compared with {min(others)!a}")
        if any(each.system == name for each in out.samples):
            Progress().say(f"warning: this run replaces earlier results of {name} in the same scenarios")
        Progress().say(f"{name}: warming up")
        for number, sample in enumerate(endpoints.measure(name, frontend, scenarios, shape), start=1):
            _save(sample, number, len(scenarios) * shape.runs, out)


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


def on_paced_engines(jobs: Sequence[Job], out: ResultDirectory) -> None:
    """Run jobs on this machine, after checking that all their systems are installed."""
    if why := netns.unavailable_reason(rates=True):
        hint = "Some of the systems listen on every interface. To measure engines that you run, pass --engines."
        raise Unavailable(f"cannot isolate the nodes in network namespaces: {why}", hint=hint)
    for program in {job.system.router.program for job in jobs} - {systems.P2PKV}:
        systems.find_program(program)
    variables, at_once = caches.environment_for(job.system.cache for job in jobs), lanes.count(jobs[0].replicas)
    Progress().say(f"fleets to run: {len(jobs)}, up to {at_once} at a time; logs are in {out.path / 'logs'}")
    (out.path / "logs").mkdir(exist_ok=True)
    with engines.launcher(out.path / "logs" / "fork-server.log", variables) as launcher:
        run_jobs(jobs, at_once, launcher, out)


def run_jobs(jobs: Sequence[Job], at_once: int, launcher: engines.Launcher, out: ResultDirectory) -> None:
    """Measure jobs. Samples that found the CPUs too busy are measured again, with half as many fleets at a time."""
    fewer, total = min(at_once, len(jobs)) // 2, sum(len(job.scenarios) for job in jobs)
    alone = {job.system.name for job in jobs if not fewer or caches.CACHES[job.system.cache].busy_waits}
    done: set[tuple[str, str, int]] = set()
    with contextlib.closing(lanes.measure(jobs, at_once, launcher, out.path)) as samples:
        for number, sample in enumerate(samples, start=1):
            _save(sample, number, total, out)
            if results.is_valid(sample) or sample.system in alone:
                done.add((sample.system, sample.scenario, sample.run))
            elif number - len(done) >= INVALID_MAX:
                break
    left = [
        job._replace(scenarios=scenarios)
        for job in jobs
        if (scenarios := [each for each in job.scenarios if (job.system.name, each.name, job.run) not in done])
    ]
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
    """Compare all systems that ``out`` has, and write the plot. ``order`` has the names of the scenarios."""
    table = results.tabulate(out.samples, [*order, *systems.DEFAULT])
    rows, ratios = results.fleet_rows(table), list(results.ratio_rows(table))
    paced = any(each.cpu_busy is not None for each in out.samples)
    note = f"The GPU's time is simulated, at the pace of {pace.GPU}." if paced else ""
    versions = {each.system: caches.CACHES[systems.parse(each.system).cache].vllm for each in out.samples if paced}
    older = {name: {"engine": vllm.name} for name, vllm in versions.items() if vllm != engines.NEWEST}
    note += "".join(f" {name} ran on {versions[name].name}." for name in older)
    (out.path / "fleet.svg").write_text(plot.bars(rows, note), encoding="utf-8")
    Progress().say(f"wrote {out.path / 'fleet.svg'}. {note}")
    all_rows = [*rows, *results.slow_rows(table), *ratios]
    return make_report("fleet", all_rows, list(results.targets(rows, ratios)), quick=quick, overrides=older)
