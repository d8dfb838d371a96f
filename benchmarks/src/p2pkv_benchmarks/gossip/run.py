"""``p2pkv bench gossip``: measure the CPU and memory that one agent spends on gossip in a cluster of 1,000 nodes.

The agent's peer networking runs in a separate process pinned to its own CPU, with real sockets and encrypted datagrams.
The benchmark process emulates the other nodes. Each emulated node gossips its KV block insertions and evictions five
times per second, as in a real cluster of that size. The agent gossips its own changes to every emulated node.
"""

from __future__ import annotations

import os
import secrets
import tempfile
import time
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.bench import report
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, Row, Target, at_least
from p2pkv.errors import Unavailable
from p2pkv.gossip.auth import keyfile
from p2pkv.gossip.auth.keyring import KEY_BYTES, Key, Keyring
from p2pkv.launch.child import Child
from p2pkv_benchmarks.gossip.agent import GossipStats
from p2pkv_benchmarks.gossip.cell import EmulatedPeers
from p2pkv_benchmarks.gossip.join import JoinSimulation
from p2pkv_benchmarks.harness.child import start_module

NODES: Final = 1_000
NODES_QUICK: Final = 100
BLOCKS: Final = 25_000
BLOCKS_QUICK: Final = 1_000
ROUND_S: Final = 0.2
CHANGES_PER_S: Final = 780
MEASURE_S: Final = 10.0
MEASURE_QUICK_S: Final = 2.0
LOAD_ROUNDS: Final = 40
LOAD_DELTAS: Final = 16


class JoinRow(Row, frozen=True, kw_only=True):
    """Result row for a node joining the cell. ``seconds`` is the simulated time until the node is fully synced, and
    ``working_s`` is the part spent processing.
    """

    case: str
    nodes: int
    entries: int
    seconds: float | None
    working_s: float | None
    received_mb: float | None
    wants: int


class GossipRow(Row, frozen=True, kw_only=True):
    """Result row for one agent under steady gossip traffic. CPU usage is in percent of one core."""

    case: str
    nodes: int
    entries: int
    frames_in_per_s: float | None
    frames_out_per_s: float | None
    cpu_percent: float | None
    us_per_frame: float | None
    nacks: int
    rss_mb: float | None
    index_mb: float | None


def run(*, quick: bool = False, progress: Progress | None = None) -> Report:
    """Run the gossip benchmark. It measures three cases: peers that send only heartbeats, peers that gossip a typical
    rate of KV block insertions and evictions, and a node joining the cluster.
    """
    progress = progress or Progress()
    nodes, blocks = (NODES_QUICK, BLOCKS_QUICK) if quick else (NODES, BLOCKS)
    seconds = MEASURE_QUICK_S if quick else MEASURE_S
    cpus = sorted(os.sched_getaffinity(0))
    if len(cpus) > 1:
        os.sched_setaffinity(0, set(cpus[1:]))
    ring = Keyring([Key(secrets.token_bytes(KEY_BYTES))])
    try:
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory) / "keys"
            keyfile.write(path, ring)
            first = cpus[0] if len(cpus) > 1 else -1
            with start_module("gossip.agent", str(path), str(first), str(CHANGES_PER_S)) as agent:
                rows = measure(agent, ring, nodes, blocks, seconds, progress)
    finally:
        os.sched_setaffinity(0, set(cpus))
    progress.say("simulating a node joining")
    joined = JoinSimulation(nodes, blocks).run()
    join = JoinRow(
        case="join",
        nodes=nodes,
        entries=joined.entries,
        seconds=report.rounded(joined.seconds),
        working_s=report.rounded(joined.working_s),
        received_mb=report.rounded(joined.received_bytes / 1e6),
        wants=joined.wants,
    )
    return report.make_report("gossip", [*rows, join], check_targets(rows, join), quick=quick)


def query_stats(agent: Child) -> GossipStats:
    """Request the measured process's counters."""
    return msgspec.json.decode(agent.ask("stats"), type=GossipStats)


def measure(
    agent: Child, ring: Keyring, nodes: int, blocks: int, seconds: float, progress: Progress
) -> list[GossipRow]:
    """Start the emulated peers, and measure the agent while the peers send only heartbeats. Then fill the agent's block
    index, and measure the agent while the peers gossip a typical rate of KV block insertions and evictions.
    """
    stats = query_stats(agent)
    rows = []
    with EmulatedPeers(nodes - 1, ring, ("127.0.0.1", stats.port)) as others:
        if not others.serve(lambda: query_stats(agent).alive == nodes - 1, 60.0):
            raise Unavailable(
                "the agent did not discover all emulated nodes in time", alive=query_stats(agent).alive, nodes=nodes - 1
            )
        progress.say(f"the agent has discovered {nodes - 1} nodes")
        rows.append(measure_case(agent, others, "heartbeats", 0, seconds))
        for number in range(LOAD_ROUNDS):  # round-robin, so that no node times out
            for node in others.nodes:
                node.store(blocks // LOAD_ROUNDS)
                node.flush(LOAD_DELTAS)
            others.serve(lambda: True, 1.0)
            progress.step("publishing the nodes' entries, rounds", number + 1, LOAD_ROUNDS)
        wanted = (nodes - 1) * (blocks // LOAD_ROUNDS) * LOAD_ROUNDS
        if not others.serve(lambda: query_stats(agent).entries >= wanted, 120.0):
            raise Unavailable(
                "the agent did not sync all index entries in time", entries=query_stats(agent).entries, wanted=wanted
            )
        rows.append(measure_case(agent, others, "typical", int(CHANGES_PER_S * ROUND_S), seconds))
    return rows


def measure_case(agent: Child, others: EmulatedPeers, name: str, changes: int, seconds: float) -> GossipRow:
    """Measure the agent's CPU and memory usage while the emulated peers take turns publishing at evenly spaced
    times."""
    before, began = query_stats(agent), time.monotonic()
    step = ROUND_S / len(others.nodes)
    turn = 0
    while (due := began + turn * step) < began + seconds:
        wait = due - time.monotonic()
        if wait > 0.001:
            time.sleep(wait)
        node = others.nodes[turn % len(others.nodes)]
        if changes:
            node.change(changes)
        node.flush()
        turn += 1
    after, took = query_stats(agent), time.monotonic() - began
    frames_in, frames_out = after.received - before.received, after.sent - before.sent
    cpu_s = after.cpu_s - before.cpu_s
    return GossipRow(
        case=name,
        nodes=len(others.nodes) + 1,
        entries=after.entries,
        frames_in_per_s=report.rounded(frames_in / took),
        frames_out_per_s=report.rounded(frames_out / took),
        cpu_percent=report.rounded(100 * cpu_s / took),
        us_per_frame=report.rounded(1e6 * cpu_s / max(1, frames_in + frames_out)),
        nacks=after.nacks - before.nacks,
        rss_mb=report.rounded(after.rss_bytes / 1e6),
        index_mb=report.rounded(after.index_bytes / 1e6),
    )


def check_targets(rows: list[GossipRow], join: JoinRow) -> list[Target]:
    """Check that the agent had the traffic of a cell of 1,000 nodes. A smaller run has no targets."""
    if join.nodes < NODES:
        return []
    by_case = {row.case: row for row in rows}
    nan = float("nan")
    typical = by_case["typical"]
    return [
        at_least("gossip.frames_in", typical.frames_in_per_s or nan, 4_500, "1/s", "frames received"),
        at_least("gossip.frames_out", typical.frames_out_per_s or nan, 4_500, "1/s", "frames sent"),
    ]
