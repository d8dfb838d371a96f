"""``p2pkv bench saves``: the share of the agent's event loop that saving engines' KV pages takes.

A real agent with default settings and a peer serves real pools and workers. The workers skip the device's copy; the
agent still checksums every block. A small host cannot do that at the rate of eight GPUs, so the benchmark measures the
CPU time of the event loop's thread per block and multiplies it by the target rate. What the loop uses per second when
it is idle (heartbeats, timers) does not grow with the rate, and is counted once.
"""

from __future__ import annotations

import contextlib
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.bench import report
from p2pkv.bench.agents import AgentProcess, fleet, wait_remote, wait_until
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Claim, Report, Row, at_most
from p2pkv.bench.saves_replica import BLOCK_TOKENS, Model, Replica, new_keys
from p2pkv.config import Config
from p2pkv.errors import DeadlineExceeded

LLAMA_8B: Final = Model("8B", layers=32, block_bytes=2 << 20, ranks=1, gpu_pages=55_000)
LLAMA_70B: Final = Model("70B", layers=80, block_bytes=5 << 20, ranks=8, gpu_pages=170_000)
LOOP_SHARE_MAX: Final = 0.5
PREFILL_STEP_BLOCKS: Final = 8_192 // BLOCK_TOKENS
"""vLLM's default ``max_num_batched_tokens`` for a server on H100 or H200."""
DECODE_STEP_BLOCKS: Final = 128 // BLOCK_TOKENS
"""128 running requests fill this many pages per step on average."""
DECODE_STEPS_PER_S: Final = 72.5
"""Of each replica: 580 for a node."""
DECODE_BACKLOG_STEPS: Final = 16
"""A decoding replica slows down when the agent's checksums fall this far behind."""
IDLE_S: Final = 1.0
IDLE_SAMPLES: Final = 3
"""The lowest counts: the first still has announcements in it."""
SAVED: Final = 'p2pkv_put_blocks_total{result="stored"}'
EVICTED: Final = "p2pkv_evictions_total"


class Case(NamedTuple):
    """A load on one node. ``tokens_per_s``: the target rate of each replica."""

    name: str
    model: Model
    replicas: int
    step_blocks: int
    tokens_per_s: float
    decoding: bool = False


CASES: Final = (
    Case("prefill-8b", LLAMA_8B, 8, PREFILL_STEP_BLOCKS, 50_000),
    Case("prefill-70b", LLAMA_70B, 1, PREFILL_STEP_BLOCKS, 50_000),
    Case("decode-8b", LLAMA_8B, 8, DECODE_STEP_BLOCKS, DECODE_STEP_BLOCKS * BLOCK_TOKENS * DECODE_STEPS_PER_S, True),
)


class Scale(NamedTuple):
    """The size of a run. ``resident_share``: of the GPUs' pages, the share that holds blocks throughout."""

    arena_bytes: int
    rounds: int
    round_bytes: int
    resident_share: float


FULL: Final = Scale(arena_bytes=9 << 30, rounds=5, round_bytes=32 << 30, resident_share=1.0)
QUICK: Final = Scale(arena_bytes=4 << 30, rounds=1, round_bytes=16 << 30, resident_share=0.0)


class Saves(Row, frozen=True, kw_only=True):
    """One case.

    ``loop_us_per_block`` is all of the loop's CPU time, and ``net_us_per_block`` the same less ``idle_share``: medians
    of the rounds. ``loop_share`` is ``idle_share`` plus the net cost at ``target_blocks_per_s``.
    """

    case: str
    replicas: int
    ranks: int
    block_bytes: int
    step_blocks: int
    blocks: int
    evicted: int
    blocks_per_order: float | None
    blocks_per_s: float | None
    loop_us_per_block: float | None
    net_us_per_block: float | None
    worst_net_us_per_block: float | None
    idle_share: float | None
    target_blocks_per_s: float
    loop_share: float | None


def run(*, quick: bool = False, progress: Progress | None = None) -> Report:
    """Measure every case, each with new agents."""
    progress = progress or Progress()
    rows = [measure(case, QUICK if quick else FULL, progress) for case in CASES]
    return report.make_report("saves", rows, claims_of(rows), quick=quick)


def claims_of(rows: list[Saves]) -> list[Claim]:
    """Return one claim per case."""
    what = "CPU time of the agent's event loop at the target rate"
    return [
        at_most(f"saves.{row.case}.loop", report.ratio(row.loop_share, 1.0), LOOP_SHARE_MAX, "of the loop", what)
        for row in rows
    ]


def measure(case: Case, scale: Scale, progress: Progress) -> Saves:
    """Fill the arena and every pool once, then time rounds in which each new block replaces an old one."""
    model = case.model
    arena_blocks = scale.arena_bytes // model.block_bytes
    with fleet() as agents, contextlib.ExitStack() as exits:
        settings = {"store.eviction": Config().store.eviction, "store.prefault": "0"}  # the warm-up does that
        agent = agents.start("agent", capacity_bytes=scale.arena_bytes, transport="tcp", http=True, settings=settings)
        peer = agents.start("peer", capacity_bytes=64 << 20, transport="tcp")
        _, at_peer = agents.open(peer, model.layout)

        def start(pages: int, *, save: bool = True) -> Replica:
            return exits.enter_context(contextlib.closing(Replica(agent.socket, model, pages=pages, save=save)))

        # Saving enough blocks to fill real pools would take minutes. This idle pool gives the tables their real size.
        if resident := new_keys(int(scale.resident_share * model.gpu_pages * case.replicas)):
            start(len(resident), save=False).step(resident)
            wait_remote(at_peer, resident[::1_000] + resident[-1:])
        # The active pools are smaller than the full-size arena, which is the costlier case: a block is announced
        # three times, as in HBM, as in DRAM and as gone.
        pages = PREFILL_STEP_BLOCKS * (2 if case.replicas == 1 else 1)
        replicas = [start(pages) for _ in range(case.replicas)]
        warm_up = case._replace(step_blocks=PREFILL_STEP_BLOCKS, decoding=False)
        _drive(warm_up, replicas, arena_blocks + pages * len(replicas))
        before, orders = _settled(agent, replicas), sum(replica.device.orders for replica in replicas)
        rounds = []
        for done in range(scale.rounds):
            progress.step(f"saves, {case.name}, rounds", done, scale.rounds)
            rounds.append(_timed(agent, lambda: _drive(case, replicas, scale.round_bytes // model.block_bytes)))
        after, orders = _settled(agent, replicas), sum(replica.device.orders for replica in replicas) - orders
        idle = [_timed(agent, _rest) for _ in range(IDLE_SAMPLES)]
    idle_share = min(each.cpu_s / each.seconds for each in idle)
    net_us = [(each.cpu_s - idle_share * each.seconds) / each.blocks * 1e6 for each in rounds]
    blocks, target = sum(each.blocks for each in rounds), case.replicas * case.tokens_per_s / BLOCK_TOKENS
    return Saves(
        case=case.name,
        replicas=case.replicas,
        ranks=model.ranks,
        block_bytes=model.block_bytes,
        step_blocks=case.step_blocks,
        blocks=blocks,
        evicted=int(after[EVICTED] - before[EVICTED]),
        blocks_per_order=report.rounded(blocks * model.ranks / orders),
        blocks_per_s=report.rounded(blocks / sum(each.seconds for each in rounds)),
        loop_us_per_block=report.rounded(statistics.median(each.cpu_s / each.blocks * 1e6 for each in rounds)),
        net_us_per_block=report.rounded(statistics.median(net_us)),
        worst_net_us_per_block=report.rounded(max(net_us)),
        idle_share=report.rounded(idle_share),
        target_blocks_per_s=target,
        loop_share=report.rounded(idle_share + statistics.median(net_us) * target / 1e6),
    )


class _Round(NamedTuple):
    blocks: int
    seconds: float
    cpu_s: float


def _timed(agent: AgentProcess, work: Callable[[], int]) -> _Round:
    began, cpu_s = time.monotonic(), loop_seconds(agent)
    try:
        blocks = work()
    except DeadlineExceeded as error:
        hbm = {name: value for name, value in agent.metrics().items() if name.startswith("p2pkv_hbm_") and value}
        raise DeadlineExceeded(error.message, agent=hbm) from error
    return _Round(blocks, time.monotonic() - began, loop_seconds(agent) - cpu_s)


def _rest() -> int:
    time.sleep(IDLE_S)
    return 0


def _drive(case: Case, replicas: list[Replica], blocks: int) -> int:
    """Let the replicas take turns until they have filled at least ``blocks`` pages. Return how many they filled."""
    filled, due = 0, time.monotonic()
    while filled < blocks:
        for replica in replicas:
            keys = new_keys(case.step_blocks)
            if case.decoding:
                due = max(due + 1 / (DECODE_STEPS_PER_S * len(replicas)), time.monotonic())
                time.sleep(max(0.0, due - time.monotonic()))
                replica.step(keys)
                replica.wait_until_copied(except_last=DECODE_BACKLOG_STEPS * case.step_blocks)
            else:  # one step at a time, so that no fixed cost is shared between replicas
                replica.look_up(keys)
                replica.step(keys)
                replica.wait_until_saved(keys[-1])
            filled += len(keys)
    for replica in replicas:
        replica.wait_until_copied()
    return filled


def _settled(agent: AgentProcess, replicas: list[Replica]) -> dict[str, float]:
    """Wait until every filled page is committed to the arena, and return the agent's metrics."""
    filled = sum(replica.filled for replica in replicas)
    wait_until("all pages to be saved", lambda: agent.metrics()[SAVED] == filled)
    return agent.metrics()


def loop_seconds(agent: AgentProcess) -> float:
    """Return the CPU time, user and system, of the agent's main thread, which runs its event loop."""
    pid = agent.process.pid
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9
