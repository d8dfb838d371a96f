"""Repeats a routing simulation over several seeds."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from p2pkv.bench.progress import Progress
from p2pkv.bench.trace import Request
from p2pkv_benchmarks.route.engine_model import SimulatedEngines
from p2pkv_benchmarks.route.policies import ROUTER
from p2pkv_benchmarks.route.simulation import DEFAULT_OPTIONS, RouterOptions, SimulationResult, simulate


class Experiment(NamedTuple):
    """One trace at one speed on one fleet, to be simulated with the seeds 1 to ``runs``."""

    trace: str
    requests: Sequence[Request]
    speed: float
    engines: SimulatedEngines
    runs: int
    progress: Progress

    def run(self, label: str, policy: str = ROUTER, options: RouterOptions = DEFAULT_OPTIONS) -> list[SimulationResult]:
        """Simulate one router, and return a result for each seed."""
        return [
            simulate(
                self.requests,
                self.speed,
                policy,
                self.engines,
                options,
                seed=seed,
                tick=partial(self._report, f"{self.trace}, {self.speed:g} x, {label}, run {seed}"),
            )
            for seed in range(1, self.runs + 1)
        ]

    def _report(self, name: str, done: int) -> None:
        self.progress.step(name, done, len(self.requests))
