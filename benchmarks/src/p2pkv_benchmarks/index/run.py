"""``p2pkv bench index``: measure the prefix index, and compare it with two slow Python implementations (a dictionary of
bitmasks and the reference index).

Each workload runs in its own process (``workload_process``), so that growth in resident memory can
be attributed to the index. Lookup latency covers the whole Python call, from passing keys in a numpy array to receiving
the result. Insertions are measured in CPU time.

The slow implementations run with fewer nodes and blocks. Each result row states the sizes that were used.
"""

from __future__ import annotations

import importlib.util
import math
import os
from typing import Final

import msgspec

from p2pkv.bench import report
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, Row, Target, at_most, percentile, rounded
from p2pkv.errors import InvalidArgument
from p2pkv_benchmarks.harness import goals, http_client
from p2pkv_benchmarks.harness.child import start_module
from p2pkv_benchmarks.index.concurrent_writes import ENTRIES_PER_S, ConcurrentRow
from p2pkv_benchmarks.index.http_server import ServerInfo
from p2pkv_benchmarks.index.large import LargeIndexResult
from p2pkv_benchmarks.index.ownership_log import LogResult
from p2pkv_benchmarks.index.workload_process import KINDS, WorkloadResult
from p2pkv_benchmarks.index.workloads import CHAIN, WORKLOADS

NODES: Final = 100
BLOCKS: Final = 31_000
NODES_SLOW: Final = 20
BLOCKS_SLOW: Final = 5_120
BLOCKS_QUICK: Final = 2_560
EVENTS: Final = (512, 16, 1)
"""The batch sizes, in KV blocks per call, at which index insertion is benchmarked. The smallest size is measured with
only one workload, because it takes 3.1 million calls.
"""
SAMPLES_CONCURRENT: Final = 3_000_000
SAMPLES_CONCURRENT_QUICK: Final = 100_000
CHILD_S: Final = 300.0

HTTP_OWNERS: Final = 100
HTTP_CHAINS: Final = 64
HTTP_SAMPLES: Final = 4_000
HTTP_SAMPLES_QUICK: Final = 500
HTTP_CONNECTIONS: Final = 8
HTTP_S: Final = 5.0
HTTP_QUICK_S: Final = 1.0
LARGE_ENTRIES: Final = 100_000_000
LARGE_ENTRIES_QUICK: Final = 2_000_000
LOG_BLOCKS: Final = 262_144
LOG_BLOCKS_QUICK: Final = 32_768


class LookupRow(Row, frozen=True, kw_only=True):
    """Result row for the latency of prefix index lookups (``match`` calls) with 512 block keys each. ``answer_rows`` is
    the number of nodes in a lookup's result.
    """

    workload: str
    query: str
    way: str
    nodes: int
    blocks_per_node: int
    samples: int
    answer_rows: int
    p50_us: float | None
    p99_us: float | None


class StoreRow(Row, frozen=True, kw_only=True):
    """Result row for the CPU time and memory needed to insert a whole workload into the prefix index.

    ``keys`` is the number of keys inserted, including duplicates. ``entries`` is the number of distinct (node, key)
    pairs. ``rss_bytes_per_entry`` is based on the growth of the process's resident memory, and
    ``memory_bytes_per_entry`` is based on the size that the index itself reports.
    """

    workload: str
    way: str
    nodes: int
    keys: int
    entries: int
    event_blocks: int
    ns_per_key: float | None
    us_per_event: float | None
    rss_bytes_per_entry: float | None
    memory_bytes_per_entry: float | None


class HttpRow(Row, frozen=True, kw_only=True):
    """Result row for ``POST /query_by_hash`` over loopback: latency on one connection, and throughput on several.

    The server and the client are pinned to different CPUs. ``differing`` counts responses that differ from the
    reference index's.
    """

    path: str
    hashes: int
    owners: int
    samples: int
    p50_us: float | None
    p99_us: float | None
    connections: int
    per_s: float | None
    differing: int


class LogRow(Row, frozen=True, kw_only=True):
    """Result row for the cost of gossiping KV block insertions and evictions to a peer. The sender's CPU time, the
    receiver's CPU time and the bytes sent are all given per block.
    """

    event_blocks: int
    blocks: int
    owner_ns: float | None
    reader_ns: float | None
    wire_bytes: float | None
    same: bool


class LargeIndexRow(Row, frozen=True, kw_only=True):
    """Result row for a very large index of distinct keys: memory, CPU time to insert, and full-chain lookup latency."""

    entries: int
    owners: int
    rss_bytes: int
    rss_bytes_per_entry: float | None
    memory_bytes_per_entry: float | None
    ns_per_key: float | None
    samples: int
    p50_us: float | None
    p99_us: float | None
    wrong: int


def run(*, quick: bool = False, rival: str = "", progress: Progress | None = None) -> Report:
    """Measure every workload with every index implementation. ``rival="dynamo"`` adds Dynamo's radix tree.

    Raises:
        InvalidArgument: the baseline is unknown or not installed.
    """
    progress = progress or Progress()
    if rival not in ("", "dynamo"):
        raise InvalidArgument("unknown baseline", rival=rival, hint="The only index baseline is dynamo.")
    if rival and importlib.util.find_spec(rival) is None:
        raise InvalidArgument("the baseline is not installed", rival=rival, hint="pip install ai-dynamo-runtime")
    rows: list[Row] = []
    for workload in WORKLOADS:
        for event in EVENTS:
            if event == 1 and workload != "disjoint":
                continue
            rows += measure("core", workload, NODES, BLOCKS_QUICK if quick else BLOCKS, event, progress)
            if rival and event == EVENTS[0]:  # Dynamo's events must name their parent, so send only whole chains
                rows += measure(rival, workload, NODES, BLOCKS_QUICK if quick else BLOCKS, event, progress)
        for way in ("dict", "reference"):
            rows += measure(way, workload, NODES_SLOW, BLOCKS_QUICK if quick else BLOCKS_SLOW, EVENTS[0], progress)
    rows += measure_concurrent(SAMPLES_CONCURRENT_QUICK if quick else SAMPLES_CONCURRENT, progress)
    rows.append(measure_http(quick, progress))
    rows.append(measure_size(LARGE_ENTRIES_QUICK if quick else LARGE_ENTRIES, progress))
    rows += [measure_log(event, LOG_BLOCKS_QUICK if quick else LOG_BLOCKS, progress) for event in EVENTS]
    return report.make_report("index", rows, check_targets(rows), quick=quick)


def measure(way: str, workload: str, nodes: int, blocks: int, event: int, progress: Progress) -> list[Row]:
    """Measure one workload with one index implementation in a child process, and return its rows."""
    progress.say(f"index: {workload}, {way}, {nodes} nodes x {blocks} blocks in events of {event}")
    with start_module("index.workload_process", way, workload, str(nodes), str(blocks), str(event)) as child:
        found = msgspec.json.decode(child.line(CHILD_S), type=WorkloadResult)
    rows: list[Row] = [
        StoreRow(
            workload=workload,
            way=way,
            nodes=nodes,
            keys=found.keys,
            entries=found.entries,
            event_blocks=event,
            ns_per_key=rounded(found.store_s / found.keys * 1e9),
            us_per_event=rounded(found.store_s / found.events * 1e6),
            rss_bytes_per_entry=rounded(found.rss_bytes / found.entries),
            memory_bytes_per_entry=rounded(found.memory_bytes / found.entries) if found.memory_bytes else None,
        )
    ]
    if event != EVENTS[0]:
        return rows  # the event size does not affect lookups
    for kind in KINDS:
        times = found.latencies[kind]
        rows.append(
            LookupRow(
                workload=workload,
                query=kind,
                way=way,
                nodes=nodes,
                blocks_per_node=blocks,
                samples=len(times),
                answer_rows=found.rows[kind],
                p50_us=rounded(percentile(times, 50) * 1e6),
                p99_us=rounded(percentile(times, 99) * 1e6),
            )
        )
    return rows


def measure_concurrent(samples: int, progress: Progress) -> list[ConcurrentRow]:
    """Measure lookup latency with a concurrent writer."""
    progress.say(f"index: {samples} lookups with a concurrent writer at {ENTRIES_PER_S} entries/s")
    with start_module("index.concurrent_writes", str(samples)) as child:
        return msgspec.json.decode(child.line(CHILD_S), type=list[ConcurrentRow])


def measure_http(quick: bool, progress: Progress) -> HttpRow:
    """Measure the latency and throughput of prefix queries over HTTP."""
    progress.say(f"index: /query_by_hash with {CHAIN} hashes and {HTTP_OWNERS} owners")
    before = os.sched_getaffinity(0)
    with start_module("index.http_server", str(HTTP_OWNERS), str(HTTP_CHAINS)) as child:
        served = msgspec.json.decode(child.line(CHILD_S), type=ServerInfo)
        lookups = [http_client.post("/query_by_hash", body.encode()) for body in served.bodies]
        os.sched_setaffinity(0, {min(before)})
        try:
            http_client.measure_latency(served.port, lookups, len(lookups))
            durations, answers = http_client.measure_latency(
                served.port, lookups, HTTP_SAMPLES_QUICK if quick else HTTP_SAMPLES
            )
            per_s = http_client.measure_throughput(
                served.port, lookups, HTTP_CONNECTIONS, HTTP_QUICK_S if quick else HTTP_S
            )
        finally:
            os.sched_setaffinity(0, before)
    wrong = sum(msgspec.json.decode(got) != wanted for got, wanted in zip(answers, served.expected, strict=True))
    return HttpRow(
        path="/query_by_hash",
        hashes=CHAIN,
        owners=HTTP_OWNERS,
        samples=len(durations),
        p50_us=rounded(percentile(durations, 50) * 1e6),
        p99_us=rounded(percentile(durations, 99) * 1e6),
        connections=HTTP_CONNECTIONS,
        per_s=rounded(per_s),
        differing=wrong,
    )


def measure_size(entries: int, progress: Progress) -> LargeIndexRow:
    """Measure the memory and lookup latency of an index with ``entries`` entries."""
    progress.say(f"index: {entries} entries")
    with start_module("index.large", str(entries), str(NODES)) as child:
        found = msgspec.json.decode(child.line(CHILD_S), type=LargeIndexResult)
    return LargeIndexRow(
        entries=found.entries,
        owners=NODES,
        rss_bytes=found.rss_bytes,
        rss_bytes_per_entry=rounded(found.rss_bytes / found.entries),
        memory_bytes_per_entry=rounded(found.memory_bytes / found.entries),
        ns_per_key=rounded(found.store_s / found.entries * 1e9),
        samples=len(found.latencies),
        p50_us=rounded(percentile(found.latencies, 50) * 1e6),
        p99_us=rounded(percentile(found.latencies, 99) * 1e6),
        wrong=found.wrong,
    )


def measure_log(event: int, blocks: int, progress: Progress) -> LogRow:
    """Measure the cost of gossiping KV block insertions and evictions to a peer, in batches of ``event`` blocks."""
    progress.say(f"index: ownership log, events of {event} blocks")
    with start_module("index.ownership_log", str(event), str(blocks)) as child:
        found = msgspec.json.decode(child.line(CHILD_S), type=LogResult)
    return LogRow(
        event_blocks=event,
        blocks=found.blocks,
        owner_ns=rounded(found.owner_s / found.blocks * 1e9),
        reader_ns=rounded(found.reader_s / found.blocks * 1e9),
        wire_bytes=rounded(found.wire_bytes / found.blocks),
        same=found.same,
    )


def check_targets(rows: list[Row]) -> list[Target]:
    """Check the lookup time of the slowest workload, and that no lookup had a wrong answer."""
    lookups_us = [row.p50_us or math.inf for row in rows if isinstance(row, LookupRow) and row.way == "core"]
    what = "lookup of 512 keys from Python, p50 of the slowest workload"
    wrong_over_http = sum(row.differing for row in rows if isinstance(row, HttpRow))
    wrong_in_large = sum(row.wrong for row in rows if isinstance(row, LargeIndexRow))
    wrong_beside_writer = sum(row.wrong for row in rows if isinstance(row, ConcurrentRow))
    return [
        goals.INDEX_LOOKUP.check("index.lookup", max(lookups_us), what),
        at_most("index.http.query_by_hash.differing", wrong_over_http, 0, "answers", "wrong over HTTP"),
        at_most("index.large.wrong", wrong_in_large, 0, "answers", "wrong in the large index"),
        at_most("index.beside_writer.wrong", wrong_beside_writer, 0, "answers", "wrong beside concurrent writes"),
    ]
