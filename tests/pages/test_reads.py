"""Transfers of blocks between engines' pages, and from pages to the arena."""

import json
import time
from contextlib import closing
from unittest.mock import Mock

import pytest

from p2pkv.client import traced
from p2pkv.connectors.pages import direct, pool, worker
from p2pkv.connectors.pages.attached import request_deadline
from p2pkv.connectors.pages.prefill_report import PrefillReport
from p2pkv.errors import InvalidArgument, PeerUnavailable
from p2pkv.types import Tier
from p2pkv.wire.engine import Pin, Pinned
from p2pkv.wire.fields import pack_hashes
from p2pkv.wire.pages import UPDATE_PAGES_MAX
from tests.cluster.agents import eventually, visible
from tests.cluster.blocks import new_keys
from tests.cluster.collector import new_trace
from tests.cluster.transports import NIXL, TCP, options
from tests.pages.engine import LAYOUT, block_of

pytestmark = pytest.mark.cluster


def in_tier(cache, keys, agent, tier):
    eventually(lambda: cache.match(keys).nodes.get(agent.node, {}).get(tier, 0) == len(keys), why=f"all in {tier!r}")


@pytest.mark.parametrize("kind", [TCP, NIXL])
def test_ranks_of_any_tensor_parallelism_get_their_heads(cluster, start, kind):
    a, b = cluster.start(2, **options(kind))
    readers, cache = [start(b, ranks=ranks) for ranks in (1, 2, 4)], b.open(LAYOUT)
    for holder in (start(a, ranks=1), start(a, ranks=2)):
        for reader in readers:
            holder.compute(keys := new_keys(6), [9, 10, 11, 3, 63, 0])
            in_tier(cache, keys, a, Tier.HBM)
            assert reader.load(keys, [5, 6, 7, 8, 0, 63])
    assert b.metric('p2pkv_get_blocks_total{source="peer"}') == 36, "each block counts once, for all ranks"
    assert b.metric('p2pkv_get_blocks_total{source="local"}') == 0
    assert [each.metric("p2pkv_blocks") for each in (a, b)] == [36 if kind == TCP else 0] * 2
    assert a.metric("p2pkv_hbm_leases") == 0


@pytest.mark.parametrize("kind", [NIXL])
def test_a_holder_without_nixl_is_read_through_the_arenas(cluster, start, kind):
    a, b = cluster.start(2, **options(kind))
    start(a, direct=False).compute(keys := new_keys(4), range(4))
    visible(b.open(LAYOUT), keys)
    assert start(b).load(keys, range(4))
    assert a.metric('p2pkv_hbm_workers{way="staged"}') == 1


@pytest.mark.parametrize("kind", [NIXL])
def test_workers_with_rdma_read_directly_although_their_agents_have_none(cluster, start, kind, monkeypatch):
    a, b = cluster.start(2, transport="auto")
    monkeypatch.setattr(worker, "usable_ports", lambda: ["a virtual function"])
    monkeypatch.setattr(direct, "PROBE_S", 30.0)
    holder, reader = start(a), start(b)
    holder.compute(keys := new_keys(4), range(4))
    visible(b.open(LAYOUT), keys)
    for agent in (a, b):
        agent.wait_for_counter('p2pkv_hbm_workers{way="direct"}', 1)
    assert reader.load(keys, range(4))
    assert (b.metric("p2pkv_blocks"), b.metric("p2pkv_hbm_direct_read_failures_total")) == (0, 0)

    monkeypatch.setattr(direct.DirectReader, "read", Mock(side_effect=PeerUnavailable("another rail")))
    assert reader.load(keys, range(4, 8))
    b.wait_for_counter("p2pkv_hbm_direct_read_failures_total", 1)


@pytest.mark.parametrize("kind", [NIXL])
def test_fragmented_load_works(cluster, start, kind, monkeypatch):
    a, b = cluster.start(2, **options(kind))
    monkeypatch.setattr(direct, "PROBE_S", 30.0)
    start(a).compute(keys := new_keys(9), range(8, -1, -1))
    local, cache = [keys[at] for at in (1, 4, 5)], b.open(LAYOUT)
    assert all(cache.put(local, [block_of(key) for key in local]))
    visible(cache, keys)
    assert (reader := start(b, ranks=2)).load(keys, range(10, 19))
    assert start(b, ranks=2).load(keys, range(10, 19))
    assert b.metric('p2pkv_get_blocks_total{source="peer"}') + b.metric('p2pkv_get_blocks_total{source="local"}') == 18

    def pages_leased_by_a_load():
        before = a.metric(served := 'p2pkv_hbm_served_pages_total{result="intact"}')
        assert reader.load(keys, range(9))
        return a.metric(served) - before

    eventually(lambda: pages_leased_by_a_load() == 6, 60, why="the ranks overlap, and so share a lease")


def test_evicted_pages_are_reloaded_from_arena_and_malformed_pins_rejected(cluster, start):
    (a,) = cluster.start()
    engine, cache = start(a, ranks=2, save=True), a.open(LAYOUT)
    engine.compute(keys := new_keys(8), range(8))
    eventually(lambda: cache.match(keys).local == 8)
    in_tier(cache, keys, a, Tier.HBM)
    engine.compute(new_keys(8), range(8))
    in_tier(cache, keys, a, Tier.DRAM)
    for malformed in [b"", pack_hashes([bytes(7)])] * 130:  # more than may be in flight
        with pytest.raises(InvalidArgument, match="malformed"):
            engine.pool.connection.request(Pin(LAYOUT.namespace, malformed, 1), Pinned, deadline=request_deadline())
    assert engine.load(keys, range(20, 28))
    assert cache.get_into(keys[:1], [out := bytearray(LAYOUT.block_bytes)]) == [True]
    assert out == block_of(keys[0]).tobytes()


@pytest.mark.parametrize("save", [False, True])
def test_replicas_of_one_node_share_one_copy(cluster, start, save):
    (a,) = cluster.start()
    first, second, cache = start(a, save=save), start(a, ranks=2, save=save), a.open(LAYOUT)
    first.compute(keys := new_keys(40), range(40))
    visible(cache, keys)
    assert second.load(keys, range(40))
    second.compute(keys, range(40))
    first.close()
    eventually(lambda: a.nodes()["self"]["hbm_bytes"] == 64 * LAYOUT.block_bytes)
    in_tier(cache, keys, a, Tier.HBM)
    assert a.metric("p2pkv_blocks") == a.nodes()["self"]["hbm_blocks"] == 40
    assert [tier["blocks"] for tier in json.loads(a.http("/v1/status")[1])["tiers"] if tier["tier"] == "hbm"] == [40]


def test_a_prompt_may_be_larger_than_the_arenas(cluster, start):
    a, b = cluster.start(2, capacity="16MiB")
    start(a, pages=600).compute(keys := new_keys(600), range(600))
    visible(b.open(LAYOUT), keys)
    assert start(b, pages=600).load(keys, range(600))


def test_blocks_survive_agent_restart_but_not_engine_exit(cluster, start):
    b, a = cluster.start(2)
    holder, cache = start(a), b.open(LAYOUT)
    holder.compute(keys := new_keys(4), range(4))
    a.terminate()
    a.launch()
    in_tier(cache, keys, a.ready(), Tier.HBM)
    eventually(lambda: a.metric('p2pkv_hbm_workers{way="staged"}'))
    assert start(b).load(keys[:2], range(2))
    holder.close()
    eventually(lambda: cache.match(keys).anywhere == 2)


def test_peer_index_keeps_up_with_rapid_pool_rewrites(cluster, start):
    a, b = cluster.start(2)
    pool, cache = start(a, pages=12_500).pool, b.open(LAYOUT)
    began = time.monotonic()
    for _ in range(3):
        keys = new_keys(12_500)
        pool.fill((page, 0, key) for page, key in enumerate(keys))
        visible(cache, keys)
    print(f"{37_500 / (time.monotonic() - began):.0f} blocks a second")
    eventually(lambda: b.nodes()["peers"][0]["entries"] == 12_500)


def test_multi_tenant_agent_rejects_page_connector(cluster, start):
    (a,) = cluster.start(settings={"engine.tenants": "12345=other"})
    with pytest.raises(InvalidArgument, match="P2PKVOffloadingConnector"):
        start(a)


def test_more_pages_than_fit_a_message_are_shared(cluster):
    (a,) = cluster.start()
    keys = new_keys(UPDATE_PAGES_MAX + 1)
    with closing(pool.SharedPool(a.socket, "test", [LAYOUT], ["w"], pages=len(keys), save=False)) as shared:
        shared.fill((page, 0, key) for page, key in enumerate(keys))
        in_tier(a.open(LAYOUT), keys, a, Tier.HBM)


def test_pages_do_not_wait_for_the_report_of_their_misses(cluster, monkeypatch):
    (a,) = cluster.start()
    keys, report = new_keys(256), PrefillReport()
    report.add_missed(LAYOUT, keys)
    with closing(pool.SharedPool(a.socket, "test", [LAYOUT], ["w"], pages=len(keys), save=False)) as shared:
        monkeypatch.setattr(shared.connection, "request", request := Mock(wraps=shared.connection.request))
        with shared._changed:  # so that the publisher finds both at once
            shared.report_prefill(report)
            shared.fill((page, 0, key) for page, key in enumerate(keys))
        in_tier(a.open(LAYOUT), keys, a, Tier.HBM)
        assert a.metric('p2pkv_computed_tokens_total{cause="new"}') == len(keys) * LAYOUT.block_tokens
        assert request.call_count == 1


def test_report_after_the_agents_death_goes_to_the_next_agent(cluster, monkeypatch):
    (a,) = cluster.start()
    monkeypatch.setattr(pool, "POLL_INTERVAL_S", 2)  # the report is usually what wakes the thread
    with closing(pool.SharedPool(a.socket, "test", [LAYOUT], ["w"], pages=1, save=False)) as shared:
        eventually(lambda: shared.connection)
        a.kill()
        shared.report_prefill(PrefillReport(cached_tokens=7))
        a.launch()
        a.ready()
        eventually(lambda: a.metric("p2pkv_prompt_tokens_total") == 7, 60)


@pytest.mark.parametrize("kind", [NIXL])
def test_direct_read_and_its_fallback_are_traced(collector, cluster, start, kind, monkeypatch):
    a, b = cluster.start(2, **options(kind))
    monkeypatch.setattr(direct, "PROBE_S", 30.0)
    start(a).compute(keys := new_keys(4), range(4))
    visible(b.open(LAYOUT), keys)
    reader, tokens = start(b), 4 * LAYOUT.block_tokens

    def sources(count):
        with traced(headers := new_trace()):
            assert reader.workers[0].load(LAYOUT, keys, range(4), time.monotonic() + 60)
        spans = collector.wait(headers, "p2pkv.load.source", count)
        assert {each.values("peer", "tier") for each in spans} == {(a.node, "hbm")}
        return [(each.attributes["transport"] == "direct", *each.values("tokens", "error.type")) for each in spans]

    assert sources(1) == [(True, tokens, None)]
    monkeypatch.setattr(direct.DirectReader, "read", Mock(side_effect=PeerUnavailable("another rail")))
    assert sources(2) == [(True, 0, "lost"), (False, tokens, None)]
