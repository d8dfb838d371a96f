"""Runs the fleet benchmark on each system in turn, and writes the report and its plots."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from p2pkv.bench.fleet import changes, measure, plot, results
from p2pkv.bench.fleet.aiperf import Frontend
from p2pkv.bench.fleet.changes import Changes, Timeline
from p2pkv.bench.fleet.measure import Measurement
from p2pkv.bench.fleet.results import ResultDirectory
from p2pkv.bench.fleet.workloads import Phase, Shape
from p2pkv.bench.harness.progress import Progress
from p2pkv.bench.harness.report import Overrides, Report, make_report
from p2pkv.errors import InvalidArgument

PERIOD_S: Final = 16.0
QUICK_PERIOD_S: Final = 4.0
ON_CPUS: Final = "Measured on CPUs, whose slow prefill exaggerates the gains in throughput and TTFT."


class RunningSystem(NamedTuple):
    """A system that serves requests.

    Attributes:
        engines: every engine, or else ``frontend``.
        cpu_seconds: a function that returns the system's CPU time so far, if that can be measured.
        changes: a function that starts a fleet to be measured under change, given a directory for its logs.
        computed_tokens: a function that returns the tokens computed so far by cause, if the system counts them.
    """

    frontend: Frontend
    engines: Frontend
    cpu_seconds: Callable[[], float] | None = None
    changes: Callable[[Path], AbstractContextManager[Changes]] | None = None
    computed_tokens: Callable[[], Counter[str]] = Counter


Starter = Callable[[], AbstractContextManager[RunningSystem]]


def run(
    systems: Mapping[str, Starter],
    shape: Shape,
    phases: Sequence[Phase],
    out: ResultDirectory,
    *,
    note: str,
    overrides: Overrides | None = None,
    quick: bool,
    progress: Progress,
) -> Report:
    """Measure each system, and compare them with those that ``out`` has already. ``note`` is printed on the plot."""
    for number, (name, start) in enumerate(systems.items(), start=1):
        progress.say(f"{name} ({number} of {len(systems)}): starting")
        with start() as system:
            if others := {each.model for each in out.measurements} - {"", (model := system.frontend.model)}:
                progress.say(f"warning: {name} serves {model!a}, but is compared with {min(others)!a}")
            measure.warm_up(system.engines, shape)
            directory = out.path / name / "workloads"
            samples = measure.replay_workloads(
                name, system.frontend, shape, phases, directory, progress, system.cpu_seconds, system.computed_tokens
            )
            out.save(Measurement(name, shape, samples, None, model))
        # Each run ends with a dead node, so it needs a fleet of its own.
        done, period_s = list[Timeline](), QUICK_PERIOD_S if quick else PERIOD_S
        while system.changes is not None and len(done) < shape.runs:
            directory = out.path / name / f"changes-{len(done) + 1}"
            with system.changes(directory.with_name(f"{directory.name}-logs")) as fleet:
                done.append(changes.replay(name, fleet, shape, len(done), directory, progress, period_s))
            out.save(Measurement(name, shape, samples, done[0], model, done[1:]))
    rows = results.fleet_rows(out.measurements)
    timelines = {each.system: [each.timeline, *each.later_timelines] for each in out.measurements if each.timeline}
    plots = {
        "fleet.svg": plot.bars(rows, note),
        "fleet-changes.svg": plot.hit_rates(timelines, [row.system for row in rows]) if timelines else "",
    }
    _write_plots(out.path, plots, progress)
    if note:
        progress.say(note)
    periods = [row for name, each in timelines.items() for row in results.change_rows(name, each)]
    runs = list(results.run_rows(out.measurements))
    targets = [*results.targets(rows), *results.run_targets(runs)]
    return make_report("fleet", [*rows, *runs, *periods], targets, quick=quick, overrides=overrides)


def _write_plots(directory: Path, plots: Mapping[str, str], progress: Progress) -> None:
    for name, svg in plots.items():
        if svg:
            (directory / name).write_text(svg, encoding="utf-8")
            progress.say(f"wrote {directory / name}")
        else:
            (directory / name).unlink(missing_ok=True)  # of an earlier run


def parse_engines(settings: Sequence[str]) -> dict[str, list[str]]:
    """Parse values of the form ``NAME=URL,URL`` into each system's base URLs.

    Raises:
        InvalidArgument: a value has another form, or a name is repeated.
    """
    hint = "Write it as --engines p2pkv=http://10.0.0.5:8000,http://10.0.0.6:8000."
    found = {}
    for setting in settings:
        name, _, listed = (part.strip() for part in setting.partition("="))
        urls = [_base_url(url) for url in listed.replace(",", " ").split()]
        if not results.NAME.fullmatch(name) or not urls or not all(urls):
            raise InvalidArgument("--engines needs a short name and URLs without a password", hint=hint)
        if name in found:
            raise InvalidArgument("--engines has a name twice", name=name, hint=hint)
        found[name] = urls
    return found


def _base_url(text: str) -> str:
    """Return a URL without ``/v1`` or ``/v1/completions``, or "" if it is invalid."""
    url = text.rstrip("/").removesuffix("/completions").removesuffix("/v1")
    url = url if "://" in url else f"http://{url}"
    try:
        parts = urlsplit(url)
        valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0 and "@" not in parts.netloc
    except ValueError:
        return ""
    return url if valid else ""
