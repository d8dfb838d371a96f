"""Benchmark child process that measures the memory use and speed of a very large prefix index.

The command-line arguments are the total number of index entries and the number of nodes that hold blocks. The result is
printed as one line of JSON.
"""

from __future__ import annotations

import random
import sys
import time
from typing import Final

import msgspec

from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier
from p2pkv_benchmarks.harness.child import answer
from p2pkv_benchmarks.index.workload_process import numbers, rss
from p2pkv_benchmarks.index.workloads import CHAIN

SAMPLES: Final = 10_000
KEPT_EVERY: Final = 50
"""Sampling interval for the lookup measurement. Of the prompts whose block keys are inserted into the index, one in
every ``KEPT_EVERY`` is looked up afterwards.
"""


class LargeIndexResult(msgspec.Struct, frozen=True):
    """Measurements of a large index: CPU seconds to insert, memory, lookup latencies, and incorrect results."""

    entries: int
    store_s: float
    rss_bytes: int
    memory_bytes: int
    latencies: list[float]
    wrong: int


def measure(entries: int, owners: int) -> LargeIndexResult:
    """Fill an index with random chains of block keys, each held by one node, then time lookups of a sample of the
    chains.
    """
    rng = random.Random(1)
    kept: list[tuple[int, bytes]] = []
    before = rss()
    index = PrefixIndex()
    chains = -(-entries // CHAIN)
    store_s = 0.0
    for n in range(chains):
        owner, keys = n % owners + 1, rng.randbytes(8 * CHAIN)
        if n % KEPT_EVERY == 0 and len(kept) < SAMPLES:
            kept.append((owner, keys))
        began = time.process_time()
        index.apply(owner, keys, Tier.DRAM)
        store_s += time.process_time() - began
    grown = rss() - before - sum(len(keys) for _, keys in kept)
    latencies, wrong = [], 0
    rng.shuffle(kept)
    for owner, keys in kept:
        chain = numbers(keys)
        began = time.perf_counter()
        found = index.match(chain)
        latencies.append(time.perf_counter() - began)
        wrong += [(row.node, row.depth) for row in found] != [(owner, CHAIN)]
    stats = index.stats()
    wrong += stats.entries != chains * CHAIN
    return LargeIndexResult(stats.entries, store_s, grown, stats.memory_bytes, latencies, wrong)


if __name__ == "__main__":
    answer(msgspec.json.encode(measure(int(sys.argv[1]), int(sys.argv[2]))).decode())
