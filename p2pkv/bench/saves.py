"""``p2pkv bench saves``: measure the fraction of the agent's event loop time spent on saving engines' KV pages.

The benchmark runs a real agent with default settings and one peer. Emulated engines connect to the agent using the vLLM
connector's production code. The engines skip the GPU-to-host copy, but the agent still checksums every block.

A small host cannot compute checksums as fast as eight GPUs produce blocks. The benchmark therefore measures the event
loop's CPU time per block, and extrapolates: ``utilization = idle utilization + CPU time per block * blocks per
second``. The idle utilization covers heartbeats and timers, which do not depend on the block rate.
"""

from __future__ import annotations

import contextlib
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.bench.harness import report
from p2pkv.bench.harness.agents import OVER_TCP, fleet, wait_remote, wait_until
from p2pkv.bench.harness.progress import Progress
from p2pkv.bench.harness.report import Report, Row, Target, at_most
from p2pkv.bench.saves_replica import BLOCK_TOKENS, Model, Replica, new_keys
from p2pkv.errors import DeadlineExceeded
from p2pkv.launch.agent import LocalAgent

LLAMA_8B: Final = Model("8B", layers=32, block_bytes=2 << 20, ranks=1, gpu_pages=55_000)
LLAMA_70B: Final = Model("70B", layers=80, block_bytes=5 << 20, ranks=8, gpu_pages=170_000)
LOOP_SHARE_MAX: Final = 0.5
PREFILL_STEP_BLOCKS: Final = 8_192 // BLOCK_TOKENS
"""Blocks per prefill step, from vLLM's default ``max_num_batched_tokens`` for a server on H100 or H200."""
DECODE_STEP_BLOCKS: Final = 128 // BLOCK_TOKENS
"""Blocks per decode step: the average number of pages that 128 running requests fill."""
DECODE_STEPS_PER_S: Final = 72.5
"""Number of decode steps per second for each replica. A node with eight replicas runs 580 steps per second in total."""
DECODE_BACKLOG_STEPS: Final = 16
"""Maximum number of decode steps whose KV pages may remain unsaved before a replica waits for the agent to catch up."""
IDLE_S: Final = 1.0
IDLE_SAMPLES: Final = 3
"""Number of times the agent's idle CPU usage is sampled. The lowest sample is used, because the agent is still
publishing the saved blocks during the first sample.
"""
SAVED: Final = 'p2pkv_put_blocks_total{result="stored"}'
EVICTED: Final = "p2pkv_evictions_total"
OVERRIDES: Final = {"agents": OVER_TCP}


class SavesCase(NamedTuple):
    """A workload for the KV page saving benchmark on one node. ``tokens_per_s`` is the token throughput per engine
    replica to which the measurements are extrapolated.
    """

    name: str
    model: Model
    replicas: int
    step_blocks: int
    tokens_per_s: float
    decoding: bool = False


CASES: Final = (
    SavesCase("prefill-8b", LLAMA_8B, 8, PREFILL_STEP_BLOCKS, 50_000),
    SavesCase("prefill-70b", LLAMA_70B, 1, PREFILL_STEP_BLOCKS, 50_000),
    SavesCase(
        "decode-8b", LLAMA_8B, 8, DECODE_STEP_BLOCKS, DECODE_STEP_BLOCKS * BLOCK_TOKENS * DECODE_STEPS_PER_S, True
    ),
)


class Scale(NamedTuple):
    """The size parameters of a benchmark run. ``resident_share`` is the fraction of GPU pages that hold cached blocks
    for the whole run.
    """

    arena_bytes: int
    rounds: int
    round_bytes: int
    resident_share: float


FULL: Final = Scale(arena_bytes=9 << 30, rounds=5, round_bytes=32 << 30, resident_share=1.0)
QUICK: Final = Scale(arena_bytes=4 << 30, rounds=1, round_bytes=16 << 30, resident_share=0.0)


class SavesRow(Row, frozen=True, kw_only=True):
    """Result row for the CPU time that the agent's event loop spends on saving KV pages in one workload.

    Attributes:
        loop_us_per_block: the event loop's total CPU time per block, as the median over all rounds.
        net_us_per_block: the median CPU time per block after subtracting the event loop's idle CPU usage.
        idle_share: the event loop's utilization while no pages are being saved.
        loop_share: the projected utilization at a rate of ``target_blocks_per_s``, including ``idle_share``.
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
    """Run the KV page saving benchmark, starting new agents for each workload."""
    progress = progress or Progress()
    rows = [measure(case, QUICK if quick else FULL, progress) for case in CASES]
    return report.make_report("saves", rows, check_targets(rows), quick=quick, overrides=OVERRIDES)


def check_targets(rows: list[SavesRow]) -> list[Target]:
    """Check the agent's event loop utilization in each benchmark case against the pass/fail threshold."""
    what = "CPU time of the agent's event loop at the target rate"
    return [
        at_most(f"saves.{row.case}.loop", report.ratio(row.loop_share, 1.0), LOOP_SHARE_MAX, "of the loop", what)
        for row in rows
    ]


def measure(case: SavesCase, scale: Scale, progress: Progress) -> SavesRow:
    """Measure the agent's cost of saving KV pages in one workload. The arena and the page pools are filled first, so
    that in the timed rounds each new block evicts an old block.
    """
    model = case.model
    arena_blocks = scale.arena_bytes // model.block_bytes
    with fleet() as agents, contextlib.ExitStack() as exits:
        agent = agents.start("agent", capacity_bytes=scale.arena_bytes, transport="tcp")
        peer = agents.start("peer", capacity_bytes=64 << 20, transport="tcp")
        _, at_peer = agents.open(peer, model.layout)

        def start(pages: int, *, save: bool = True) -> Replica:
            return exits.enter_context(contextlib.closing(Replica(agent.socket, model, pages=pages, save=save)))

        # Saving enough blocks to fill real pools would take minutes. This idle pool gives the tables their real size.
        if resident := new_keys(int(scale.resident_share * model.gpu_pages * case.replicas)):
            start(len(resident), save=False).step(resident)
            wait_remote(at_peer, resident[::1_000] + resident[-1:])
        # The active pools are smaller than the full-size arena, which is the costlier case: each block is published
        # three times (in HBM, in DRAM, evicted).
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
    return SavesRow(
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


def _timed(agent: LocalAgent, work: Callable[[], int]) -> _Round:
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


def _drive(case: SavesCase, replicas: list[Replica], blocks: int) -> int:
    """Run engine steps on the replicas in turn until they have filled at least ``blocks`` KV pages. Return the number
    of pages filled.
    """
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


def _settled(agent: LocalAgent, replicas: list[Replica]) -> dict[str, float]:
    """Wait until every filled page is committed to the arena, and return the agent's metrics."""
    filled = sum(replica.filled for replica in replicas)
    wait_until("all pages to be saved", lambda: agent.metrics(SAVED)[SAVED] == filled)
    return agent.metrics()


def loop_seconds(agent: LocalAgent) -> float:
    """Return the CPU time, user and system, of the agent's main thread, which runs its event loop."""
    pid = agent.process.pid
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9
