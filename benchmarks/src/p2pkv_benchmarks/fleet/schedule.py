"""Measures sweeps on paced engines, as many at a time as this machine's CPUs allow."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from p2pkv.bench.fleet.capacity.run import Sweep
from p2pkv.bench.fleet.points import Point
from p2pkv.bench.fleet.results import CPU_BUSY_MAX, is_valid
from p2pkv.bench.progress import Progress
from p2pkv.errors import P2PKVError, Unavailable
from p2pkv.launch.child import ProcessFailed
from p2pkv_benchmarks.fleet import lanes, systems
from p2pkv_benchmarks.fleet.sweeps import measure as measure_sweep
from p2pkv_benchmarks.paced.caches import CACHES
from p2pkv_benchmarks.paced.engines import Launcher

CPU_MARGIN: Final = 1.15
"""The factor by which a fleet may need more CPU time than at the first point. Later points have more sessions."""
SCHEDULED_HOSTS_PER_CPU: Final = 5
"""Counts tolerate busy CPUs, unless a fleet falls behind. Six hosts of a hybrid model need almost one CPU."""


class _Broken(NamedTuple):
    """The error of a fleet that broke. Overload can crash a system, which should not end the others' sweeps."""

    message: str
    hint: str


class Concurrency:
    """The number of fleets to run at once. It is one, until a point has shown how much CPU time a fleet needs."""

    def __init__(self, fleets_max: int) -> None:
        self._fleets_max = fleets_max
        self._fleets: int | None = None
        self.was_shared = False

    def __call__(self) -> int:
        """Return the number of fleets that may run now."""
        return self._fleets or 1

    def observe(self, point: Point) -> None:
        """Derive the number from the first point, and lower it after each point that found the CPUs too busy."""
        if self._fleets is None:
            needed_share = CPU_MARGIN * (point.cpu_busy or 1.0)
            self._fleets = max(1, min(self._fleets_max, int(CPU_BUSY_MAX / needed_share)))
            self.was_shared = self._fleets > 1
            Progress().say(f"{point.scenario}: fleets at a time: {self._fleets}")
        elif not is_valid(point) and self._fleets > 1:
            self._fleets -= 1
            Progress().say(f"{point.scenario}: the CPUs were too busy; fleets at a time: {self._fleets}")


def measure(sweeps: Sequence[Sweep], launcher: Launcher) -> list[P2PKVError]:
    """Measure and save sweeps, one scenario after another. Return the errors of the fleets that broke."""
    errors: list[P2PKVError] = []
    for _, grouped in itertools.groupby(sweeps, lambda sweep: sweep.regime.name):
        group = list(grouped)
        hosts = group[0].sizing.gpus * group[0].sizing.hosts_per_replica
        if group[0].regime.counts:
            fleets = lanes.count(hosts, SCHEDULED_HOSTS_PER_CPU)
            errors += _measure(group, launcher, None, fleets)
            continue
        concurrency = Concurrency(lanes.count_in_memory(hosts))
        errors += _measure(group, launcher, concurrency)
        if concurrency.was_shared:
            repeated = [sweep for sweep in group if sweep.discard_invalid_points()]
            errors += _measure(repeated, launcher, None)
    return errors


def _measure(
    sweeps: Sequence[Sweep], launcher: Launcher, concurrency: Concurrency | None, fleets: int = 1
) -> list[P2PKVError]:
    by_key = {sweep.key: sweep for sweep in sweeps}
    tasks = []
    for sweep in sweeps:
        busy_waits = CACHES[systems.parse(sweep.system).cache].busy_waits
        tasks.append(lanes.Task(sweep.system, functools.partial(_points, sweep, launcher), busy_waits))
    errors: list[P2PKVError] = []
    with contextlib.closing(lanes.run(tasks, concurrency or (lambda: fleets))) as results:
        for result in results:
            if isinstance(result, _Broken):
                Progress().say(f"error: {result.message}")
                errors.append(ProcessFailed(result.message, hint=result.hint))
                continue
            by_key[result.sweep].record(result)
            if concurrency:
                concurrency.observe(result)
    return errors


def _points(sweep: Sweep, launcher: Launcher) -> Iterator[Point | _Broken]:
    try:
        yield from measure_sweep(sweep, launcher)
    except (ProcessFailed, Unavailable) as error:
        context = "".join(f", {name}: {value}" for name, value in error.context.items())
        yield _Broken(f"{sweep.system}: {error.message}{context}", error.hint)
