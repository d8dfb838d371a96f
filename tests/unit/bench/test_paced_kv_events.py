"""A fleet whose vllm-router ignores the engines' KV events is not measured."""

import pytest

from p2pkv.bench.paced import kv_events
from p2pkv.launch.child import ProcessFailed


def report_decisions(monkeypatch, **counts):
    samples = {f'{kv_events.DECISIONS}{{policy="kv_aware",outcome="{name}"}}': count for name, count in counts.items()}
    monkeypatch.setattr(kv_events, "scrape", lambda url, prefix: samples)


def test_a_few_decisions_without_events_are_accepted(monkeypatch):
    report_decisions(monkeypatch, prefix_cost=90, unverified_identity=10)
    kv_events.require_use("router")


@pytest.mark.parametrize("counts", [{}, {"unverified_identity": 12}, {"prefix_cost": 4, "placement_unavailable": 8}])
def test_routing_by_load_fails_the_run(monkeypatch, counts):
    report_decisions(monkeypatch, **counts)
    with pytest.raises(ProcessFailed, match="does not use"):
        kv_events.require_use("router")


def test_each_start_has_its_own_topic():
    assert kv_events.engine_arguments() != kv_events.engine_arguments()
