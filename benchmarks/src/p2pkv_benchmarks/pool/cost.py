"""Measures the pool's network traffic, its local hits, and the effect of forwarding on the latency of loads.

The pool changes which blocks a request loads and from where, so the workload's own loads are not comparable with the
pool on and off. A *probe* is: the same remote load in both cells, at random times between the requests.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections import Counter, deque
from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Row, Target, at_least, at_most, percentile, ratio, rounded
from p2pkv_benchmarks.harness.agents import Fleet, fleet, put_all, wait_remote
from p2pkv_benchmarks.pool.workload import (
    BLOCK_BYTES,
    FORWARDED,
    LAYOUT,
    NODES,
    SYSTEM_BLOCKS,
    Engine,
    Served,
    block_of,
    conversations,
    start_agent,
    total_metrics,
)

REQUESTS_PER_S: Final = 50
ROUND_REQUESTS: Final = 25
"""Number of requests that a cell serves before the next cell takes its turn."""
PROBE_BLOCKS: Final = 16
PROBE_PROMPTS: Final = 16
POOL_OFF: Final = {"pool.enabled": "false"}
PARTS: Final = 5
"""Number of consecutive parts of a run whose p99 ratios show the noise."""
SETTLE_S: Final = 2.0


class Case(NamedTuple):
    """A cell in which ``engines`` of the nodes receive requests, at random."""

    name: str
    engines: int
    pooled: bool


FORWARDING: Final = Case("half idle", NODES // 2, pooled=True)
BASELINE: Final = Case("half idle, pool off", NODES // 2, pooled=False)
EQUAL: Final = Case("all busy", NODES, pooled=True)
CASES: Final = (FORWARDING, BASELINE, EQUAL)


class TrafficRow(Row, frozen=True, kw_only=True):
    """Result row for one cell's traffic after its warm-up.

    Attributes:
        sent_per_requested: blocks that the nodes sent to each other, per block of a prompt.
        forwarded_per_stored: blocks that were forwarded, per block that engines stored.
        system_local: the fraction of requests whose system prompt was local, on the worst node with an engine.
        sent_when_idle: blocks that the nodes still sent after the requests had stopped.
    """

    case: str
    requests: int
    hit_rate: float | None
    sent_per_requested: float | None
    forwarded_per_stored: float | None
    system_local: float | None
    memory_used: float | None
    duplication: float | None
    sent_when_idle: int
    wrong_blocks: int


class LatencyRow(Row, frozen=True, kw_only=True):
    """Result row for one kind of load. ``p99_over`` is relative to the cell with the pool off, and ``p99_over_min`` and
    ``p99_over_max`` are its extremes over :data:`PARTS` parts of the run.
    """

    case: str
    load: str
    samples: int
    p50_us: float | None
    p90_us: float | None
    p99_us: float | None
    p99_over: float | None
    p99_over_min: float | None
    p99_over_max: float | None


class Cell:
    """The agents of one case, and one more agent outside the pool that holds the probes' blocks."""

    def __init__(self, agents: Fleet, case: Case) -> None:
        self.case = case
        self.probes_s: list[float] = []
        self.failed_probes = 0
        settings = {} if case.pooled else POOL_OFF
        self._nodes = [start_agent(agents, f"node{number}", settings) for number in range(NODES)]
        self._engines = [Engine(agents.open(node, LAYOUT)[1]) for node in self._nodes[: case.engines]]
        self._served: list[tuple[Engine, Served]] = []
        self._prompts, self._rng = conversations(seed=1), random.Random(2)
        self._before: Counter[str] = Counter()
        source = start_agent(agents, "source", POOL_OFF)
        self._source = agents.open(source, LAYOUT)[1]
        self._probes: deque[list[bytes]] = deque()
        for _ in range(PROBE_PROMPTS):
            self._add_probe()
        for engine in self._engines:
            wait_remote(engine.cache, self._probes[-1])

    @property
    def loads_s(self) -> list[float]:
        """The duration of each request's load."""
        return [served.load_s for _, served in self._served]

    def play_round(self, *, probes: bool) -> None:
        """Serve a round of requests and as many probes, with Poisson arrivals. A late one starts at once."""
        due = time.monotonic()
        steps = [self._request] * ROUND_REQUESTS + [self._probe] * (ROUND_REQUESTS * probes)
        for step in self._rng.sample(steps, len(steps)):
            due += self._rng.expovariate(2 * REQUESTS_PER_S)
            time.sleep(max(0.0, due - time.monotonic()))
            step(self._rng.choice(self._engines))

    def end_warm_up(self) -> None:
        """Exclude the requests so far from the results."""
        self._served.clear()
        self._before = total_metrics(self._nodes)

    def traffic(self) -> TrafficRow:
        """Wait for the moves in flight, check that no others follow, and return the traffic since the warm-up."""
        time.sleep(SETTLE_S)
        sent_before = total_metrics(self._nodes)["p2pkv_served_blocks_total"]
        time.sleep(SETTLE_S)
        now = total_metrics(self._nodes)
        added, requested = now - self._before, sum(served.requested for _, served in self._served)
        local = [[each.local >= SYSTEM_BLOCKS for at, each in self._served if at is engine] for engine in self._engines]
        return TrafficRow(
            case=self.case.name,
            requests=len(self._served),
            hit_rate=rounded(ratio(sum(served.hits for _, served in self._served), requested)),
            sent_per_requested=rounded(ratio(added["p2pkv_served_blocks_total"], requested)),
            forwarded_per_stored=rounded(ratio(added[FORWARDED], added["p2pkv_put_bytes_total"])),
            system_local=rounded(min(ratio(sum(flags), len(flags)) for flags in local)),
            memory_used=rounded(ratio(now["p2pkv_pool_stored_bytes"], now["p2pkv_arena_bytes"])),
            duplication=rounded(ratio(now["p2pkv_pool_stored_bytes"], now["p2pkv_pool_distinct_bytes"])),
            sent_when_idle=now["p2pkv_served_blocks_total"] - sent_before,
            wrong_blocks=sum(engine.wrong_blocks for engine in self._engines),
        )

    def _request(self, engine: Engine) -> None:
        self._served.append((engine, engine.serve(next(self._prompts))))

    def _probe(self, engine: Engine) -> None:
        keys = self._probes.popleft()
        hits, seconds = engine.load(keys)
        self.probes_s.append(seconds)
        self.failed_probes += hits < len(keys)
        engine.cache.delete(keys)  # so that probes do not displace the conversations
        self._add_probe()

    def _add_probe(self) -> None:
        keys = [self._rng.randbytes(32) for _ in range(PROBE_BLOCKS)]
        put_all(self._source, keys, [block_of(key) for key in keys])
        self._probes.append(keys)


def measure(warm_up_rounds: int, rounds: int, progress: Progress) -> tuple[list[Row], list[Target]]:
    """Play the same requests on one cell per case. The cells take turns, in a new random order each round."""
    rng = random.Random(0)
    with contextlib.ExitStack() as exits:
        cells = {case: Cell(exits.enter_context(fleet()), case) for case in CASES}
        for done in range(warm_up_rounds + rounds):
            progress.step("pool, rounds", done, warm_up_rounds + rounds)
            for case in rng.sample(CASES, len(CASES)):
                if done == warm_up_rounds:
                    cells[case].end_warm_up()
                cells[case].play_round(probes=done >= warm_up_rounds and case is not EQUAL)
        traffic = {case: cell.traffic() for case, cell in cells.items()}
    on, off = cells[FORWARDING], cells[BASELINE]
    probe = f"probe of {PROBE_BLOCKS * BLOCK_BYTES >> 20} MiB"
    latency = [latency_row(cell.case, probe, cell.probes_s, off.probes_s) for cell in (on, off)]
    latency += [latency_row(cell.case, "request", cell.loads_s, off.loads_s) for cell in (on, off)]
    return [*traffic.values(), *latency], check_targets(traffic, on.failed_probes + off.failed_probes)


def latency_row(case: Case, load: str, seconds: Sequence[float], baseline: Sequence[float]) -> LatencyRow:
    """Summarize load times, given as many from the cell with the pool off."""

    def p99_over(part: slice) -> float:
        return ratio(percentile(seconds[part], 99), percentile(baseline[part], 99))

    parts = [p99_over(slice(n * len(seconds) // PARTS, (n + 1) * len(seconds) // PARTS)) for n in range(PARTS)]
    return LatencyRow(
        case=case.name,
        load=load,
        samples=len(seconds),
        p50_us=rounded(percentile(seconds, 50) * 1e6),
        p90_us=rounded(percentile(seconds, 90) * 1e6),
        p99_us=rounded(percentile(seconds, 99) * 1e6),
        p99_over=rounded(p99_over(slice(None))),
        p99_over_min=rounded(min(parts)),
        p99_over_max=rounded(max(parts)),
    )


def check_targets(traffic: dict[Case, TrafficRow], failed_probes: int) -> list[Target]:
    """Check that blocks are correct and moves end, and that the cells were in the states that the rows name."""
    half, equal = traffic[FORWARDING], traffic[EQUAL]
    targets = []
    for name, label, row in (("half_idle", "half idle", half), ("all_busy", "all busy", equal)):
        what = f"{label}: blocks sent after the requests had stopped"
        targets.append(at_most(f"pool.{name}.sent_when_idle", row.sent_when_idle, 0, "blocks", what))
    forwarded, wrong = "blocks forwarded per block stored", sum(row.wrong_blocks for row in traffic.values())
    return [
        *targets,
        at_least("pool.half_idle.forwarded", ratio(half.forwarded_per_stored, 1), 0.1, "x", f"half idle: {forwarded}"),
        at_least("pool.all_busy.full", ratio(equal.memory_used, 0.01), 95, "%", "all busy: memory in use"),
        at_most("pool.probe.failed", failed_probes, 0, "loads", "probes that missed a block"),
        at_most("pool.wrong", wrong, 0, "blocks", "hits with wrong bytes"),
    ]
