"""The hits and saves that ``p2pkv bench node`` times. Each prepares its cell at full speed, then sets the clock."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, TypeVar

from p2pkv.launch.agent import LocalAgent
from p2pkv_benchmarks.harness.agents import wait_until
from p2pkv_benchmarks.node.cases import PREFILL_TOKENS_PER_S, Measured, Workload
from p2pkv_benchmarks.node.cell import WRITE_THROUGH, Cell, Prompt
from p2pkv_benchmarks.node.models import DENSE_BLOCK_BYTES
from p2pkv_benchmarks.node.simulated.hardware import sleep_until
from p2pkv_benchmarks.saves_replica import new_keys

SETTLE_S: Final = 1.0
"""Time in which the agents finish their moves and gossip."""
BETWEEN_SAMPLES_S: Final = 0.05
PREFILL_BYTES_PER_S: Final = 4e9
"""The KV that a busy node computes: 15,000 tokens/s."""
STEP_TOKENS: Final = 8_192
STORED: Final = 'p2pkv_put_blocks_total{result="stored"}'
ARENA_PROMPTS: Final = 64
OVERFLOW_PROMPTS: Final = 20
LEAD_PROMPTS: Final = 4
"""The prompts that still fit into the arena when the node's prefill slows to its real rate."""

T = TypeVar("T")


def measure_hits(cell: Cell) -> Measured:
    """Put prompts into the case's source, and time the lookup and load of each."""
    size = cell.size
    workload = cell.case.workload
    prompts = _new_prompts(cell, cell.case.samples)
    holder = _start_holder(cell, prompts)
    if workload is Workload.LOCAL_HIT:
        reader = holder
    elif workload is Workload.FULL_ARENA_HIT:
        reader = cell.start_full_agent("reader")
    else:
        reader = cell.start_agent("reader", size.arena_bytes)
    replica = cell.start_replica(reader, 2 * cell.prompt.blocks)
    for prompt in prompts:
        replica.wait_until_known(prompt)

    def hit(prompt: Prompt) -> bool:
        return replica.look_up(prompt) == len(prompt) and replica.load(prompt)

    if cell.storage:
        return _time(cell, hit, prompts, holder, f"p2pkv_{cell.storage}_read_blocks_total")
    source = "local" if reader is holder else "peer"
    return _time(cell, hit, prompts, reader, f'p2pkv_get_blocks_total{{source="{source}"}}')


def _start_holder(cell: Cell, prompts: Sequence[Prompt]) -> LocalAgent:
    if cell.storage:
        cell.fill_storage("holder", prompts)
    holder = cell.start_agent("holder", cell.size.arena_bytes)
    if cell.case.workload is Workload.PAGES_HIT:
        replica = cell.start_replica(holder, len(prompts) * cell.prompt.blocks, save=False)
        for prompt in prompts:
            replica.step(prompt)
    elif not cell.storage:
        cell.fill_arena(holder, prompts)
    return holder


def measure_saves(cell: Cell) -> Measured:
    """Time how long each prompt takes from GPU pages to the node's lowest tier."""
    agent = cell.start_agent("writer", cell.size.arena_bytes, WRITE_THROUGH if cell.storage else {})
    replica = cell.start_replica(agent, 2 * cell.prompt.blocks)
    saved_blocks = 0

    def save(prompt: Prompt) -> bool:
        nonlocal saved_blocks
        replica.prefill(prompt)
        saved_blocks += cell.prompt.blocks
        if cell.storage:
            cell.wait_until_written(agent, saved_blocks)
        return True

    return _time(cell, save, _new_prompts(cell, cell.case.samples), agent, STORED)


def measure_prefill(cell: Cell) -> Measured:
    """Prefill a prompt on every replica at its real rate, and time how long all take to reach a full arena."""
    agent = cell.start_full_agent("writer")
    replicas = [cell.start_replica(agent, 2 * cell.prompt.blocks) for _ in range(cell.case.replicas)]
    tokens = range(cell.prompt.tokens)
    due_blocks = agent.metrics(STORED)[STORED] + len(replicas) * cell.prompt.blocks

    def prefill(prompts: Sequence[Prompt]) -> bool:
        began = time.monotonic()
        requests = list(zip(replicas, prompts, strict=True))
        for replica, prompt in requests:
            replica.look_up(prompt)
        for first in tokens[::STEP_TOKENS]:
            step = tokens[first : first + STEP_TOKENS]
            sleep_until(began + step.stop / PREFILL_TOKENS_PER_S)
            for replica, prompt in requests:
                replica.step(prompt, step)
        for replica in replicas:
            replica.wait_until_copied()
        wait_until("the pages to be stored", lambda: agent.metrics(STORED)[STORED] >= due_blocks)
        return True

    return _time(cell, prefill, [_new_prompts(cell, len(replicas))], agent, STORED)


def measure_overflow(cell: Cell) -> Measured:
    """Overfill a node beside an empty peer, and return the share of the excess that is still a cached prefix."""
    arena_bytes = cell.size.full_arena_bytes
    prompt_bytes = arena_bytes // ARENA_PROMPTS
    prompt_blocks = prompt_bytes // DENSE_BLOCK_BYTES
    prompts = [new_keys(prompt_blocks) for _ in range(ARENA_PROMPTS + OVERFLOW_PROMPTS)]
    replica = cell.start_replica(cell.start_agent("busy", arena_bytes), prompt_blocks)
    cell.start_replica(cell.start_agent("idle", arena_bytes), prompt_blocks)
    time.sleep(SETTLE_S)
    first_paced = ARENA_PROMPTS - LEAD_PROMPTS
    for prompt in prompts[:first_paced]:
        replica.prefill(prompt)
    cell.begin_timing()
    next_at = time.monotonic()
    for prompt in prompts[first_paced:]:
        replica.prefill(prompt)
        next_at += prompt_bytes / PREFILL_BYTES_PER_S
        sleep_until(next_at)
    time.sleep(SETTLE_S)
    cached_prompts = sum(replica.find(prompt).anywhere for prompt in prompts) / prompt_blocks
    return Measured(percent=100 * max(0, cached_prompts - ARENA_PROMPTS) / OVERFLOW_PROMPTS)


def _new_prompts(cell: Cell, count: int) -> list[Prompt]:
    return [cell.new_prompt() for _ in range(count)]


def _time(cell: Cell, move: Callable[[T], bool], samples: Sequence[T], witness: LocalAgent, counter: str) -> Measured:
    """Time ``move``, which returns whether it succeeded, on each sample. The witness's counter confirms the path."""
    time.sleep(SETTLE_S)
    cell.begin_timing()
    counted_before = witness.metrics(counter)[counter]
    loop_s_before = {agent: _loop_seconds(agent) for agent in cell.agents}
    sample_gb = cell.case.replicas * cell.prompt.arena_bytes / 1e9
    gb_s = []
    for sample in samples:
        began = time.monotonic()
        succeeded = move(sample)
        gb_s.append(sample_gb / (time.monotonic() - began) if succeeded else 0.0)
        time.sleep(BETWEEN_SAMPLES_S)
    loop_s = max(_loop_seconds(agent) - before for agent, before in loop_s_before.items())
    counted = witness.metrics(counter)[counter] - counted_before
    # While a save to storage is awaited, much of the event loop's time goes into answering the polls for its metrics.
    was_polled = bool(cell.storage) and counter == STORED
    return Measured(
        gb_s=gb_s,
        from_source=counted / (len(samples) * cell.case.replicas * cell.prompt.blocks),
        loop_ms_per_gb=None if was_polled else 1e3 * loop_s / (sample_gb * len(samples)),
    )


def _loop_seconds(agent: LocalAgent) -> float:
    """Return the CPU time, user and system, of the agent's main thread, which runs its event loop."""
    pid = agent.process.pid
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9
