"""Runs all parts of the pool benchmark."""

from __future__ import annotations

from typing import Final

from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, make_report
from p2pkv_benchmarks.harness.agents import OVER_TCP
from p2pkv_benchmarks.pool import cost, saturated, soak
from p2pkv_benchmarks.pool.workload import SETTINGS

WARM_UP_ROUNDS: Final = 40
WARM_UP_ROUNDS_QUICK: Final = 16
ROUNDS: Final = 160
ROUNDS_QUICK: Final = 10
SATURATED_ROUNDS: Final = 15
SATURATED_ROUNDS_QUICK: Final = 3
SOAK_S: Final = 600
SOAK_QUICK_S: Final = 20
OVERRIDES: Final = {
    "agents": OVER_TCP | SETTINGS,
    "baseline cell and probe source": cost.POOL_OFF,
    "control on the saturated link": saturated.FIXED_RATE,
    "soak": {"pool.bandwidth": soak.BANDWIDTH},
}


def run(*, quick: bool = False, soak_s: int | None = None, progress: Progress | None = None) -> Report:
    """Measure the cost of the pool, and then run the soak unless ``soak_s`` is 0."""
    progress = progress or Progress()
    warm_up, rounds = (WARM_UP_ROUNDS_QUICK, ROUNDS_QUICK) if quick else (WARM_UP_ROUNDS, ROUNDS)
    rows, targets = cost.measure(warm_up, rounds, progress)
    link_rows, link_targets = saturated.measure(SATURATED_ROUNDS_QUICK if quick else SATURATED_ROUNDS, progress)
    rows += link_rows
    targets += link_targets
    if soak_s is None:
        soak_s = SOAK_QUICK_S if quick else SOAK_S
    soak_rows, soak_targets = soak.measure(soak_s, progress) if soak_s else ([], [])
    return make_report("pool", rows + soak_rows, targets + soak_targets, quick=quick, overrides=OVERRIDES)
