"""Compares each system's samples with those of vLLM alone, and checks the targets."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from statistics import median
from typing import Final, NamedTuple

from p2pkv.bench.fleet.results import CPU_BUSY_MAX
from p2pkv.bench.report import Overrides, Report, Row, Target, at_most, make_report, rounded
from p2pkv_benchmarks.harness import goals
from p2pkv_benchmarks.single.plans import BASELINE, P2PKV, RAW_TCP, Plan, Source, State

DECODE_REQUESTS: Final = 128


class Case(NamedTuple):
    """A kind of request. Only hits from a peer have a link speed."""

    system: str
    tokens: int
    source: Source
    state: State = State.IDLE
    mbit_s: float | None = None


class Sample(NamedTuple):
    """A TTFT, and the share of the prompt that counters attribute to the case's source."""

    seconds: float
    from_source: float = 1.0


class StepTime(NamedTuple):
    """A decode step's mean wall time, and the CPU time of all threads in the engine core's process."""

    wall_ms: float
    cpu_ms: float


class Measurements:
    """A run's samples. ``steps`` has each cache's decode steps, paired with simultaneous ones of vLLM alone."""

    def __init__(self) -> None:
        self.requests = defaultdict[Case, list[Sample]](list)
        self.steps = defaultdict[str, list[tuple[StepTime, StepTime]]](list)
        self.cpu_busy = 0.0

    @property
    def valid(self) -> bool:
        """Whether the CPUs were idle enough in every part of the run."""
        return self.cpu_busy <= CPU_BUSY_MAX

    def ms(self, case: Case) -> float:
        """Return a case's median time, or NaN if it was not measured."""
        return 1e3 * median([each.seconds for each in self.requests.get(case, ())] or [math.nan])

    def over_miss(self, case: Case) -> float:
        """Return a case's time relative to a miss of vLLM alone."""
        return self.ms(case) / self.ms(Case(BASELINE, case.tokens, Source.MISS))

    def added_ms(self, case: Case) -> float:
        """Return what a cache adds to vLLM's miss, or to vLLM's hit in its own pages under the same load."""
        source = Source.MISS if case.source is Source.MISS else Source.GPU
        state = case.state if case.state is State.READER_BUSY else State.IDLE
        alone_ms = math.nan if case.system == RAW_TCP else self.ms(Case(BASELINE, case.tokens, source, state))
        return self.ms(case) - alone_ms

    def beyond_raw_ms(self, case: Case) -> float:
        """Return what a hit from a peer adds beyond the raw transfer of its bytes."""
        return self.added_ms(case) - self.ms(Case(RAW_TCP, case.tokens, Source.PEER_HOST, mbit_s=case.mbit_s))


class RequestRow(Row, frozen=True, kw_only=True):
    """A case's TTFT. :class:`Measurements` explains the comparisons."""

    tokens: int
    source: Source
    state: State
    mbit_s: float | None
    system: str
    samples: int
    p50_ms: float
    min_ms: float
    max_ms: float
    added_ms: float | None
    beyond_raw_ms: float | None
    over_miss: float | None
    from_source: float | None


class DecodeRow(Row, frozen=True, kw_only=True):
    """The median :class:`StepTime` of vLLM alone, and what a cache adds to it."""

    system: str
    requests: int
    alone_wall_ms: float
    alone_cpu_ms: float
    added_wall_ms: float
    added_cpu_ms: float
    added_cpu_ms_by_round: list[float]


def report(plan: Plan, measured: Measurements, *, quick: bool) -> Report:
    """Return the rows and targets of a run."""
    targets = list(_hit_targets(measured)) if plan.name == "hit" else []
    if plan.name != "ttft":  # where p2pkv may choose to recompute
        strays = sum(each.from_source < 1 for samples in measured.requests.values() for each in samples)
        targets.append(at_most(f"{plan.name}.other_source", strays, 0, "requests", "KV not all from the named source"))
    targets.append(at_most(f"{plan.name}.cpu_busy", measured.cpu_busy, CPU_BUSY_MAX, "share", "busy CPUs"))
    rows = [*_request_rows(measured), *_decode_rows(measured)]
    return make_report(plan.name, rows, targets, quick=quick, overrides=overrides(plan))


def overrides(plan: Plan) -> Overrides:
    """Return p2pkv's non-default settings, by the source that needs them."""
    return {
        each.sources[-1].value: {**each.settings, **{name: str(on).lower() for name, on in each.options.items()}}
        for each in plan.systems
        if each.settings or each.options
    }


def _request_rows(measured: Measurements) -> Iterator[RequestRow]:
    def order(case: Case) -> tuple[object, ...]:
        return case.tokens, list(State).index(case.state), list(Source).index(case.source), case.mbit_s, case.system

    for case in sorted(measured.requests, key=order):
        seconds, shares = zip(*measured.requests[case], strict=True)
        yield RequestRow(
            **case._asdict(),
            samples=len(seconds),
            p50_ms=round(measured.ms(case), 1),
            min_ms=round(1e3 * min(seconds), 1),
            max_ms=round(1e3 * max(seconds), 1),
            added_ms=rounded(round(measured.added_ms(case), 1)),
            beyond_raw_ms=rounded(round(measured.beyond_raw_ms(case), 1)),
            over_miss=rounded(measured.over_miss(case)),
            from_source=rounded(sum(shares) / len(shares)),
        )


def _decode_rows(measured: Measurements) -> Iterator[DecodeRow]:
    baseline = [alone for pairs in measured.steps.values() for _, alone in pairs]
    for system, pairs in sorted(measured.steps.items()):
        added_cpu_ms = [round(cached.cpu_ms - alone.cpu_ms, 2) for cached, alone in pairs]
        yield DecodeRow(
            system=system,
            requests=DECODE_REQUESTS,
            alone_wall_ms=round(median(each.wall_ms for each in baseline), 2),
            alone_cpu_ms=round(median(each.cpu_ms for each in baseline), 2),
            added_wall_ms=round(median(cached.wall_ms - alone.wall_ms for cached, alone in pairs), 2),
            added_cpu_ms=median(added_cpu_ms),
            added_cpu_ms_by_round=added_cpu_ms,
        )


def _hit_targets(measured: Measurements) -> Iterator[Target]:
    for row in (row for row in _decode_rows(measured) if row.system.startswith(P2PKV.name)):
        clocks = [("wall", row.added_wall_ms, goals.DECODE_WALL_COST), ("CPU", row.added_cpu_ms, goals.DECODE_CPU_COST)]
        for clock, added_ms, goal in clocks:
            percent = 100 * added_ms / row.alone_wall_ms
            what = f"{row.system}: {clock} time added to a decode step"
            yield goal.check(f"hit.{row.system}.decode.{clock.lower()}", percent, what)
    own_misses = [
        case for case in measured.requests if case.system.startswith(P2PKV.name) and case.source is Source.MISS
    ]
    for case in sorted(own_misses):
        percent = 100 * (measured.over_miss(case) - 1)
        what = f"{case.system}, {case.tokens:,} tokens: added to a miss"
        yield goals.MISS_COST.check(f"hit.{case.system}.{case.tokens}.miss", percent, what)
