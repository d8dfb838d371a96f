"""Measures one sweep, and saves each point as it ends."""

from __future__ import annotations

import asyncio
import functools
import itertools
import math
import secrets
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from p2pkv.bench.fleet import endpoints, results
from p2pkv.bench.fleet.capacity import fit, search
from p2pkv.bench.fleet.capacity.load import Load, Signals, Window
from p2pkv.bench.fleet.capacity.profile import Profile
from p2pkv.bench.fleet.capacity.regimes import COUNTS_PAUSE_FACTOR, Regime, Timing
from p2pkv.bench.fleet.capacity.results import is_conclusive, observations
from p2pkv.bench.fleet.capacity.users import Population
from p2pkv.bench.fleet.client import Frontend
from p2pkv.bench.fleet.names import Connector
from p2pkv.bench.fleet.points import Point
from p2pkv.bench.fleet.records import ResultDirectory
from p2pkv.bench.fleet.sizing import HOST_OVER_GPU, Sizing
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.bench.progress import Progress
from p2pkv.errors import InvalidArgument

FULL_CACHES: Final = 1 + 1 / HOST_OVER_GPU
"""The tokens that fill the host and GPU memory, over the host memory."""
SEARCH_RUNS: Final = 3
"""The default runs of a search on paced engines. An interval needs at least two."""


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
        self.run = run
        self.options = options
        self.sizing = options.sizing
        self.out = out
        self.seed = f"{options.shape.seed}.{run}"
        # Every seed has the same first point, so that their points can be compared and pooled.
        session_tokens = _mean_session_tokens(options.profile, options.sizing)
        self._first_sessions = math.ceil(regime.first_fill * self.sizing.host_tokens / session_tokens)
        saved = {point.sessions: point for point in out.points if point.sweep == self.key}
        self._done = {count: point for count, point in saved.items() if options.resume and is_conclusive(point)}
        # Given numbers extend a saved sweep, and a search replaces it.
        self._kept = saved if options.sessions else {}

    @functools.cached_property
    def population(self) -> Population:
        """The users of this run."""
        profile = self.options.profile
        if self.regime.counts:
            profile = profile._replace(pause_s=tuple(COUNTS_PAUSE_FACTOR * pause_s for pause_s in profile.pause_s))
        return Population(profile, self.sizing, self.seed)

    def next_sessions(self) -> int | None:
        """Return the number of sessions of the next point, or None if the sweep is complete."""
        return self._next_regular() or self._next_overload()

    def _next_regular(self) -> int | None:
        sessions_max = self.sizing.sessions_max
        # The check for failed requests with SSDs needs the first point of the first run.
        has_fixed_start = not self.regime.searches or (self.regime.has_ssd and self.run == 1)
        fixed = [min(self._first_sessions, sessions_max)] if has_fixed_start else []
        for sessions in self.options.sessions or fixed:
            if sessions not in self._done:
                return sessions
        if self.options.sessions or not self.regime.searches:
            return None
        verdicts = {point.sessions: point.meets_objective(self.sizing) for point in self._regular_points()}
        expected = self._earlier_capacity()
        if expected and expected.relation == "=":
            return search.next_around(expected.sessions, verdicts, sessions_max)
        if verdicts:
            return search.next_sessions(verdicts, sessions_max)
        return min(round(expected.sessions) if expected else self._guess_sessions(), sessions_max)

    def _next_overload(self) -> int | None:
        is_wanted = self.regime.overloads and self.run == 1 and not self.options.sessions
        if not is_wanted or any(point.is_overload for point in self._done.values()):
            return None
        found = self._capacity_of(self._regular_points())
        if not found or found.relation != "=":
            return None
        sessions = round(search.OVERLOAD * found.sessions)
        return None if sessions in self._done or sessions > self.sizing.sessions_max else sessions

    def _regular_points(self) -> list[Point]:
        return [point for point in self._done.values() if not point.is_overload]

    def _earlier_capacity(self) -> fit.Capacity | None:
        own = [point for point in self.out.points if (point.scenario, point.system) == (self.regime.name, self.system)]
        return self._capacity_of([point for point in own if point.run < self.run])

    def _capacity_of(self, points: Sequence[Point]) -> fit.Capacity | None:
        observed = observations(points, self.sizing)
        return fit.capacity(observed) if observed else None

    def _guess_sessions(self) -> int:
        if self.system.partition("+")[0] == "vllm":
            return math.ceil(self.sizing.host_tokens / HOST_OVER_GPU / self.population.session_tokens)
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
            Progress().say(f"{what}: objective {'met' if point.meets_objective(self.sizing) else 'missed'}, {figures}")
        if not results.is_valid(point):
            Progress().say(f"warning: {what} is invalid: the CPUs were {point.cpu_busy:.0%} busy")

    def save(self) -> None:
        """Replace the saved sweep with the points that count."""
        self.out.save_sweep(self.key, list((self._kept | self._done).values()))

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
        frontend = endpoints.probe(self.system, frontend, self.options.shape, content)
        load = Load(frontend, self.population, self.sizing, content, paced=False)

        def measure(sessions: int, timing: Timing, may_end_early: bool) -> Point:
            window = asyncio.run(load.play(Signals(), timing, ends_if_hopeless=may_end_early))
            return self.point(sessions, window, load.open_tokens)

        for point in self.measure_points(load, measure):
            self.record(point)

    def measure_points(self, load: Load, measure: Callable[[int, Timing, bool], Point]) -> Iterator[Point]:
        """Resize the load for each remaining point, and yield what ``measure`` returns for it."""
        while sessions := self.next_sessions():
            Progress().say(f"{self._describe(sessions)}: measuring")
            is_overload = self._next_regular() is None
            timing = self.regime.timing(self.sizing, is_new_fleet=load.open_tokens == 0, is_overload=is_overload)
            may_end_early = self._only_brackets() and not is_overload
            asyncio.run(load.resize(sessions, round(FULL_CACHES * self.sizing.host_tokens)))
            point = replace(measure(sessions, timing, may_end_early), is_overload=is_overload)
            self._done[sessions] = point
            yield point

    def _only_brackets(self) -> bool:
        """Return whether the next point only serves a search. A first point is also compared, and in later runs a bad
        stretch must count in full.
        """
        is_first_search = self.regime.searches and not self.options.sessions and not self._earlier_capacity()
        return is_first_search and bool(self._done)

    def _describe(self, sessions: int) -> str:
        return f"{self.system}, {self.regime.name}, run {self.run}, {sessions} sessions"

    def point(self, sessions: int, window: Window, open_tokens: float) -> Point:
        """Return the point of a measured window."""
        if window.first_error:
            Progress().say(f"warning: {self.system}, {self.regime.name}: a request failed: {window.first_error}")
        return Point(
            system=self.system,
            scenario=self.regime.name,
            run=self.run,
            sessions=sessions,
            is_first=sessions == self._first_sessions,
            is_scheduled=self.regime.counts,
            block_tokens=self.sizing.scaled_layout.block_tokens,
            window_s=window.seconds,
            cycle_s=self.population.cycle_s,
            requests=window.requests,
            fill=open_tokens / self.sizing.host_tokens / self.regime.host_factor,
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
