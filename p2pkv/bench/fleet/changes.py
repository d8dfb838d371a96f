"""Replays agentic traffic while a replica joins, the caches' processes restart and a node dies."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, Protocol

import msgspec

from p2pkv.bench.fleet import workloads
from p2pkv.bench.fleet.aiperf import Frontend, Record, Replay
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.bench.harness.progress import Progress
from p2pkv.launch.child import ProcessFailed

LENGTH: Final = 16
BEFORE: Final = "before"
JOIN: Final = "a replica joins"
RESTART: Final = "the coordinator restarts"
ROLL: Final = "the daemons restart"
DEATH: Final = "a node dies"
PERIODS: Final = (BEFORE, JOIN, RESTART, ROLL, DEATH)


class Timeline(msgspec.Struct, frozen=True):
    """The requests that were served while the fleet changed, and the time of each event.

    Each period lasts ``period_s``, except for that of the rolling restart, which measurements of 1.1.0 lack.
    """

    records: list[Record]
    events: dict[str, float]
    period_s: float
    roll_s: float = 0.0

    def seconds(self, period: str) -> float:
        """Return the duration of a period."""
        return self.roll_s if period == ROLL else self.period_s

    def ended_in(self, period: str, part: int = 0, parts: int = 1) -> list[Record]:
        """Return the requests that ended in a period, or in one of its equal parts."""
        earlier_s, part_s = sum(map(self.seconds, PERIODS[: PERIODS.index(period)])), self.seconds(period) / parts
        start = self.events[JOIN] - self.period_s + earlier_s + part * part_s
        return [each for each in self.records if start <= each.ended_at < start + part_s]


class Changes(Protocol):
    """A fleet that can be changed while it serves requests."""

    def balanced(self) -> Frontend:
        """Return a load balancer that follows the changes."""

    def start_replica(self) -> None:
        """Start another node and its replica, without waiting for it."""

    def replica_ready(self) -> bool:
        """Return whether the new replica serves requests."""

    def restart_coordinator(self) -> bool:
        """Kill and restart the system's central service. Return False if it has none."""

    def restart_daemons(self) -> bool:
        """Restart each node's cache daemon once the previous one is ready. Return False if the system has none."""

    def kill_node(self) -> None:
        """Kill every process of the first node."""


def replay(
    system: str, fleet: Changes, shape: Shape, run: int, directory: Path, progress: Progress, period_s: float
) -> Timeline:
    """Send an agentic workload, and make the changes ``period_s`` apart. The period of the rolling restart is extended
    until half a period after its end.

    Raises:
        ProcessFailed: AIPerf failed or stalled, or ran out of requests.
    """
    events = {}
    with Replay(fleet.balanced(), [workloads.steady_agents(shape, LENGTH, run)], shape, directory) as client:

        def wait(until: Callable[[], bool]) -> None:
            if not client.follow(until):
                raise ProcessFailed("the workload ended before the last change", hint="Raise --cache-tokens.")

        def wait_until(at: float) -> float:
            wait(lambda: time.time() >= at)
            return at

        wait(lambda: bool(client.records))
        progress.say(f"{system}: starting another replica under load (run {run + 1} of {shape.runs})")
        fleet.start_replica()
        wait(fleet.replica_ready)
        events[JOIN] = now = time.time()
        progress.say(f"{system}: {', '.join(PERIODS[1:])}")
        for event, restart in (RESTART, fleet.restart_coordinator), (ROLL, fleet.restart_daemons):
            now = wait_until(now + period_s)
            if restart():
                events[event] = now
        events[DEATH] = wait_until(max(now + period_s, time.time() + period_s / 2))
        fleet.kill_node()
        wait_until(events[DEATH] + period_s + 1.0)  # records are written in batches
        return Timeline(client.records, events, period_s, events[DEATH] - now)
