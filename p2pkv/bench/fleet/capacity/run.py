"""Measures one sweep on paced engines or on the user's, and saves each point as it ends."""

from __future__ import annotations

import asyncio
import functools
import itertools
import math
import secrets
from collections.abc import Callable, Iterator, Sequence
from statistics import fmean
from typing import Final, NamedTuple

from msgspec.structs import replace

from p2pkv.bench.fleet import endpoints, pace, results
from p2pkv.bench.fleet.capacity import fit, search
from p2pkv.bench.fleet.capacity.load import Load, Signals, Window
from p2pkv.bench.fleet.capacity.profile import Profile
from p2pkv.bench.fleet.capacity.regimes import COUNTS_PAUSE_FACTOR, Disruption, Regime, Timing
from p2pkv.bench.fleet.capacity.results import is_conclusive, observations
from p2pkv.bench.fleet.capacity.users import Population
from p2pkv.bench.fleet.client import Frontend
from p2pkv.bench.fleet.points import Point
from p2pkv.bench.fleet.records import ResultDirectory
from p2pkv.bench.fleet.scenarios import Scenario
from p2pkv.bench.fleet.sizing import HOST_OVER_GPU, Sizing
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.bench.progress import Progress
from p2pkv.errors import InvalidArgument
from p2pkv.launch.engine import Connector
from p2pkv.launch.procfs import BusyMeter
from p2pkv_benchmarks.fleet import contents, deployment, systems, uses
from p2pkv_benchmarks.paced.engines import Launcher

FULL_CACHES: Final = 1 + 1 / HOST_OVER_GPU
"""The tokens that fill the host and GPU memory, over the host memory."""
WARM_UP_SSD_SHARE: Final = 0.7
"""The share of the SSDs' write speed at which a warm-up stores tokens. A faster one would make caches drop writes."""
SEARCH_RUNS: Final = 3
"""The default runs of a search on paced engines. An interval needs at least two."""
SAMPLES: Final = 8
"""How often in a window the size of the sessions and the contents of the tiers are read."""


class Options(NamedTuple):
    """What the sweeps of one command have in common.

    Attributes:
        runs: the runs of each scenario, or None for one, and ``SEARCH_RUNS`` of a search.
        sessions: the points to measure, in place of a scenario's own.
        resume: whether saved, valid points count as measured.
    """

    shape: Shape
    sizing: Sizing
    profile: Profile
    runs: int | None = 1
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


@functools.lru_cache(maxsize=4)
def _mean_session_tokens(profile: Profile, sizing: Sizing) -> float:
    """Return the mean size of an open session, independently of a run's seed."""
    return Population(profile, sizing, "").session_tokens


class Sweep:
    """The points of one system in one run of one scenario."""

    def __init__(self, regime: Regime, system: str, run: int, options: Options, out: ResultDirectory) -> None:
        self.system = system
        self.regime = regime
        self.key = (regime.name, system, run)
        self._run = run
        self._options = options
        self._sizing = options.sizing
        self._out = out
        self._seed = f"{options.shape.seed}.{run}"
        # Every seed has the same first point, so that their points can be compared and pooled.
        session_tokens = _mean_session_tokens(options.profile, options.sizing)
        self._first_sessions = math.ceil(regime.first_fill * self._sizing.host_tokens / session_tokens)
        saved = {point.sessions: point for point in out.points if point.sweep == self.key}
        self._done = {count: point for count, point in saved.items() if options.resume and is_conclusive(point)}
        # Given numbers extend a saved sweep, and a search replaces it.
        self._kept = saved if options.sessions else {}

    @functools.cached_property
    def _population(self) -> Population:
        profile = self._options.profile
        if self.regime.counts:
            profile = profile._replace(pause_s=tuple(COUNTS_PAUSE_FACTOR * pause_s for pause_s in profile.pause_s))
        return Population(profile, self._sizing, self._seed)

    @property
    def hosts(self) -> int:
        """The hosts of a paced fleet."""
        return self._sizing.gpus * self._sizing.hosts_per_replica

    def next_sessions(self) -> int | None:
        """Return the number of sessions of the next point, or None if the sweep is complete."""
        return self._next_regular() or self._next_overload()

    def _next_regular(self) -> int | None:
        sessions_max = self._sizing.sessions_max
        # The check for failed requests with SSDs needs the first point of the first run.
        has_fixed_start = not self.regime.searches or (self.regime.has_ssd and self._run == 1)
        fixed = [min(self._first_sessions, sessions_max)] if has_fixed_start else []
        for sessions in self._options.sessions or fixed:
            if sessions not in self._done:
                return sessions
        if self._options.sessions or not self.regime.searches:
            return None
        verdicts = {point.sessions: point.meets_objective(self._sizing) for point in self._regular_points()}
        expected = self._earlier_capacity()
        if expected and expected.relation == "=":
            return search.next_around(expected.sessions, verdicts, sessions_max)
        if verdicts:
            return search.next_sessions(verdicts, sessions_max)
        return min(round(expected.sessions) if expected else self._guess_sessions(), sessions_max)

    def _next_overload(self) -> int | None:
        is_wanted = self.regime.overloads and self._run == 1 and not self._options.sessions
        if not is_wanted or any(point.is_overload for point in self._done.values()):
            return None
        found = self._capacity_of(self._regular_points())
        if not found or found.relation != "=":
            return None
        sessions = round(search.OVERLOAD * found.sessions)
        return None if sessions in self._done or sessions > self._sizing.sessions_max else sessions

    def _regular_points(self) -> list[Point]:
        return [point for point in self._done.values() if not point.is_overload]

    def _earlier_capacity(self) -> fit.Capacity | None:
        own = [point for point in self._out.points if (point.scenario, point.system) == (self.regime.name, self.system)]
        return self._capacity_of([point for point in own if point.run < self._run])

    def _capacity_of(self, points: Sequence[Point]) -> fit.Capacity | None:
        observed = observations(points, self._sizing)
        return fit.capacity(observed) if observed else None

    def _guess_sessions(self) -> int:
        if self.system.partition("+")[0] == "vllm":
            return math.ceil(self._sizing.host_tokens / HOST_OVER_GPU / self._population.session_tokens)
        return self._first_sessions

    def record(self, point: Point) -> None:
        """Save a measured point, and report it."""
        self._done[point.sessions] = point
        self.save()
        what = self._describe(point.sessions)
        figures = f"p90 TTFT {point.ttft_p90_s:.2f} s, recomputed {point.recomputed_percent:.1f} %"
        if point.is_scheduled:
            Progress().say(f"{what}: {figures}")
        else:
            Progress().say(f"{what}: objective {'met' if point.meets_objective(self._sizing) else 'missed'}, {figures}")
        if not results.is_valid(point):
            Progress().say(f"warning: {what} is invalid: the CPUs were {point.cpu_busy:.0%} busy")

    def save(self) -> None:
        """Replace the saved sweep with the points that count."""
        self._out.save_sweep(self.key, list((self._kept | self._done).values()))

    def discard_invalid_points(self) -> bool:
        """Forget the points that found the CPUs too busy. Return whether any must be measured again."""
        valid = {sessions: point for sessions, point in self._done.items() if results.is_valid(point)}
        if len(valid) == len(self._done):
            return False
        self._done = valid
        self.save()
        return self.next_sessions() is not None

    def on_engines(self, frontend: Frontend) -> None:
        """Measure the remaining points on the user's engines."""
        # Their caches outlive the benchmark, so each sweep has new tokens.
        content = secrets.token_hex(4)
        frontend = endpoints.probe(self.system, frontend, self._options.shape, content)
        load = Load(frontend, self._population, self._sizing, content, paced=False)

        def measure(sessions: int, timing: Timing, may_end_early: bool) -> Point:
            window = asyncio.run(load.play(Signals(), timing, ends_if_hopeless=may_end_early))
            return self._point(sessions, window, load.open_tokens)

        for point in self._measure_points(load, measure):
            self.record(point)

    def on_paced_engines(self, launcher: Launcher) -> Iterator[Point]:
        """Start fleets, and yield the remaining points. The caller must :meth:`record` them."""
        while self.next_sessions():
            yield from self._on_new_fleet(launcher)

    def _on_new_fleet(self, launcher: Launcher) -> Iterator[Point]:
        name = self.regime.name
        replicas = self._sizing.gpus
        system = systems.parse(self.system)
        job = deployment.Job(
            system, [Scenario(name)], self._run, self._options.shape, replicas, self._options.connector
        )
        spec = self.regime.node(job.node(), self._sizing)
        ssd_tokens_per_s = replicas * pace.SSD_WRITE_BYTES_PER_S / pace.TOKEN_BYTES
        speed = WARM_UP_SSD_SHARE * ssd_tokens_per_s if spec.ssd_tokens else math.inf
        logs = self._out.path / "logs" / f"{self.system}-{name}-{self._run}"
        if self.regime.counts:
            logs = logs.with_name(f"{logs.name}-{self.next_sessions()}")  # each point's fleet empties its directory
        with deployment.start(job, spec, launcher, logs) as fleet:
            frontend = fleet.frontend()
            load = Load(frontend, self._population, self._sizing, self._seed, paced=True, warm_tokens_per_s=speed)
            points = self._measure_points(load, functools.partial(self._measure_paced, fleet, load))
            # On a used fleet, the requests would depend on which other points were measured.
            yield from itertools.islice(points, 1) if self.regime.counts else points

    def _measure_points(self, load: Load, measure: Callable[[int, Timing, bool], Point]) -> Iterator[Point]:
        while sessions := self.next_sessions():
            Progress().say(f"{self._describe(sessions)}: measuring")
            is_overload = self._next_regular() is None
            timing = self.regime.timing(self._sizing, is_new_fleet=load.open_tokens == 0, is_overload=is_overload)
            may_end_early = self._only_brackets() and not is_overload
            asyncio.run(load.resize(sessions, round(FULL_CACHES * self._sizing.host_tokens)))
            point = replace(measure(sessions, timing, may_end_early), is_overload=is_overload)
            self._done[sessions] = point
            yield point

    def _only_brackets(self) -> bool:
        """Return whether the next point only serves a search. A first point is also compared, and in later runs a bad
        stretch must count in full.
        """
        is_first_search = self.regime.searches and not self._options.sessions and not self._earlier_capacity()
        return is_first_search and bool(self._done)

    def _measure_paced(
        self, fleet: deployment._Fleet, load: Load, sessions: int, timing: Timing, may_end_early: bool
    ) -> Point:
        signals = Signals()
        signals.changing.set()
        playing = deployment.in_background(load.play(signals, timing, ends_if_hopeless=may_end_early))
        signals.started.wait()
        busy = BusyMeter()
        cpu_s_before = fleet.cpu_seconds()
        causes_before = fleet.computed_tokens()
        self._disrupt(fleet)  # on this thread, because a child process ends with the thread that started it
        signals.changing.clear()
        open_tokens = [load.open_tokens]
        censuses = []
        takes_census = self.regime.counts
        while not signals.ended.wait(timing.window_s / (SAMPLES + 0.5)):
            open_tokens.append(load.open_tokens)
            try:
                held = contents.read(fleet.nodes) if takes_census else None
            except InvalidArgument as error:
                Progress().say(f"warning: {self.system}: the report will lack the tiers' contents: {error}")
                held = None
            takes_census = held is not None
            if held:
                censuses.append(uses.count(held, load.open_sessions, load.past_prompts))
        cpu_busy = busy.share()
        cpu_s = {role: round(seconds - cpu_s_before[role], 2) for role, seconds in fleet.cpu_seconds().items()}
        point = self._point(sessions, playing.result(), fmean(open_tokens))
        fleet.check_router()
        causes = fleet.computed_tokens() - causes_before
        return replace(
            point,
            cpu_busy=cpu_busy,
            cpu_s=cpu_s,
            causes=dict(causes.most_common()),
            gpu_tokens=fleet.gpu_tokens,
            census=uses.mean(censuses) if censuses else None,
        )

    def _disrupt(self, fleet: deployment._Fleet) -> None:
        if self.regime.disruption is Disruption.NODE_RESTARTS:
            fleet.restart_nodes()
        elif self.regime.disruption is Disruption.ENGINE_RESTARTS:
            fleet.restart_engines()
        elif self.regime.disruption is Disruption.ENGINE_CRASH:
            fleet.crash_engine()

    def _describe(self, sessions: int) -> str:
        return f"{self.system}, {self.regime.name}, run {self._run}, {sessions} sessions"

    def _point(self, sessions: int, window: Window, open_tokens: float) -> Point:
        if window.first_error:
            Progress().say(f"warning: {self.system}, {self.regime.name}: a request failed: {window.first_error}")
        return Point(
            system=self.system,
            scenario=self.regime.name,
            run=self._run,
            sessions=sessions,
            is_first=sessions == self._first_sessions,
            is_scheduled=self.regime.counts,
            block_tokens=self._sizing.scaled_layout.block_tokens,
            window_s=window.seconds,
            cycle_s=self._population.cycle_s,
            requests=window.requests,
            fill=open_tokens / self._sizing.host_tokens / self.regime.host_factor,
        )


def plan(regimes: Sequence[Regime], names: Sequence[str], options: Options, out: ResultDirectory) -> list[Sweep]:
    """Return the sweeps that have points left. Without ``names`` of systems, each scenario has its default ones."""
    sweeps = []
    for regime in regimes:
        is_search = regime.searches and not options.sessions
        runs = options.runs or (SEARCH_RUNS if is_search else 1)
        for run, system in itertools.product(range(1, runs + 1), names or regime.default_systems(options.sizing)):
            sweeps.append(Sweep(regime, system, run, options, out))
    unfinished = []
    for sweep in sweeps:
        if sweep.next_sessions():
            unfinished.append(sweep)
        else:
            sweep.save()  # an invalid point that the search no longer needs would keep the report invalid
    return unfinished
