"""A fleet whose vllm-router ignores the KV events of its engines or of Mooncake's master is not measured."""

import pytest

from p2pkv.launch.child import ProcessFailed
from p2pkv_benchmarks.paced import kv_events, mooncake_events

HEALTHY = {"prefix_cost": 90, "unverified_identity": 10}, {"hit": 300, "miss": 60, "unavailable": 40}


def report(monkeypatch, decisions, lookups, chunks=0):
    samples = {f'{kv_events.DECISIONS}{{policy="kv_aware",outcome="{name}"}}': n for name, n in decisions.items()}
    samples |= {f'{kv_events.LOOKUPS}{{result="{name}"}}': n for name, n in lookups.items()}
    samples[mooncake_events.CHUNKS] = chunks
    monkeypatch.setattr(kv_events, "scrape", lambda url, prefix: samples)


@pytest.mark.parametrize(
    ("decisions", "lookups"),
    [({}, {}), ({"unverified_identity": 12}, {"hit": 48}), ({"prefix_cost": 12}, {"hit": 8, "unavailable": 40})],
)
def test_routing_by_load_fails_the_run(monkeypatch, decisions, lookups):
    report(monkeypatch, decisions, lookups)
    with pytest.raises(ProcessFailed, match="engines' KV events"):
        kv_events.EventUse("router", reads_store_events=False).require()


def test_earlier_scenarios_do_not_hide_a_failure(monkeypatch):
    use = kv_events.EventUse("router", reads_store_events=False)
    decisions, lookups = HEALTHY
    report(monkeypatch, decisions, lookups)
    use.require()
    report(monkeypatch, decisions | {"prefix_cost": 100}, lookups | {"unavailable": 80})
    with pytest.raises(ProcessFailed, match="engines' KV events"):
        use.require()


def test_the_router_must_know_mooncakes_blocks(monkeypatch):
    report(monkeypatch, *HEALTHY, chunks=5)
    kv_events.EventUse("router", reads_store_events=True).require()
    report(monkeypatch, *HEALTHY, chunks=0)
    with pytest.raises(ProcessFailed, match="Mooncake's master"):
        kv_events.EventUse("router", reads_store_events=True).require()


def test_each_start_has_its_own_topic():
    assert kv_events.engine_arguments() != kv_events.engine_arguments()


@pytest.mark.parametrize(("link_gbit_s", "credit"), [(400, "0.9"), (25, "0.1"), (10, "0.0")])
def test_a_hit_in_mooncake_is_worth_less_on_a_slower_link(link_gbit_s, credit):
    assert mooncake_events.router_flags("master", link_gbit_s).endswith(f"--kv-penalty-external {credit}")
