"""Measure the capacity curve's sampling error and CPU time in cells that are too large to run here.

    python benchmarks/curve_sampling.py TRACE [--share 0.15] [--nodes 8,64,1000] [--seeds 3] [--json]

The cell has 256 GiB per node and serves Llama-70B in blocks of 64 tokens. Its traffic is as many copies of the trace's
first 6,000 requests, each with its own blocks, as make its memory ``--share`` of all distinct blocks. The agent's
simulation replays their sample. The reference is one copy in the agent's real store, with that copy's share of the
memory and no sampling. The second half of the requests counts.
"""

from __future__ import annotations

import argparse
import json
import math
import random
import time
from collections.abc import Sequence
from pathlib import Path

from p2pkv._native import sample_blocks
from p2pkv.agent.curve import simulation
from p2pkv.agent.curve.members import CellSize
from p2pkv.bench import trace
from p2pkv.bench.sim import store_replay
from p2pkv.store.eviction.reuse import ReuseAware
from p2pkv.wire.curve import SCALES, Simulate

ARENA_BYTES, BLOCK_BYTES, BLOCK_TOKENS = 256 << 30, 20 << 20, 64
SPLIT = 512 // BLOCK_TOKENS
REQUESTS = 6000


def reference(requests: Sequence[trace.Request], distinct: int, share: float) -> list[float]:
    """Return the real store's hit rate at each point of the curve."""
    first = len(requests) // 2
    asked = sum(len(each.chain) for each in requests[first:])
    hits = [store_replay.hits(requests, ReuseAware, int(s * share * distinct), first, lambda _: None) for s in SCALES]
    new = distinct - len({block for each in requests[:first] for block in each.chain})
    return [each / asked for each in (*hits, asked - new)]


def predict(
    requests: Sequence[trace.Request], cell: CellSize, copies: int, seed: int
) -> tuple[list[float], int, float]:
    """Return the curve's hit rates, its sampling ratio, and the simulation's CPU seconds per lookup."""
    rng, cpu_s, curve = random.Random(seed), 0.0, None
    model = simulation.Simulation(cell, requests[0].at_s)
    sampled: dict[int, list[tuple[int, bytes]]] = {}  # for each block of the trace: (copy, sampled block)
    for number, request in enumerate(requests, start=1):
        prompts = [b""] * copies
        for block in request.chain:
            if block not in sampled:
                _, packed = sample_blocks(rng.randbytes(8 * SPLIT * copies), 0, BLOCK_BYTES, cell.stride_bytes)
                sampled[block] = [(rng.randrange(copies), packed[at : at + 8]) for at in range(0, len(packed), 8)]
            for copy, packed in sampled[block]:
                prompts[copy] += packed
        tokens, now = len(request.chain) * SPLIT * BLOCK_TOKENS, request.at_s
        batch = Simulate(now, cell.stride_bytes, 0, [(now, 1, tokens, BLOCK_TOKENS, 0, each) for each in prompts])
        began = time.thread_time()
        if not model.add(batch, now):
            raise SystemExit("the simulation's queue is full: use fewer nodes")
        if number % 100 == 0 or number in (len(requests) // 2, len(requests)):
            curve = model.advance(now, cell)
        cpu_s += time.thread_time() - began
    assert curve is not None
    return [point.hit_rate for point in curve.points], curve.sample_one_in, cpu_s / len(requests) / copies


def main() -> None:
    """Print the largest error among the seeds at each point, in percentage points."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trace", type=Path)
    parser.add_argument("--share", type=float, default=0.15)
    parser.add_argument("--nodes", default="8,64,1000")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    simulation.WINDOW_S = math.inf  # type: ignore[misc]
    requests = trace.read(arguments.trace)[:REQUESTS]
    distinct = len({block for each in requests for block in each.chain})
    exact, copy_bytes = reference(requests, distinct, arguments.share), arguments.share * distinct * SPLIT * BLOCK_BYTES
    for nodes in map(int, arguments.nodes.split(",")):
        copies = max(1, round(nodes * ARENA_BYTES / copy_bytes))
        cell = CellSize(int(copies * copy_bytes), nodes)
        runs = [predict(requests, cell, copies, seed) for seed in range(arguments.seeds)]
        errors = [max((rates[at] - rate for rates, *_ in runs), key=abs) for at, rate in enumerate(exact)]
        row = {
            "cell_tib": round(cell.capacity_bytes / (1 << 40), 1),
            "sample_one_in": runs[0][1],
            "hit_percent": [round(100 * rate, 1) for rate in exact],
            "error_points": [round(100 * error, 1) for error in errors],
            "cpu_us_per_lookup": round(1e6 * min(run[2] for run in runs)),
        }
        print(json.dumps(row) if arguments.json else ", ".join(f"{name} {value}" for name, value in row.items()))


if __name__ == "__main__":
    main()
