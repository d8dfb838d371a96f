"""Pure functions that evaluate the soak test's measurements. A claim without a measurement fails."""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

from p2pkv.bench.report import Row, Target, at_least, at_most, rounded
from tests.soak.client import HUNG_S, LATE_S

GROWTH_MIB = {"agent": 16, "router": 16, "client": 8, "replica": 256}
"""Allowed memory growth in MiB. Bounded tables still fill in the first hours; a replica's memory is mostly vLLM's."""
GROWTH = {"descriptors": 8, "threads": 16, "mappings": 4}
"""Allowed growth, which covers variation in pool sizes. A leak of one per agent restart adds about 20 per hour."""
LOG_KIB_PER_MINUTE = 32
AT_EACH_AGENT = (
    "memory_hits", "disk_hits", "peer_memory_hits", "shared_hits", "evictions", "disk_writes", "shared_writes",
)  # fmt: skip


class ResourceUsage(NamedTuple):
    """Resources used by a process and its children: private memory, descriptors, threads and shared mappings."""

    memory_mib: float
    descriptors: float
    threads: float
    mappings: float


class Snapshot(NamedTuple):
    """A snapshot of the cell. ``counts`` has cumulative counters per process, plus "requests" for router traffic."""

    counts: Mapping[str, Counter[str]]
    held: Mapping[str, ResourceUsage]
    shared_bytes: int

    def total(self, kind: str, *counters: str) -> int:
        """Sum the named counters over all processes of one kind."""
        return sum(counts[what] for name, counts in self.counts.items() if name.startswith(kind) for what in counters)


class Log(Row, frozen=True, kw_only=True):
    process: str
    lines: int
    size_bytes: int
    tracebacks: int


class CountsRow(Row, frozen=True, kw_only=True):
    process: str
    counts: dict[str, float | None]


class GrowthRow(Row, frozen=True, kw_only=True):
    """A process's median resource use in the second quarter (``early``) and last quarter (``late``) of the run."""

    process: str
    early: dict[str, float | None]
    late: dict[str, float | None]


@dataclass
class Record:
    """The measurements of a soak run, which may be incomplete.

    Args:
        snapshots: one snapshot before each fault.
        calm: snapshots right after the last fault was undone and some time later.
        last: a snapshot after the load has stopped.
        saves_late: whether the engines can save late, which the run must then exercise.
    """

    planned_s: float
    shared_capacity_bytes: int
    faults: Counter[str] = field(default_factory=Counter)
    snapshots: list[Snapshot] = field(default_factory=list)
    calm: tuple[Snapshot, Snapshot] | None = None
    last: Snapshot | None = None
    in_flight: float = math.nan
    logs: list[Log] = field(default_factory=list)
    seconds: float = 0.0
    saves_late: bool = False


def rows_of(record: Record) -> list[Row]:
    last = record.last or (record.snapshots[-1] if record.snapshots else Snapshot({}, {}, 0))
    counts = {"faults": record.faults, **last.counts}
    rows: list[Row] = [CountsRow(process=name, counts=dict(each)) for name, each in counts.items()]
    for name, (early, late) in growth(record.snapshots).items():
        shown = [{what: rounded(value) for what, value in held._asdict().items()} for held in (early, late)]
        rows.append(GrowthRow(process=name, early=shown[0], late=shown[1]))
    return [*rows, *record.logs]


def claims_of(record: Record) -> list[Target]:
    finished_s = record.seconds if record.last else math.nan
    return [
        at_least("soak.minutes", finished_s / 60, rounded(record.planned_s / 60) or 0, "minutes", "run completed"),
        at_least("soak.faults", min(record.faults.values(), default=0), 1, "times", "the rarest kind of fault"),
        *_calls(record),
        *_short_memory(record),
        *_flat(record.snapshots),
        *_left(record),
        *after_faults(*record.calm or (Snapshot({}, {}, 0),) * 2),
    ]


def _calls(record: Record) -> Iterator[Target]:
    last = record.last or (record.snapshots[-1] if record.snapshots else None)

    def total(kind: str, *counters: str) -> float:
        return last.total(kind, *counters) if last else math.nan

    yield at_most("soak.wrong_blocks", total("client", "wrong"), 0, "blocks", "returned with wrong bytes")
    yield at_most("soak.wrong_answers", total("requests", "wrong"), 0, "answers", "differ from the first answer")
    what = f"returned more than {LATE_S:g} s after their deadline"
    yield at_most("soak.late_calls", total("client", "late"), 0, "calls", what)
    hung = total("client", "hung") + total("requests", "hung")
    yield at_most("soak.hung_calls", hung, 0, "calls", f"over {HUNG_S:g} s late, or never returned")
    what = "not explained by a killed router or engine"
    yield at_most("soak.failed_requests", total("requests", "failed"), 0, "requests", what)
    idle = sum(
        not all(after.counts[name][what] > counts[what] for what in ("stored", "got", "loaded"))
        for before, after in pairwise(record.snapshots)
        for name, counts in before.counts.items()
        if name.startswith("client")
    )
    yield at_most("soak.outages", idle, 0, "times", "a client made no progress between two faults")
    yield at_least("soak.peer_disk_hits", total("agent", "peer_disk_hits"), 1, "blocks", "from another node's disk")
    yield at_least("soak.shared_errors", total("agent", "shared_errors"), 1, "errors", "storage faults took effect")
    if "fill_disk" in record.faults:
        yield at_least("soak.disk_errors", total("agent", "disk_errors"), 1, "errors", "disk faults took effect")


def _short_memory(record: Record) -> Iterator[Target]:
    if not record.saves_late:
        return
    is_short = [snapshot.total("agent 0", "memory_short") > 0 for snapshot in record.snapshots]
    percent = 100 * statistics.mean(is_short) if is_short else math.nan
    yield at_least("soak.memory_short", percent, 50, "%", "of the time, agent 0 saved late")


def growth(snapshots: Sequence[Snapshot]) -> dict[str, tuple[ResourceUsage, ResourceUsage]]:
    """Return each surviving process's median resource use in the second and last quarters. The first is warm-up."""
    quarter = len(snapshots) // 4
    if not quarter:
        return {}

    def median(name: str, some: Sequence[Snapshot]) -> ResourceUsage:
        return ResourceUsage(*map(statistics.median, zip(*(snapshot.held[name] for snapshot in some), strict=True)))

    early, late = snapshots[quarter : 2 * quarter], snapshots[-quarter:]
    return {name: (median(name, early), median(name, late)) for name in snapshots[-1].held}


def _flat(snapshots: Sequence[Snapshot]) -> Iterator[Target]:
    grown = growth(snapshots)
    for name, (early, late) in grown.items():
        kind, more_mib = name.split()[0], late.memory_mib - early.memory_mib
        what = f"growth from {early.memory_mib:.0f} MiB"
        yield at_most(f"soak.memory.{name.replace(' ', '_')}", more_mib, GROWTH_MIB[kind], "MiB", what)
    for what, limit in GROWTH.items():
        more = {name: getattr(late, what) - getattr(early, what) for name, (early, late) in grown.items()}
        worst = max(more, key=more.__getitem__, default="nobody")
        yield at_most(f"soak.{what}", more.get(worst, math.nan), limit, what, f"largest growth: {worst}")


def _left(record: Record) -> Iterator[Target]:
    yield at_most("soak.left_over", record.in_flight, 0, "", "leases, requests and pulls left after the load stopped")
    fullest = (
        max((snapshot.shared_bytes for snapshot in record.snapshots), default=math.nan) / record.shared_capacity_bytes
    )
    yield at_most("soak.shared_used", 100 * fullest, 100, "%", "peak use of shared.capacity")
    tracebacks = sum(log.tracebacks for log in record.logs) if record.logs else math.nan
    yield at_most("soak.tracebacks", tracebacks, 0, "", "in all logs (engine logs: p2pkv frames only)")
    longest = max((log.size_bytes for log in record.logs), default=math.nan)
    pace = longest / 1024 / max(1.0, record.seconds / 60)
    yield at_most("soak.log", pace, LOG_KIB_PER_MINUTE, "KiB/minute", "highest log rate of any process")


def after_faults(before: Snapshot, after: Snapshot) -> list[Target]:
    """Return claims that every component did each kind of work between the two snapshots."""

    def claim(kind: str, what: str, unit: str) -> Target:
        more = {name: each[what] - before.counts[name][what] for name, each in after.counts.items() if kind in name}
        worst = min(more, key=more.__getitem__, default="nobody")
        id_ = f"soak.after.{what.replace(' ', '_')}"
        return at_least(id_, more.get(worst, math.nan), 1, unit, f"after the last fault; fewest: {worst}")

    claims = [claim("agent", what, "blocks") for what in AT_EACH_AGENT]
    claims += [claim("client", what, "blocks") for what in ("stored", "got", "loaded")]
    claims += [claim("requests", what, "answers") for what in ("answers of router 0", "answers of router 1")]
    claims += [claim("requests", "compared", "answers")]
    if any(name.startswith("replica") for name in after.counts):
        claims.append(claim("replica", "engine_loads", "blocks"))
    return claims
