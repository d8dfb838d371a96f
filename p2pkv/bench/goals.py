"""Performance targets, and those of the fleet benchmark's fixed loads.

A target's limit is its goal, widened by a tolerance for noise. For a mean of three seeds, the tolerance is the standard
error of that mean. Other tolerances are half the range of the runs in the history of ``benchmarks/results``.
Checks of correctness and validity have no tolerance, and are defined by their benchmarks.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

from msgspec.structs import replace

from p2pkv.bench.report import Target, at_least, at_most


class Goal(NamedTuple):
    """A value that a figure should reach. ``tolerance`` has the same unit."""

    relation: Literal["<=", ">="]
    value: float
    unit: str
    tolerance: float

    def check(self, id_: str, measured: float, what: str) -> Target:
        """Return a target that passes if ``measured`` misses the goal by no more than the tolerance."""
        if self.relation == "<=":
            target = at_most(id_, measured, round(self.value + self.tolerance, 6), self.unit, what)
        else:
            target = at_least(id_, measured, round(self.value - self.tolerance, 6), self.unit, what)
        return replace(target, goal=self.value)


FLEET: Final[Mapping[str, Goal]] = {
    # TTFT over the best rival's. The comments have 1.3.0's 90 % interval, which spans 5.84 standard errors.
    "fleet.steady.p2pkv-router.ttft_mean": Goal("<=", 1.0, "x", tolerance=0.04),  # 0.82 to 1.04
    "fleet.busy.p2pkv-router.ttft_mean": Goal("<=", 0.6, "x", tolerance=0.03),  # 0.72 to 0.88
    "fleet.busy.p2pkv-router.ttft_p95": Goal("<=", 0.6, "x", tolerance=0.11),  # 0.23 to 0.88
    "fleet.death.p2pkv-router.ttft_mean": Goal("<=", 0.75, "x", tolerance=0.1),  # 0.39 to 0.96
    "fleet.restarts.p2pkv-router.ttft_mean": Goal("<=", 0.6, "x", tolerance=0.02),  # 0.93 to 1.03
    # TTFT over that of offloading, both behind vllm-router.
    "fleet.restarts.p2pkv.ttft_mean": Goal("<=", 0.2, "x", tolerance=0.004),  # 0.125 to 0.148
}
