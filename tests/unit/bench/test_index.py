"""Tests for the index benchmark's workloads, child processes and targets, at a small scale."""

from __future__ import annotations

import msgspec
import pytest

from p2pkv.bench.harness import http_client
from p2pkv.bench.harness.child import start_module
from p2pkv.bench.index import concurrent_writes
from p2pkv.bench.index import run as bench
from p2pkv.bench.index.http_server import ServerInfo
from p2pkv.bench.index.reference import ReferenceIndex
from p2pkv.bench.index.workload_process import KINDS, DictIndex, measure
from p2pkv.bench.index.workloads import CHAIN, WORKLOADS, cut, make, queries
from p2pkv.errors import InvalidArgument
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier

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


def test_targets_cover_only_the_core_and_fail_without_a_value() -> None:
    lookup = bench.LookupRow(
        workload="disjoint", query="full", way="core", nodes=1, blocks_per_node=1, samples=1, answer_rows=1,
        p50_us=5.5, p99_us=None,
    )  # fmt: skip
    store = bench.StoreRow(
        workload="replicated", way="core", nodes=1, keys=9**7, entries=1, event_blocks=512, ns_per_key=99.0,
        us_per_event=1.0, rss_bytes_per_entry=3.9, memory_bytes_per_entry=None,
    )  # fmt: skip
    slow = bench.StoreRow(
        workload="disjoint", way="dict", nodes=1, keys=1, entries=1, event_blocks=512, ns_per_key=600.0,
        us_per_event=1.0, rss_bytes_per_entry=90.0, memory_bytes_per_entry=None,
    )  # fmt: skip
    assert [(target.id, target.value, target.ok) for target in bench.check_targets([lookup, store, slow])] == [
        ("index.match.disjoint.full", 5.5, False),
        ("index.match.disjoint.full.p99", None, False),
        ("index.store.replicated.512", 99.0, True),
        ("index.memory.replicated", 3.9, True),
    ]
