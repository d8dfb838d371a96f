"""Child process that measures lookup latency while another thread applies a million index changes per second.

Its argument is the number of lookups per case. It prints one line of JSON with percentiles, because the samples would
exceed the limit of a line.
"""

from __future__ import annotations

import itertools
import random
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from typing import Final

import msgspec

from p2pkv.bench.report import Row, percentile, rounded
from p2pkv.errors import P2PKVError
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier
from p2pkv_benchmarks.harness.child import answer
from p2pkv_benchmarks.index.reference import ReferenceIndex
from p2pkv_benchmarks.index.workload_process import numbers
from p2pkv_benchmarks.index.workloads import CHAIN, make, queries

ENTRIES_PER_S: Final = 1_000_000
NODES: Final = 20
BLOCKS: Final = 20 * CHAIN
WRITERS_NODE: Final = NODES + 1
BATCH: Final = 8 * CHAIN
"""Number of keys per write to the prefix index. It equals the maximum number of keys in one gossip update."""
KEPT: Final = 8
"""Number of key batches that the writer thread keeps in the index in the steady-state case. Older batches are removed.
"""
BATCHES: Final = 1_000
ROUNDS: Final = 10
"""Rounds per case. The cases are interleaved, so that background load affects them equally."""


class ConcurrentRow(Row, frozen=True, kw_only=True):
    """Result row for prefix index lookup latency in one of three cases: no concurrent writes, concurrent inserts and
    removals, or concurrent inserts only. ``wrong`` counts the results that differ from the reference index's.
    """

    case: str
    entries_per_s: float | None
    samples: int
    p50_us: float | None
    p99_us: float | None
    p99_99_us: float | None
    wrong: int


class IndexWriter:
    """A thread that inserts batches of keys into the prefix index at a steady rate. Each batch is removed after
    ``kept`` newer batches have been inserted, or never if ``kept`` is None.

    The batches are generated in advance, because generating a batch would hold the GIL longer than inserting it.
    """

    def __init__(self, index: PrefixIndex, kept: int | None, batches: Iterator[bytes]) -> None:
        self.entries = 0
        self.held: deque[bytes] = deque()
        self._batches = batches
        self._index = index
        self._kept = kept
        self._begun = threading.Event()
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._started = time.monotonic()

    def _run(self) -> None:
        while not self._over.is_set():
            batch = next(self._batches, None)
            if batch is None:
                return
            self.held.append(batch)
            self._index.apply(WRITERS_NODE, self.held[-1], Tier.DRAM)
            self.entries += BATCH
            if self._kept is not None and len(self.held) > self._kept:
                self._index.apply(WRITERS_NODE, self.held.popleft(), Tier.GONE)
                self.entries += BATCH
            self._begun.set()
            self._over.wait(max(0.0, self._started + self.entries / ENTRIES_PER_S - time.monotonic()))

    def __enter__(self) -> IndexWriter:
        self._started = time.monotonic()
        self._thread.start()
        self._begun.wait(10.0)
        return self

    def __exit__(self, *_: object) -> None:
        ended = not self._thread.is_alive()
        self._over.set()
        self._thread.join()
        if ended:
            raise P2PKVError("the index writer ran out of batches", hint="Raise BATCHES, or run fewer lookups.")

    @property
    def rate(self) -> float:
        """The average number of entries applied per second so far."""
        return self.entries / (time.monotonic() - self._started)


def batches_of(seed: int) -> list[bytes]:
    """Pre-generate enough batches of random keys to keep the index writer thread busy for a whole round."""
    rng = random.Random(f"writer {seed}")  # a seed distinct from the workload's
    return [rng.randbytes(8 * BATCH) for _ in range(BATCHES)]


def measure(samples: int) -> list[ConcurrentRow]:
    """Measure index lookup latency with no writer, a steady-state writer and an insert-only writer, interleaving the
    three cases. The insert-only case uses a separate index, which keeps growing.
    """
    workload = make("disjoint", NODES, BLOCKS)
    chains = [numbers(keys) for keys in queries(workload, "full", 64)]
    steady, growing, oracle = PrefixIndex(), PrefixIndex(), ReferenceIndex()
    for node, keys in workload.events:
        for index in (steady, growing, oracle):
            index.apply(node, keys, Tier.DRAM)
    expected = [oracle.match(keys) for keys in chains]
    wrong = 0

    def time_lookups(index: PrefixIndex) -> list[float]:
        nonlocal wrong
        latencies = []
        for i in range(samples // ROUNDS):
            keys = chains[i % len(chains)]
            began = time.perf_counter()
            found = index.match(keys)
            latencies.append(time.perf_counter() - began)
            wrong += found != expected[i % len(chains)]
        return latencies

    idle: list[float] = []
    concurrent: list[float] = []
    growth: list[float] = []
    rates: dict[str, list[float]] = {"writer": [], "growth": []}
    for turn in range(ROUNDS):
        idle += time_lookups(steady)
        with IndexWriter(steady, KEPT, itertools.cycle(batches_of(0))) as writer:
            concurrent += time_lookups(steady)
            rates["writer"].append(writer.rate)
        # The writer has stopped, so the index can be compared with the reference.
        for keys in writer.held:
            oracle.apply(WRITERS_NODE, keys, Tier.DRAM)
        for keys in [*chains, *map(numbers, writer.held)]:
            wrong += steady.match(keys) != oracle.match(keys)
        wrong += steady.checksum(WRITERS_NODE) != oracle.checksum(WRITERS_NODE)
        for index in (steady, oracle):
            index.remove_node(WRITERS_NODE)
        with IndexWriter(growing, None, iter(batches_of(1 + turn))) as writer:
            growth += time_lookups(growing)
            rates["growth"].append(writer.rate)
    return [
        ConcurrentRow(
            case=case,
            entries_per_s=rounded(sum(rates.get(case, ())) / ROUNDS),
            samples=len(times),
            p50_us=rounded(percentile(times, 50) * 1e6),
            p99_us=rounded(percentile(times, 99) * 1e6),
            p99_99_us=rounded(percentile(times, 99.99) * 1e6),
            wrong=wrong if case == "writer" else 0,
        )
        for case, times in (("idle", idle), ("writer", concurrent), ("growth", growth))
    ]


if __name__ == "__main__":
    answer(msgspec.json.encode(measure(int(sys.argv[1]))).decode())
