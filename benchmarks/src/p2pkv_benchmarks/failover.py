"""``p2pkv bench failover``: measure how a killed or stalled peer affects local cache hits and reads of that peer's
blocks.

Three agents run, and this process acts as the first agent's engine. This process reads local blocks one at a time while
another agent, the victim, is killed (SIGKILL) or stopped (SIGSTOP). A stopped victim's sockets stay open but
unresponsive. Each round uses a new victim.

Right after the fault, the benchmark requests several blocks that only the victim held. These requests are compared with
cold misses, which are requests for blocks that no node holds. The first request is compared with the median cold miss.
The slowest remaining request is compared with the slowest of an equal number of interleaved cold misses.

This process is pinned to one CPU, and the agents are pinned to the remaining CPUs. In a virtual machine, waking an idle
CPU is slow, so latency varies by a factor of 2.5 depending on whether two communicating threads share a CPU. Without
pinning, a kill would move threads between CPUs and change the p99 for reasons unrelated to p2pkv.

The kernel closes a killed process's sockets only after freeing its memory, so the death of a large process takes longer
to detect. One extra round therefore kills an agent with a large, full arena.
"""

from __future__ import annotations

import contextlib
import gc
import os
import random
import signal
import time
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from p2pkv.bench import report
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, Row, Target, at_most, percentile, ratio
from p2pkv.client import Cache, Layout, Status
from p2pkv.errors import IntegrityError, P2PKVError
from p2pkv.launch.agent import LocalAgent
from p2pkv_benchmarks.harness.agents import Fleet, fleet, layout_of, put_all, wait_remote, wait_until

BLOCK_BYTES: Final = 64 << 10
CAPACITY_BYTES: Final = 64 << 20
GETS: Final = 50_000
KILL_AT: Final = 5_000
"""Number of local reads to complete before the fault is injected, chosen so that 90 % of the reads follow the fault."""
LOCAL_KEYS: Final = 64
VICTIM_KEYS: Final = 16
COLD_MISS_GETS: Final = 50
FOLLOW_UP_KEYS: Final = 8
"""Number of follow-up requests for blocks held by the failed peer. They are sent one at a time after the first such
request.
"""
ROUNDS: Final = 5
"""Number of rounds per fault type."""
FAULTS: Final = ("killed", "stopped")
FULL_BYTES: Final = 1 << 30
"""Arena size in bytes of the agent that is killed in the benchmark's extra round, which uses a large, full arena."""
FILL_KEYS: Final = 256
DEADLINE_MS: Final = 2_000
HUNG_MS: Final = DEADLINE_MS + 50.0
"""A read waits until its deadline if the block's only holder does not respond. A read that takes longer has hung."""


class FailoverRow(Row, frozen=True, kw_only=True):
    """Result row for one benchmark round in which a peer is killed or stopped.

    ``before_*``, ``during_*`` and ``after_*`` are the latencies of local reads before, during and after the fault.

    A cold miss is a read of a block that no node holds. ``nobody_ms`` is the median latency of a cold miss.
    ``nobody_then_ms`` is the latency of the slowest cold miss right after the fault.

    The ``*_extra_ms`` fields show how much longer a read of the failed peer's blocks took than a cold miss:

    * ``first_extra_ms``: the first read after the fault.
    * ``then_extra_ms``: the slowest of the following reads.
    * ``hidden_extra_ms``: a read after the peer was marked unreachable.
    """

    round: int
    fault: str
    victim_bytes: int
    block_bytes: int
    gets: int
    before_p50_us: float | None
    before_p99_us: float | None
    during_p99_us: float | None
    after_p99_us: float | None
    during_over_before: float | None
    after_over_before: float | None
    nobody_ms: float | None
    nobody_then_ms: float | None
    first_extra_ms: float | None
    first_status: str
    then_extra_ms: float | None
    hidden_extra_ms: float | None
    hidden_after_ms: float | None


class RoundSamples(NamedTuple):
    """Raw measurements of one failover round, in seconds."""

    before: list[float]
    during: list[float]
    after: list[float]
    cold_miss: float
    slowest_cold_miss: float
    first: float
    first_status: Status
    follow_up: float
    unreachable: float
    unreachable_after: float


def run(*, quick: bool = False, transport: str = "tcp", progress: Progress | None = None) -> Report:
    """Run the failover benchmark.

    Raises:
        IntegrityError: a get returned corrupt data.
        P2PKVError: a local get missed.
    """
    progress = progress or Progress()
    rows: list[FailoverRow] = []
    rounds = 1 if quick else ROUNDS
    with fleet() as agents, CpuIsolation() as isolation:
        setup = FailoverSetup(agents, transport, isolation)
        for number in range(rounds):
            progress.step("rounds", number, rounds)
            rows += [make_row(number, fault, CAPACITY_BYTES, setup.run_round(fault)) for fault in FAULTS]
        progress.step("rounds", rounds, rounds)
        if not quick:
            progress.say(f"killing an agent that holds {FULL_BYTES >> 30} GiB of blocks")
            rows.append(make_row(rounds, "killed", FULL_BYTES, setup.run_round("killed", full=True)))
    overrides = {} if transport == "auto" else {"agents": {"transport.kind": transport}}
    return report.make_report("failover", rows, check_targets(rows), quick=quick, overrides=overrides)


def make_row(number: int, fault: str, victim_bytes: int, kill: RoundSamples) -> FailoverRow:
    """Summarize one round's measurements as a result row."""
    before, during, after = (percentile(samples, 99) for samples in (kill.before, kill.during, kill.after))
    return FailoverRow(
        round=number,
        fault=fault,
        victim_bytes=victim_bytes,
        block_bytes=BLOCK_BYTES,
        gets=len(kill.before),
        before_p50_us=report.rounded(percentile(kill.before, 50) * 1e6),
        before_p99_us=report.rounded(before * 1e6),
        during_p99_us=report.rounded(during * 1e6),
        after_p99_us=report.rounded(after * 1e6),
        during_over_before=report.rounded(ratio(during, before)),
        after_over_before=report.rounded(ratio(after, before)),
        nobody_ms=report.rounded(kill.cold_miss * 1e3),
        nobody_then_ms=report.rounded(kill.slowest_cold_miss * 1e3),
        first_extra_ms=report.rounded((kill.first - kill.cold_miss) * 1e3),
        first_status=kill.first_status.name.lower(),
        then_extra_ms=report.rounded((kill.follow_up - kill.slowest_cold_miss) * 1e3),
        hidden_extra_ms=report.rounded((kill.unreachable - kill.cold_miss) * 1e3),
        hidden_after_ms=report.rounded(kill.unreachable_after * 1e3),
    )


def check_targets(rows: list[FailoverRow]) -> list[Target]:
    """Check that no read of a failed peer's block succeeded or hung."""
    got = sum(row.first_status == Status.OK.name.lower() for row in rows)
    extra_ms = [ms for row in rows for ms in (row.first_extra_ms, row.then_extra_ms, row.hidden_extra_ms)]
    hung = sum(ms is None or ms > HUNG_MS for ms in extra_ms)
    return [
        at_most("failover.blocks_from_the_dead", got, 0, "blocks", "gets of a failed node's block that returned OK"),
        at_most("failover.hung", hung, 0, "gets", "gets of a failed node's block that outlasted their deadline"),
    ]


class CpuIsolation:
    """Pins the calling thread to the first CPU, and processes started within :meth:`others` to the remaining CPUs.

    Has no effect on a host with one CPU.
    """

    def __enter__(self) -> CpuIsolation:
        self._all = sorted(os.sched_getaffinity(0))
        self._pin(self._all[:1])
        return self

    def __exit__(self, *_: object) -> None:
        self._pin(self._all)

    @contextlib.contextmanager
    def others(self) -> Iterator[None]:
        """Pin the processes started in this context to all CPUs but the first."""
        self._pin(self._all[1:])
        try:
            yield
        finally:
            self._pin(self._all[:1])

    def _pin(self, cpus: list[int]) -> None:
        os.sched_setaffinity(0, cpus or self._all)


class FailoverSetup:
    """The agents of the failover benchmark: two long-lived agents, and one agent that is killed or stopped and then
    replaced in each round. Each agent holds its own blocks.
    """

    def __init__(self, agents: Fleet, transport: str, isolation: CpuIsolation) -> None:
        self._agents = agents
        self._isolation = isolation
        self._transport = transport
        self._layout: Layout = layout_of(BLOCK_BYTES)
        self._rng = random.Random(0)
        reader = self._start("reader")
        bystander = self._start("bystander")
        self._cache = agents.open(reader, self._layout)[1]
        self._blocks = self._fill(self._cache, LOCAL_KEYS)
        bystander_blocks = self._fill(agents.open(bystander, self._layout)[1], VICTIM_KEYS)
        wait_remote(self._cache, list(bystander_blocks))
        self._buffer = bytearray(BLOCK_BYTES)
        self._victims = 0

    def _start(self, name: str, capacity_bytes: int = CAPACITY_BYTES) -> LocalAgent:
        with self._isolation.others():
            return self._agents.start(name, capacity_bytes=capacity_bytes, transport=self._transport)

    def _fill(self, cache: Cache, count: int) -> dict[bytes, bytes]:
        blocks = {self._rng.randbytes(32): self._rng.randbytes(BLOCK_BYTES) for _ in range(count)}
        put_all(cache, list(blocks), list(blocks.values()))
        return blocks

    def run_round(self, fault: str, *, full: bool = False) -> RoundSamples:
        """Run one failover round, starting a new agent to kill or stop. With ``full``, that agent has a large arena
        filled with blocks.
        """
        victim = self._start(f"victim{self._victims}", FULL_BYTES if full else CAPACITY_BYTES)
        self._victims += 1
        client, cache = self._agents.open(victim, self._layout)
        for _ in range(FULL_BYTES // BLOCK_BYTES // FILL_KEYS if full else 0):
            self._fill(cache, FILL_KEYS)
        keys = list(self._fill(cache, VICTIM_KEYS))
        client.close()
        wait_remote(self._cache, keys)
        if self._cache.get_into([keys[0]], [self._buffer], deadline_ms=DEADLINE_MS) != [True]:
            raise P2PKVError(
                "cannot fetch a block from the peer before the fault is injected"
            )  # this get also opens the connection
        victim_gets: list[tuple[float, Status]] = []
        cold_misses: list[float] = []
        fault_at = 0.0

        def inject_fault(i: int) -> None:
            nonlocal fault_at
            if i == KILL_AT:
                fault_at = time.perf_counter()
                victim.kill() if fault == "killed" else victim.process.send_signal(signal.SIGSTOP)
                victim_gets.append(self._timed_get(keys[1]))
                for key in keys[2 : 2 + FOLLOW_UP_KEYS]:
                    cold_misses.append(self._timed_get(self._rng.randbytes(32))[0])
                    victim_gets.append(self._timed_get(key))

        gc.collect()
        gc.disable()
        try:
            self._local_gets(None)  # warm-up
            cold_miss = percentile([self._timed_get(self._rng.randbytes(32))[0] for _ in range(COLD_MISS_GETS)], 50)
            before = self._local_gets(None)
            during = self._local_gets(inject_fault)
            wait_until("the victim to be marked unreachable", lambda: self._cache.match([keys[-1]]).present == [None])
            unreachable_after = time.perf_counter() - fault_at
            self._local_gets(None)  # warm up again: gets are slower after seconds of idling, even without a fault
            after = self._local_gets(None)
            self._timed_get(self._rng.randbytes(32))  # the first request after a pause pays for waking the agent
            unreachable, _ = self._timed_get(keys[-2])
        finally:
            gc.enable()
            if fault == "stopped":
                victim.kill()
        (first, status), follow_up = victim_gets[0], max(took for took, _ in victim_gets[1:])
        return RoundSamples(
            before, during, after, cold_miss, max(cold_misses), first, status, follow_up, unreachable, unreachable_after
        )

    def _timed_get(self, key: bytes) -> tuple[float, Status]:
        began = time.perf_counter()
        status = self._cache.get_statuses([key], [self._buffer], DEADLINE_MS)[0]
        return time.perf_counter() - began, status

    def _local_gets(self, before_each: Callable[[int], None] | None) -> list[float]:
        keys = list(self._blocks)
        seconds = []
        for i in range(GETS):
            if before_each is not None:
                before_each(i)
            key = keys[i % len(keys)]
            began = time.perf_counter()
            ok = self._cache.get_into([key], [self._buffer], deadline_ms=DEADLINE_MS)
            seconds.append(time.perf_counter() - began)
            if ok != [True]:
                raise P2PKVError("a get of a locally cached block missed", get=i)
            if self._buffer != self._blocks[key]:
                raise IntegrityError("a local get returned corrupt data", key=key.hex())
        return seconds
