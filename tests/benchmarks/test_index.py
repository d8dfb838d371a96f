"""Tests for the index benchmark's workloads, child processes and targets, at a small scale."""

from __future__ import annotations

from unittest.mock import Mock

import msgspec
import pytest

from p2pkv.errors import InvalidArgument
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier
from p2pkv_benchmarks.harness import http_client
from p2pkv_benchmarks.harness.child import start_module
from p2pkv_benchmarks.index import concurrent_writes
from p2pkv_benchmarks.index import run as bench
from p2pkv_benchmarks.index.http_server import ServerInfo
from p2pkv_benchmarks.index.reference import ReferenceIndex
from p2pkv_benchmarks.index.workload_process import KINDS, DictIndex, measure
from p2pkv_benchmarks.index.workloads import CHAIN, WORKLOADS, cut, make, queries

NODES, BLOCKS = 5, 2 * CHAIN + 300


@pytest.mark.parametrize("name", WORKLOADS)
def test_workload_entry_count_and_implementations_agree(name: str) -> None:
    workload = make(name, NODES, BLOCKS)
    core, reference, masks = PrefixIndex(), ReferenceIndex(), DictIndex()
    for node, keys in cut(workload.events, 100):
        for index in (core, reference, masks):
            index.apply(node, keys, Tier.DRAM)
    assert core.stats().entries == workload.entries
    assert core.stats().nodes == NODES
    depths = {"full": CHAIN, "half": CHAIN // 2, "miss": 0}
    for kind in KINDS:
        for keys in queries(workload, kind, 8):
            answer = core.match(keys)
            assert answer == reference.match(keys)
            assert sorted((row.node, row.depth) for row in answer) == sorted(masks.match(keys))
            assert answer.depth == depths[kind]


def test_workload_process_measures_the_requested_workload() -> None:
    found = measure("core", "disjoint", NODES, BLOCKS, 16)
    assert (found.keys, found.entries) == (NODES * BLOCKS, NODES * BLOCKS)
    assert found.events == NODES * (2 * 32 + 19)
    assert set(found.latencies) == set(KINDS)
    assert found.memory_bytes > 0


@pytest.mark.long
def test_lookups_are_correct_with_a_concurrent_writer() -> None:
    rows = concurrent_writes.measure(500)
    assert [(row.case, row.samples, row.wrong, row.entries_per_s > 0) for row in rows] == [
        ("idle", 500, 0, False),
        ("writer", 500, 0, True),
        ("growth", 500, 0, True),
    ]
    assert len(msgspec.json.encode(rows)) < 1_000, "the child's reply must not grow with the samples"


def test_http_responses_match_the_reference() -> None:
    with start_module("index.http_server", "5", "3") as child:
        served = msgspec.json.decode(child.line(), type=ServerInfo)
        latencies = [http_client.post("/query_by_hash", body.encode()) for body in served.bodies]
        taken, answers = http_client.measure_latency(served.port, latencies, 7)
        assert http_client.measure_throughput(served.port, latencies, 2, 0.1) > 0
    assert len(taken) == 7
    assert [msgspec.json.decode(answer) for answer in answers] == served.expected
    assert all(len(each["default"]) == 5 for each in served.expected)


def test_unknown_baseline_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match="unknown baseline"):
        bench.run(rival="nobody")


@pytest.mark.parametrize(("p50_us", "ok"), [(5.2, True), (5.5, False), (None, False)])
def test_lookup_target_covers_the_slowest_workload_of_the_core(p50_us: float | None, ok: bool) -> None:
    rows = [
        bench.LookupRow(
            workload="disjoint", query="full", way=way, nodes=1, blocks_per_node=1, samples=1, answer_rows=1,
            p50_us=us, p99_us=None,
        )
        for way, us in (("core", 1.0), ("core", p50_us), ("dict", 90.0))
    ]  # fmt: skip
    lookup, *checks = bench.check_targets(rows)
    assert (lookup.value, lookup.ok) == (p50_us, ok)
    assert all(check.ok for check in checks)


def test_wrong_answer_of_the_large_index_fails_a_check() -> None:
    lookup = Mock(bench.LookupRow, way="core", p50_us=1.0)
    targets = bench.check_targets([lookup, Mock(bench.LargeIndexRow, wrong=1)])
    assert [target.id for target in targets if not target.ok] == ["index.large.wrong"]
