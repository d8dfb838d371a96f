"""Measures sweeps on paced engines or on the user's, and saves each point as it ends."""

from __future__ import annotations

import asyncio
import functools
import itertools
import math
import secrets
from collections.abc import Callable, Sequence
from statistics import fmean
from typing import Final, NamedTuple

from msgspec.structs import replace

from p2pkv.bench.fleet import deployment, endpoints, results, systems
from p2pkv.bench.fleet.capacity import search
from p2pkv.bench.fleet.capacity.load import Load, Signals, Window
from p2pkv.bench.fleet.capacity.profile import Profile
from p2pkv.bench.fleet.capacity.regimes import Disruption, Regime
from p2pkv.bench.fleet.capacity.results import is_conclusive, outcomes
from p2pkv.bench.fleet.capacity.users import Population
from p2pkv.bench.fleet.points import Point
from p2pkv.bench.fleet.records import ResultDirectory
from p2pkv.bench.fleet.scenarios import Scenario
from p2pkv.bench.fleet.sizing import HOST_OVER_GPU, Sizing
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.bench.harness.progress import Progress
from p2pkv.bench.paced import pace
from p2pkv.bench.paced.client import Frontend
from p2pkv.bench.paced.engines import Launcher
from p2pkv.errors import InvalidArgument
from p2pkv.launch.engine import Connector
from p2pkv.launch.procfs import BusyMeter

FULL_CACHES: Final = 1 + 1 / HOST_OVER_GPU
"""The tokens that fill the host and GPU memory, over the host memory."""
WARM_UP_SSD_SHARE: Final = 0.7
"""The share of the SSDs' write speed at which a warm-up stores tokens. A faster one would make caches drop writes."""


class Options(NamedTuple):
    """What the sweeps of one command have in common.

    Attributes:
        sessions: the points to measure, in place of a scenario's own.
        resume: whether saved, valid points count as measured.
    """

    shape: Shape
    sizing: Sizing
    profile: Profile
    runs: int = 1
    sessions: Sequence[int] = ()
    resume: bool = False
    connector: Connector = Connector.PAGES


def parse_sessions(values: Sequence[str], sizing: Sizing) -> list[int]:
    """Return the numbers of ``--sessions`` in ascending order.

    Raises:
        InvalidArgument: a value is not a possible number of sessions.
    """
    problem = InvalidArgument(f"--sessions takes numbers from 1 to {sizing.sessions_max}", hint="Write it as 60,120.")
    try:
        numbers = sorted(set(map(int, values)))
    except ValueError:
        raise problem from None
    if not all(1 <= number <= sizing.sessions_max for number in numbers):
        raise problem
    return numbers


class Sweep:
    """The points of one system in one run of one scenario."""

    def __init__(self, regime: Regime, system: str, run: int, options: Options, out: ResultDirectory) -> None:
        self.system = system
        self._regime = regime
        self._run = run
        self._options = options
        self._sizing = options.sizing
        self._out = out
        self._seed = f"{options.shape.seed}.{run}"
        self._population = Population(options.profile, options.sizing, self._seed)
        self._first_sessions = math.ceil(regime.first_fill * self._sizing.host_tokens / self._population.session_tokens)
        saved = {point.sessions: point for point in out.points if point.sweep == (regime.name, system, run)}
        self._done = {count: point for count, point in saved.items() if options.resume and is_conclusive(point)}
        # Given numbers extend a saved sweep, and a search replaces it.
        self._kept = saved if options.sessions else {}

    def next_sessions(self) -> int | None:
        """Return the number of sessions of the next point, or None if the sweep is complete."""
        # The check for failed requests with SSDs, or a table of single points, needs the same first point in every run.
        has_fixed_start = not self._regime.searches or self._regime.has_ssd
        fixed = [min(self._first_sessions, self._sizing.sessions_max)] if has_fixed_start else []
        for sessions in self._options.sessions or fixed:
            if sessions not in self._done:
                return sessions
        if self._options.sessions or not self._regime.searches:
            return None
        if not self._done:
            return min(self._guess_sessions(), self._sizing.sessions_max)
        return search.next_sessions(self._strains(), self._sizing.sessions_max) or self._missing_overload()

    def _guess_sessions(self) -> int:
        """Return the start of a search, which is just below the capacity of earlier runs if there are any."""
        runs = outcomes(self._out.points, self._sizing).get(self._regime.name, {}).get(self.system, {})
        earlier = [outcome.capacity.sessions for run, outcome in runs.items() if run < self._run and outcome.valid]
        if earlier:
            return search.first_sessions(fmean(earlier))
        if self.system.partition("+")[0] == "vllm":
            return math.ceil(self._sizing.host_tokens / HOST_OVER_GPU / self._population.session_tokens)
        return self._first_sessions

    def _missing_overload(self) -> int | None:
        sessions = search.overload_sessions(self._strains()) if self._regime.overloads else None
        if sessions is None or sessions in self._done or sessions > self._sizing.sessions_max:
            return None
        return sessions

    def _strains(self) -> dict[int, float]:
        return {sessions: point.strain(self._sizing) for sessions, point in self._done.items()}

    def save(self) -> None:
        """Replace the saved sweep with the points that count."""
        self._out.save_sweep(list((self._kept | self._done).values()))

    def on_engines(self, frontend: Frontend) -> None:
        """Measure the remaining points on the user's engines."""
        # Their caches outlive the benchmark, so each sweep has new tokens.
        content = secrets.token_hex(4)
        frontend = endpoints.probe(self.system, frontend, self._options.shape, content)
        load = Load(frontend, self._population, self._sizing, content, paced=False)

        def measure(sessions: int, settle_s: float) -> Point:
            window = asyncio.run(load.play(Signals(), settle_s, ends_if_hopeless=self._may_end_early()))
            return self._point(sessions, window, load)

        self._measure_points(load, measure)

    def on_paced_engines(self, launcher: Launcher) -> None:
        """Start a fleet, and measure the remaining points on it."""
        name = self._regime.name
        replicas = self._sizing.gpus
        system = systems.parse(self.system)
        job = deployment.Job(
            system, [Scenario(name)], self._run, self._options.shape, replicas, self._options.connector
        )
        spec = self._regime.node(job.node(), self._sizing)
        ssd_tokens_per_s = replicas * pace.SSD_WRITE_BYTES_PER_S / pace.TOKEN_BYTES
        speed = WARM_UP_SSD_SHARE * ssd_tokens_per_s if spec.ssd_tokens else math.inf
        logs = self._out.path / "logs" / f"{self.system}-{name}-{self._run}"
        with deployment.start(job, spec, launcher, logs) as fleet:
            frontend = fleet.frontend()
            load = Load(frontend, self._population, self._sizing, self._seed, paced=True, warm_tokens_per_s=speed)
            self._measure_points(load, functools.partial(self._measure_paced, fleet, load))

    def _measure_points(self, load: Load, measure: Callable[[int, float], Point]) -> None:
        while sessions := self.next_sessions():
            what = f"{self.system}, {self._regime.name}, run {self._run}, {sessions} sessions"
            Progress().say(f"{what}: measuring")
            settle_s = self._regime.settle_s(self._sizing, is_new_fleet=load.open_tokens == 0)
            asyncio.run(load.resize(sessions, round(FULL_CACHES * self._sizing.host_tokens)))
            point = measure(sessions, settle_s)
            self._done[sessions] = point
            self.save()
            verdict = "met" if point.strain(self._sizing) <= 1 else "missed"
            figures = f"p90 TTFT {point.ttft_p90_s:.2f} s, recomputed {point.recomputed_percent:.1f} %"
            Progress().say(f"{what}: objective {verdict}, {figures}")
            if not results.is_valid(point):
                Progress().say(f"warning: {what} is invalid: the CPUs were {point.cpu_busy:.0%} busy")

    def _measure_paced(self, fleet: deployment._Fleet, load: Load, sessions: int, settle_s: float) -> Point:
        signals = Signals()
        signals.changing.set()
        playing = deployment.in_background(load.play(signals, settle_s, ends_if_hopeless=self._may_end_early()))
        signals.started.wait()
        busy = BusyMeter()
        cpu_s_before = fleet.cpu_seconds()
        causes_before = fleet.computed_tokens()
        self._disrupt(fleet)  # on this thread, because a child process ends with the thread that started it
        signals.changing.clear()
        signals.ended.wait()
        cpu_busy = busy.share()
        cpu_s = {role: round(seconds - cpu_s_before[role], 2) for role, seconds in fleet.cpu_seconds().items()}
        point = self._point(sessions, playing.result(), load)
        causes = fleet.computed_tokens() - causes_before
        return replace(
            point, cpu_busy=cpu_busy, cpu_s=cpu_s, causes=dict(causes.most_common()), gpu_tokens=fleet.gpu_tokens
        )

    def _disrupt(self, fleet: deployment._Fleet) -> None:
        if self._regime.disruption is Disruption.NODE_RESTARTS:
            fleet.restart_nodes()
        elif self._regime.disruption is Disruption.ENGINE_RESTARTS:
            fleet.restart_engines()
        elif self._regime.disruption is Disruption.ENGINE_CRASH:
            fleet.crash_engine()

    def _may_end_early(self) -> bool:
        """Return whether the next point only serves the search. The first one and the overload are also compared."""
        return bool(self._done) and not self._options.sessions and not self._missing_overload()

    def _point(self, sessions: int, window: Window, load: Load) -> Point:
        if window.first_error:
            Progress().say(f"warning: {self.system}, {self._regime.name}: a request failed: {window.first_error}")
        return Point(
            system=self.system,
            scenario=self._regime.name,
            run=self._run,
            sessions=sessions,
            is_first=sessions == self._first_sessions,
            window_s=window.seconds,
            cycle_s=self._population.cycle_s,
            requests=window.requests,
            fill=load.open_tokens / self._sizing.host_tokens / self._regime.host_factor,
        )


def plan(regimes: Sequence[Regime], names: Sequence[str], options: Options, out: ResultDirectory) -> list[Sweep]:
    """Return the sweeps that have points left. Without ``names`` of systems, each scenario has its default ones."""
    sweeps = [
        Sweep(regime, system, run, options, out)
        for run, regime in itertools.product(range(1, options.runs + 1), regimes)
        for system in names or regime.systems
    ]
    unfinished = []
    for sweep in sweeps:
        if sweep.next_sessions():
            unfinished.append(sweep)
        else:
            sweep.save()  # an invalid point that the search no longer needs would keep the report invalid
    return unfinished
