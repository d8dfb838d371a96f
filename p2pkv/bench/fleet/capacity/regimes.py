"""What a capacity scenario consists of, and the phases of its points."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pkv.bench.fleet import pace
from p2pkv.bench.fleet.sizing import Sizing

ALL: Final = "capacity"
"""The name of all scenarios together but those that count, and of the only one on the user's engines."""
COUNTS_NAME: Final = "counts"
WINDOW_MIN_S: Final = 30.0
FULL_SEARCH_WINDOW_S: Final = 960.0
"""The window of a search at full size, which is longer than the longest pause."""
FULL_EVENT_WINDOW_S: Final = 240.0
"""That of an overload or a disruption. A longer one would dilute the disruption."""
FULL_QUEUES_SETTLE_S: Final = 60.0
FULL_MISSES_SETTLE_S: Final = 120.0
"""Each miss evicts other sessions, so misses build up more slowly than queues."""
COUNTS_PAUSE_FACTOR: Final = 2
"""Pauses are this much longer where only counts matter, so that neither GPUs nor CPUs limit the load."""
FULL_COUNTS_WINDOW_S: Final = 1_200.0


class Disruption(enum.Enum):
    """What happens to a fleet from the start of a window."""

    NODE_RESTARTS = enum.auto()
    ENGINE_RESTARTS = enum.auto()
    ENGINE_CRASH = enum.auto()


class Timing(NamedTuple):
    """The phases of one point.

    Attributes:
        settle_s: the time under load before the window.
        recovery_s: the least time that the window lasts after a disruption.
        drain_s: the time that requests get to finish after the window.
        is_scheduled: whether turns follow a fixed schedule, instead of pausing after each answer.
    """

    settle_s: float
    window_s: float
    recovery_s: float
    drain_s: float
    is_scheduled: bool = False


class Regime(NamedTuple):
    """A capacity scenario.

    Attributes:
        first_fill: the size of the first point's sessions, over ``Sizing.host_tokens``.
        systems: those that run on replicas of one host, unless others are named.
        searches: whether more points follow the first.
        host_factor: the host memory, over ``Sizing.host_tokens``.
        overloads: whether a point at twice the capacity follows the first run's search.
        counts: whether the load is fixed and light, and the report has token counts instead of latencies.
    """

    name: str
    first_fill: float
    systems: Sequence[str] = ()
    searches: bool = True
    host_factor: int = 1
    has_ssd: bool = False
    link_gbit_s: float = pace.LINK_GBIT_S
    disruption: Disruption | None = None
    overloads: bool = False
    counts: bool = False

    def default_systems(self, sizing: Sizing) -> Sequence[str]:
        """Return the systems that run on a fleet unless others are named."""
        can_offload = not self.has_ssd or sizing.hosts_per_replica == 1  # vLLM's file tier cannot span hosts
        if can_offload:
            return self.systems
        replaced = ("mooncake" if name.startswith("offload") else name for name in self.systems)
        return list(dict.fromkeys(replaced))

    def timing(self, sizing: Sizing, *, is_new_fleet: bool, is_overload: bool = False) -> Timing:
        """Return the phases of a point. They keep their proportions, but a shortened search still settles in full."""
        evicts_sessions = self.host_factor == 1 and not self.has_ssd
        full_settle_s = FULL_MISSES_SETTLE_S if evicts_sessions or self.counts else FULL_QUEUES_SETTLE_S
        if is_new_fleet and (evicts_sessions or self.counts):
            full_settle_s *= 2  # after the warm-up, a cache that adapts to its misses has not seen any yet
        if self.counts:
            full_settle_s *= COUNTS_PAUSE_FACTOR
            full_window_s = FULL_COUNTS_WINDOW_S
        elif self.disruption or is_overload:
            full_window_s = FULL_EVENT_WINDOW_S
        else:
            full_window_s = FULL_SEARCH_WINDOW_S
        window_s = sizing.window_s or max(WINDOW_MIN_S, full_window_s * sizing.scale)
        # A fleet settles no faster for a short window. Only one that is shorter than an event's shortens that too.
        scale_min = min(sizing.scale, window_s / FULL_EVENT_WINDOW_S)
        scale = max(scale_min, window_s / full_window_s)
        return Timing(
            settle_s=full_settle_s * scale,
            window_s=window_s,
            recovery_s=FULL_QUEUES_SETTLE_S * scale,
            drain_s=max(min(window_s, WINDOW_MIN_S), sizing.longest_answer_s),
            is_scheduled=self.counts,
        )


ON_ENGINES: Final = Regime(ALL, 1.0)
