"""Tests for the Prometheus endpoint: counters never decrease, and gauges are still exported at 0."""

from __future__ import annotations

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout
from tests.cluster.blocks import blocks_of, new_keys

pytestmark = [pytest.mark.cluster]


def samples(agent: AgentProcess) -> dict[tuple[str, str, str], float]:
    """Return the agent's metric samples, keyed by type, name and labels."""
    status, text = agent.http("/metrics")
    assert status == 200
    return {
        (family.type, sample.name, str(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text.decode())
        for sample in family.samples
    }


def test_counters_and_gauges_survive_peer_loss() -> None:
    with Cluster() as cluster:
        first, second = cluster.start(2)
        cluster.connected()
        keys = new_keys(4)
        assert all(second.open(make_layout()).put(keys, blocks_of(keys, 65_536), deadline_ms=30_000))
        cache = first.open(make_layout())
        eventually(lambda: cache.match(keys).anywhere == 4)
        assert all(cache.get_into(keys, [bytearray(65_536) for _ in keys], deadline_ms=10_000))
        before = samples(first)
        assert first.metric('p2pkv_peers{state="alive"}') == 1
        second.kill()
        eventually(lambda: first.metric('p2pkv_peers{state="alive"}') == 0)
        after = samples(first)
    assert before.keys() <= after.keys(), "no series may disappear"
    assert ("gauge", "p2pkv_peers", "[('state', 'alive')]") in after
    fell = {key for key, value in before.items() if key[0] == "counter" and after[key] < value}
    assert fell == set()
