"""``p2pkv bench idle``: the CPU usage of idle agents.

Two agents each have a client connected and blocks stored. Some blocks are pulled first, so that all connections and
endpoints exist. The benchmark then sends no requests and measures the CPU time of the agents and their children.
"""

from __future__ import annotations

import random
import time
from typing import Final

from p2pkv.bench import report
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, Row
from p2pkv.errors import P2PKVError
from p2pkv.launch.agent import LocalAgent
from p2pkv_benchmarks.harness import raw_nixl
from p2pkv_benchmarks.harness.agents import Fleet, fleet, layout_of, put_all, wait_remote
from p2pkv_benchmarks.harness.procfs import descendants, process_seconds

IDLE_S: Final = 30.0
IDLE_QUICK_S: Final = 5.0
SETTLE_S: Final = 3.0
"""Seconds to wait after the last block fetch before measuring idle CPU usage. The wait keeps prefaulting and other
follow-up work out of the measurement.
"""
BLOCK_BYTES: Final = 1 << 20
BLOCKS: Final = 16
CAPACITY_BYTES: Final = 256 << 20


class IdleRow(Row, frozen=True, kw_only=True):
    """Result row for one idle agent's CPU usage, including its NIXL process, in percent of one core."""

    agent: str
    transport: str
    seconds: float
    processes: int
    agent_percent: float | None
    children_percent: float | None
    total_percent: float | None


def run(*, quick: bool = False, progress: Progress | None = None) -> Report:
    """Measure idle CPU usage with each transport that is installed."""
    progress = progress or Progress()
    transports = ["tcp", "nixl"] if raw_nixl.installed() else ["tcp"]
    rows: list[IdleRow] = []
    for transport in transports:
        with fleet() as agents:
            rows += measure(agents, transport, IDLE_QUICK_S if quick else IDLE_S, progress)
    return report.make_report("idle", rows, [], quick=quick)


def measure(agents: Fleet, transport: str, idle_s: float, progress: Progress) -> list[IdleRow]:
    """Start two agents, pull blocks between them, and then measure their CPU usage while idle."""
    owner = agents.start("owner", capacity_bytes=CAPACITY_BYTES, transport=transport)
    reader = agents.start("reader", capacity_bytes=CAPACITY_BYTES, transport=transport)
    if transport not in owner.ready.transports:
        raise P2PKVError("the agent started without the requested transport", transport=transport)
    layout = layout_of(BLOCK_BYTES)
    (_, at_owner), (_, at_reader) = agents.open(owner, layout), agents.open(reader, layout)
    rng = random.Random(0)
    keys = [rng.randbytes(32) for _ in range(BLOCKS)]
    put_all(at_owner, keys, [rng.randbytes(BLOCK_BYTES)] * BLOCKS)
    wait_remote(at_reader, keys)
    got = at_reader.get_into(keys, [bytearray(BLOCK_BYTES) for _ in keys], deadline_ms=10_000)
    if not all(got):
        raise P2PKVError("cannot fetch the warm-up blocks from the peer", got=sum(got), of=len(got))
    time.sleep(SETTLE_S)
    watched = {agent.name: agent for agent in (owner, reader)}
    began = time.monotonic()
    before = {name: cpu_seconds(agent) for name, agent in watched.items()}
    while (passed := time.monotonic() - began) < idle_s:
        progress.step(f"idle with {transport}, seconds", int(passed), int(idle_s))
        time.sleep(min(1.0, idle_s - passed))
    progress.step(f"idle with {transport}, seconds", int(idle_s), int(idle_s))
    after = {name: cpu_seconds(agent) for name, agent in watched.items()}
    seconds = time.monotonic() - began
    rows = []
    for name in watched:
        own, children = (after[name][i] - before[name][i] for i in range(2))
        rows.append(
            IdleRow(
                agent=name,
                transport=transport,
                seconds=report.rounded(seconds) or seconds,
                processes=1 + len(list(descendants(watched[name].process.pid))),
                agent_percent=report.rounded(100 * own / seconds),
                children_percent=report.rounded(100 * children / seconds),
                total_percent=report.rounded(100 * (own + children) / seconds),
            )
        )
    return rows


def cpu_seconds(agent: LocalAgent) -> tuple[float, float]:
    """Return the CPU seconds used so far by an agent and by its descendants, as a pair."""
    pid = agent.process.pid
    return process_seconds(pid), sum(process_seconds(child) for child in descendants(pid))
