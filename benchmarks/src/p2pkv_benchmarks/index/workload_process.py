"""Benchmark child process that runs one prefix index workload, so that the index's memory use can be measured in
isolation.

The command-line arguments are the index implementation, the workload name, the number of nodes, the blocks per node,
and the blocks per insertion call. The process inserts the workload, times prefix lookups, and prints one line of JSON.
"""

from __future__ import annotations

import gc
import mmap
import sys
import time
from array import array
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import msgspec

from p2pkv.index.hashing import unpack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier
from p2pkv_benchmarks.harness.child import answer
from p2pkv_benchmarks.index.reference import ReferenceIndex
from p2pkv_benchmarks.index.workloads import cut, make, queries

KINDS: Final = ("full", "half", "miss")
SAMPLES: Final = 4_000
SAMPLES_SLOW: Final = 40


class WorkloadResult(msgspec.Struct, frozen=True):
    """Measurements of one prefix index workload.

    Attributes:
        keys: the number of keys inserted, including duplicates.
        entries: the number of distinct (node, key) pairs.
        store_s: the CPU time in seconds to insert all keys.
        latencies: maps each kind of query to the duration of each lookup in seconds.
        rows: maps each kind of query to the number of nodes in the last lookup's result.
    """

    keys: int
    entries: int
    events: int
    store_s: float
    rss_bytes: int
    memory_bytes: int
    latencies: dict[str, list[float]]
    rows: dict[str, int]


class DictIndex:
    """A naive index for comparison: a dictionary from each key to a bitmask of the nodes that hold it."""

    def __init__(self) -> None:
        self.nodes_of: dict[int, int] = {}

    def apply(self, node: int, keys: bytes, tier: int) -> None:
        """Record that ``node`` holds ``keys``."""
        bit, nodes_of = 1 << node, self.nodes_of
        for key in unpack_keys(keys):
            nodes_of[key] = nodes_of.get(key, 0) | bit

    def match(self, keys: Any) -> list[tuple[int, int]]:
        """Return (node, number of leading keys held) for each node that holds the first key in ``keys``."""
        rows: list[tuple[int, int]] = []
        nodes_of, live, depth = self.nodes_of, -1, 0
        for key in unpack_keys(keys):
            here = nodes_of.get(key, 0)
            left = live & here if depth else here
            if left != live and depth:
                rows += [(node, depth) for node in bits(live & ~here)]
            live = left
            if not live:
                return rows
            depth += 1
        return rows + [(node, depth) for node in bits(live)]


class DynamoIndex:
    """NVIDIA Dynamo's radix tree (the ai-dynamo-runtime wheel). Encoding its JSON events is not timed."""

    def __init__(self) -> None:
        from dynamo._core import RadixTree  # optional dependency, checked in p2pkv_benchmarks.index.run

        self._tree = RadixTree()
        self.apply = self._tree.apply_event

    @staticmethod
    def event(keys: bytes) -> bytes:
        """Encode all block keys of one prompt as a Dynamo "stored" KV event."""
        blocks = [{"block_hash": key, "tokens_hash": key} for key in unpack_keys(keys)]
        return msgspec.json.encode(
            {"event_id": 0, "data": {"stored": {"parent_hash": None, "blocks": blocks}}, "dp_rank": 0}
        )

    def match(self, keys: Any) -> Any:
        """Return Dynamo's match score for each worker."""
        return self._tree.find_matches(keys).scores


def bits(mask: int) -> list[int]:
    """Return the positions of the set bits in ``mask``."""
    out = []
    while mask:
        low = mask & -mask
        out.append(low.bit_length() - 1)
        mask ^= low
    return out


IMPLEMENTATIONS: Final[dict[str, Callable[[], Any]]] = {
    "core": PrefixIndex,
    "dict": DictIndex,
    "reference": ReferenceIndex,
    "dynamo": DynamoIndex,
}
FAST: Final = frozenset({"core", "dynamo"})


def rss() -> int:
    """Return the resident set size of this process in bytes."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE


def numbers(keys: bytes) -> Any:
    """Convert concatenated 8-byte keys to an array of 64-bit integers. The result is a numpy array if numpy is
    installed, and an ``array.array`` otherwise.
    """
    try:
        import numpy as np
    except ImportError:
        return array("Q", keys)
    return np.frombuffer(keys, dtype=np.uint64).copy()


def measure(way: str, workload_name: str, nodes: int, blocks: int, event: int) -> WorkloadResult:
    """Insert a workload and time lookups. ``way`` is the implementation: core, dict, reference or dynamo."""
    workload = make(workload_name, nodes, blocks)
    lookups = {kind: [numbers(keys) for keys in queries(workload, kind, SAMPLES)] for kind in KINDS}
    events = list(cut(workload.events, event))
    numbers(events[0][1])
    calls: list[tuple[Any, ...]] = [(node, keys, Tier.DRAM) for node, keys in events]
    if way == "dynamo":
        calls = [(node, DynamoIndex.event(keys)) for node, keys in events]
        lookups = {kind: [keys.tolist() for keys in chains] for kind, chains in lookups.items()}
    gc.collect()
    before = rss()
    index: Any = IMPLEMENTATIONS[way]()
    apply = index.apply
    started = time.process_time()
    for call in calls:
        apply(*call)
    index.match(lookups["miss"][0])  # waits for any asynchronous insertions
    store_s = time.process_time() - started
    grown = rss() - before
    match: Callable[[Any], Any] = index.match
    times: dict[str, list[float]] = {}
    rows: dict[str, int] = {}
    clock = time.perf_counter
    for kind in KINDS:
        samples = lookups[kind][: SAMPLES if way in FAST else SAMPLES_SLOW]
        durations = times[kind] = []
        for keys in samples:
            began = clock()
            found = match(keys)
            durations.append(clock() - began)
        rows[kind] = len(found)
    size = index.stats().memory_bytes if way == "core" else 0
    keys_stored = sum(len(keys) for _, keys in events) // 8
    return WorkloadResult(keys_stored, workload.entries, len(events), store_s, grown, size, times, rows)


if __name__ == "__main__":
    way, name, nodes, blocks, event = sys.argv[1:6]
    answer(msgspec.json.encode(measure(way, name, int(nodes), int(blocks), int(event))).decode())
