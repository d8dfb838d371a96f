"""The performance targets that only our own benchmarks check. :mod:`p2pkv.bench.goals` explains tolerances."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from p2pkv.bench.goals import Goal

CAPACITY: Final[Mapping[str, Goal]] = {
    # Sessions and overload throughput over the best rival's. The comments have the ratios by seed.
    "fleet.capacity-host.p2pkv-router.sessions": Goal(">=", 1.3, "x", tolerance=0.1),  # 1.35, 1.13, 1.47
    "fleet.capacity-host.p2pkv.sessions": Goal(">=", 1.15, "x", tolerance=0.1),  # 1.31, 1.12, 1.48
    "fleet.capacity-gpu.p2pkv-router.sessions": Goal(">=", 1.1, "x", tolerance=0.02),  # 1.12, 1.05, 1.10
    "fleet.capacity-host.p2pkv-router.overload": Goal(">=", 1.3, "x", tolerance=0.09),  # 1.33, 1.65, 1.43
    # The overload throughput over the system's own peak.
    "fleet.capacity-host.p2pkv-router.overload_share": Goal(">=", 0.8, "x", tolerance=0.05),  # 1.00, 1.00, 0.85
}

MISS_COST: Final = Goal("<=", 1.5, "%", tolerance=0.08)  # 0.32 to 0.49 in two runs
DECODE_WALL_COST: Final = Goal("<=", 1.5, "% of the step", tolerance=0.03)  # 0 to 0.07 in two runs
# The two stored runs differ in their code, so this tolerance is the standard error of the last run's seven rounds.
DECODE_CPU_COST: Final = Goal("<=", 1.5, "% of the step", tolerance=0.8)

NODE: Final[Mapping[str, Goal]] = {
    # The comments have the range of the six samples of two runs.
    "node.peer.tp1": Goal(">=", 41, "GB/s", tolerance=0.3),  # 46.76 to 47.34
    "node.disk.tp1": Goal(">=", 42, "GB/s", tolerance=1.4),  # 44.03 to 46.84
    "node.peer-disk.tp1": Goal(">=", 9, "GB/s", tolerance=0.03),  # 11.30 to 11.36
}
NODE_HYBRID: Final[Mapping[str, Goal]] = {
    # The worst row, in real time. A save keeps up if it ends one batch and one step after its prefill.
    "node.hybrid.hit": Goal("<=", 50, "ms", tolerance=0),
    "node.hybrid.save": Goal("<=", 250, "ms", tolerance=0),
}

RESTART_FIRST_HIT: Final = Goal("<=", 5, "s", tolerance=0.4)  # 2.0 to 2.84 in the last three releases
INDEX_LOOKUP: Final = Goal("<=", 5, "us", tolerance=0.4)  # 3.09 to 3.92 in three runs

# The simulation runs in virtual time, so the machine adds no noise.
CHANGE_VISIBLE_P99: Final = Goal("<=", 500, "ms", tolerance=0)
CRASH_DETECTED: Final = Goal("<=", 3.2, "s", tolerance=0)
