"""Checks docs/metrics.md against a real agent, and the metric values after a pull."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

import pytest
from prometheus_client.parser import text_string_to_metric_families

from p2pkv.wire.engine_types import PrefillRate
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout, wait_for_holder
from tests.cluster.blocks import blocks_of, new_keys
from tests.router.engines import Engine
from tests.router.process import RouterProcess, ask
from tests.watch.pages import PAGE, documented, exposed

pytestmark = [pytest.mark.cluster]

LABEL = re.compile(r"\| `(\w+)` \| `(p2pkv_\w+)` \| (.*) \|")
BLOCKS, SIZE = 4, 65_536


@pytest.fixture(scope="module")
def reader() -> Iterator[AgentProcess]:
    """An agent that has pulled blocks from a peer for an engine that reported its prefill rate."""
    with Cluster() as cluster:
        first, second = cluster.start(2, keeper=True)
        cluster.connected()
        keys = new_keys(BLOCKS)
        assert all(second.open().put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
        client = first.client()
        cache = client.open(make_layout(), deadline_ms=10_000)
        wait_for_holder(cache, keys, second)
        assert "\np2pkv_saved_gpu_seconds_estimated_total " not in first.http("/metrics")[1].decode()
        cache.submit_match(keys, pace=PrefillRate(block_us=2_000_000, more_ns=1_000_000_000))
        assert client.poll(10_000)
        assert all(cache.get_into(keys, [bytearray(SIZE) for _ in keys], deadline_ms=10_000))
        eventually(lambda: first.metric("p2pkv_pulled_blocks_total") == BLOCKS)
        eventually(lambda: json.loads(first.http("/v1/status")[1])["curve"], 30)
        yield first


def test_documented_metrics_match_exposed_metrics(reader: AgentProcess) -> None:
    with Engine("a") as engine:
        engine.metrics = "\n".join(f'vllm:num_requests_running{{engine="{rank}"}} 0' for rank in "01")
        with RouterProcess([], f"router.prefill_endpoints={engine.address}", "router.queue_size=1") as router:
            page, agent = documented(), exposed(reader.http("/metrics")[1] + ask(f"{router.url}/metrics")[1])
    rows = {name: f"| `{name}` | {shown.kind} | {shown.labels or ''} | {shown.text} |" for name, shown in agent.items()}
    missing = [rows[name] for name in agent.keys() - page.keys()]
    assert not missing, "not in docs/metrics.md:\n" + "\n".join(sorted(missing))
    assert not page.keys() - agent.keys(), "documented in docs/metrics.md, but not exposed"
    numa = "p2pkv_arena_numa_bytes"  # has no samples, and so no labels, on a host with one NUMA node
    agent[numa] = agent[numa]._replace(labels=agent[numa].labels or page[numa].labels)
    differing = [rows[name] for name, shown in agent.items() if shown != page[name]]
    assert not differing, "docs/metrics.md differs for:\n" + "\n".join(differing)


def test_a_pull_is_counted_by_tier_place_and_index_result(reader: AgentProcess) -> None:
    for name, value in {
        'p2pkv_tier_blocks_total{result="miss",tier="dram"}': BLOCKS,
        'p2pkv_tier_blocks_total{result="hit",tier="peer"}': BLOCKS,
        'p2pkv_tier_bytes_total{tier="peer"}': BLOCKS * SIZE,
        'p2pkv_peer_blocks_total{place="host",tier="dram",transport="tcp"}': BLOCKS,
        'p2pkv_index_promised_blocks_total{result="came"}': BLOCKS,
        'p2pkv_index_promised_blocks_total{result="gone"}': 0,
    }.items():
        assert reader.metric(name) == value, name
    assert reader.metric('p2pkv_pull_seconds_count{place="host",transport="tcp"}') >= 1


def test_saved_prefill_is_counted_in_tokens_and_at_the_engine_prefill_rate(reader: AgentProcess) -> None:
    assert reader.metric("p2pkv_saved_prefill_tokens_total") == BLOCKS * make_layout().block_tokens
    assert reader.metric("p2pkv_saved_gpu_seconds_estimated_total") == BLOCKS * 2 + (0 + 1 + 2 + 3)


def test_all_values_of_listed_labels_are_documented(reader: AgentProcess) -> None:
    page = {
        (metric, label): set(re.findall(r"`(\w+)`", values))
        for label, metric, values in LABEL.findall(PAGE.read_text())
    }
    checked = 0
    for family in text_string_to_metric_families(reader.http("/metrics")[1].decode()):
        name = family.name + ("_total" if family.type == "counter" else "")
        for sample in family.samples:
            for label, value in sample.labels.items():
                if values := page.get((name, label)):
                    assert value in values, f"{name}: {label}={value}"
                    checked += 1
    assert checked > 30
