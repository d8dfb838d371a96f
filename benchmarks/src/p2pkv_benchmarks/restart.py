"""``p2pkv bench restart``: the time until a restarted agent serves hits from the memory that its keeper kept.

A client looks up and stores prompts as an engine does. The agent is then stopped or killed, and started again. The
time runs from starting the process until a new client has looked up and read the least recently used prompt, which the
background verification reaches last. Afterwards, the client reads every block.
"""

from __future__ import annotations

import math
import random
import signal
import tempfile
import time
from pathlib import Path
from typing import Final

from p2pkv.bench import report
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, Row, Target, at_least, at_most
from p2pkv.client import Cache
from p2pkv.launch.agent import LocalAgent
from p2pkv_benchmarks.harness import goals
from p2pkv_benchmarks.harness.agents import OVER_TCP, Fleet, fleet, layout_of, put_all
from p2pkv_benchmarks.harness.keeper import LocalKeeper
from p2pkv_benchmarks.harness.procfs import process_seconds

PROMPTS: Final = 1000
PROMPTS_QUICK: Final = 10
PROMPT_BLOCKS: Final = 1000
BLOCK_BYTES: Final = 4096
KEY_BYTES: Final = 32
SPARE_BYTES: Final = 16 << 20
DEADLINE_MS: Final = 30_000
PEER_SETTINGS: Final = {"pool.enabled": "false"}
"""The peer holds no blocks. It exists because an agent in a cell also prepares its announcements during startup."""
LAYOUT: Final = layout_of(BLOCK_BYTES)


class RestartRow(Row, frozen=True, kw_only=True):
    """Result row for one restart. ``cpu_s`` is the agent's CPU time until the first hit."""

    signal: str
    blocks: int
    stop_s: float | None
    first_hit_s: float | None
    cpu_s: float | None
    kept_blocks: int
    wrong_blocks: int


def run(*, quick: bool = False, progress: Progress | None = None) -> Report:
    """Fill an agent, and measure its restart after SIGKILL and after SIGTERM."""
    progress = progress or Progress()
    prompts = PROMPTS_QUICK if quick else PROMPTS
    with (
        tempfile.TemporaryDirectory(prefix="p2pkv-bench-") as directory,
        LocalKeeper("keeper", Path(directory)) as keeper,
        fleet() as agents,
    ):
        capacity = prompts * PROMPT_BLOCKS * BLOCK_BYTES + SPARE_BYTES
        agents.start("peer", capacity_bytes=SPARE_BYTES, transport="tcp", settings=PEER_SETTINGS)
        settings = {"store.keeper": keeper.socket, "state_dir": f"{directory}/state"}
        agent = agents.start("agent", capacity_bytes=capacity, transport="tcp", settings=settings)
        agent.wait_for_peers(1)
        client, cache = agents.open(agent, LAYOUT)
        with client:
            for number in range(prompts):
                keys, blocks = _prompt(number)
                cache.match(keys, deadline_ms=DEADLINE_MS)
                put_all(cache, keys, blocks)
                progress.step("storing prompts", number + 1, prompts)
        rows = [_measure(agents, agent, each, prompts, progress) for each in (signal.SIGKILL, signal.SIGTERM)]
    overrides = {"agents": OVER_TCP, "measured agent": {"store.keeper": "SOCKET"}, "idle peer": PEER_SETTINGS}
    return report.make_report("restart", rows, check_targets(rows), quick=quick, overrides=overrides)


def check_targets(rows: list[RestartRow]) -> list[Target]:
    """Check the slowest restart's time to the first hit, and that each restart kept every block unchanged."""
    slowest_s = max(row.first_hit_s or math.inf for row in rows)
    what = "time from the agent's start to its first hit, in the slowest restart"
    targets = [goals.RESTART_FIRST_HIT.check("restart.first_hit", slowest_s, what)]
    for row in rows:
        name = f"restart.{row.signal.lower()}"
        targets += [
            at_least(
                f"{name}.kept",
                100 * row.kept_blocks / row.blocks,
                99,
                "%",
                f"{row.signal}: blocks that are still cached",
            ),
            at_most(f"{name}.wrong", row.wrong_blocks, 0, "blocks", f"{row.signal}: blocks with wrong bytes"),
        ]
    return targets


def _measure(agents: Fleet, agent: LocalAgent, ending: signal.Signals, prompts: int, progress: Progress) -> RestartRow:
    stopping = time.monotonic()
    if ending is signal.SIGKILL:
        agent.kill()
    agent.stop()
    began = time.monotonic()
    agent.restart()
    agent.wait_started()
    client, cache = agents.open(agent, LAYOUT)
    with client:
        reads = _read(cache, 0)
        first_hit_s = time.monotonic() - began if sum(reads) == PROMPT_BLOCKS else float("nan")
        cpu_s = process_seconds(agent.process.pid)
        for number in range(1, prompts):
            reads += _read(cache, number)
            progress.step(f"reading prompts after {ending.name}", number + 1, prompts)
    return RestartRow(
        signal=ending.name,
        blocks=prompts * PROMPT_BLOCKS,
        stop_s=report.rounded(began - stopping),
        first_hit_s=report.rounded(first_hit_s),
        cpu_s=report.rounded(cpu_s),
        kept_blocks=reads.count(True),
        wrong_blocks=reads.count(False),
    )


def _prompt(number: int) -> tuple[list[bytes], list[bytes]]:
    """Return a prompt's keys and blocks."""
    rng = random.Random(number)
    keys = [rng.randbytes(KEY_BYTES) for _ in range(PROMPT_BLOCKS)]
    return keys, [key * (BLOCK_BYTES // KEY_BYTES) for key in keys]


def _read(cache: Cache, number: int) -> list[bool]:
    """Look up and read a prompt. Return, for each hit, whether its bytes are correct."""
    keys, blocks = _prompt(number)
    found = cache.match(keys, deadline_ms=DEADLINE_MS).present
    buffers = [bytearray(BLOCK_BYTES) for _ in keys]
    hits = cache.get_into(keys, buffers, deadline_ms=DEADLINE_MS)
    return [buffers[i] == blocks[i] for i, hit in enumerate(hits) if hit and found[i] is not None]
