"""The spans that real agents export, and agents whose collector or SDK is missing."""

import socket
from contextlib import closing

import pytest

from p2pkv.client import traced
from tests.cluster.agents import FOREVER_MS, eventually, visible
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.collector import CALLER, new_trace
from tests.cluster.loading_engine import Engine
from tests.cluster.traced_layout import BLOCK, LAYOUT

pytestmark = pytest.mark.cluster

PROTOCOLS = ["grpc", "http/protobuf"]


def put(cache, count):
    keys = new_keys(count)
    assert all(cache.put(keys, blocks_of(keys, BLOCK)))
    return keys


def get(cache, keys, deadline_ms=30_000):
    with traced(headers := new_trace()):
        cache.get_into(keys, [bytearray(BLOCK) for _ in keys], deadline_ms)
    return headers


def sources(collector, headers, loads=1):
    parents = {each.id for each in collector.wait(headers, "p2pkv.load", loads)}
    found = collector.trace(headers, "p2pkv.load.source")
    assert {each.parent for each in found} == parents
    return sorted(each.values("source", "tier", "peer", "tokens", "bytes", "error.type") for each in found)


@pytest.mark.parametrize("collector", PROTOCOLS, indirect=True)
def test_lookup_and_each_source_have_a_span(collector, cluster):
    a, b = cluster.start(2)
    expected = [("local", "dram", None, 32, 2 * BLOCK, None), ("peer", "dram", a.node, 48, 3 * BLOCK, None)]
    with closing(Engine(b, LAYOUT)) as engine:
        cache, holder = engine.cache, a.open(LAYOUT)
        first, second, unreachable = (put(cache, 2) + put(holder, 3) for _ in range(3))
        with traced(new_trace("00")):
            visible(cache, first + second + unreachable)
        with traced(headers := new_trace()):
            cache.match(first + new_keys(1))
            engine.load(first + new_keys(1))
        assert sources(collector, headers) == expected
        lookup, _, _, load = collector.spans
        assert lookup.values("requested_tokens", "tokens", "local_tokens", "fetch_tokens") == (96, 80, 32, 48)
        assert load.values("tokens", "miss_tokens", "error.type", "node") == (80, 16, None, b.node)
        assert (lookup.parent, load.parent) == (CALLER, CALLER)
        assert (load.service, load.raw.trace_state) == ("p2pkv-agent", "vendor=1")

        assert sources(collector, get(cache, second), loads=2) == expected
        with traced(headers := new_trace()), cache.hold(second):
            assert sources(collector, headers) == [("local", "dram", None, 80, 5 * BLOCK, None)]
        a.stop_tree()
        assert sources(collector, get(cache, unreachable[2:], 400)) == [("peer", "dram", a.node, 0, 0, "timeout")]
    exported = b"".join(each.raw.SerializeToString() for each in collector.spans)
    assert not any(key[:8] in exported or key[:8].hex().encode() in exported for key in first + second + unreachable)


@pytest.mark.parametrize(("source", "tier"), [("local", "ssd"), ("shared", "shared")])
def test_lower_tiers_are_named_and_spans_are_flushed_at_exit(collector, cluster, tmp_path, monkeypatch, source, tier):
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", str(FOREVER_MS))
    disk = {"disk.path": tmp_path, "disk.capacity": "64MiB", "disk.write": "all"}
    [agent] = cluster.start(settings=disk if tier == "ssd" else {"shared.url": tmp_path, "shared.write": "through"})
    eventually(lambda: agent.http("/readyz")[0] == 200, why="the first scan has granted a write quota")
    keys = put(agent.open(LAYOUT), 4)
    assert agent.terminate() == 0
    agent.launch()
    visible(cache := agent.ready().open(LAYOUT), keys)
    headers = get(cache, keys)
    assert agent.terminate() == 0
    assert sources(collector, headers) == [(source, tier, None, 64, 4 * BLOCK, None)]


@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize("hangs", [False, True], ids=["absent", "hung"])
def test_dead_collector_delays_neither_requests_nor_exit(cluster, monkeypatch, protocol, hangs):
    with socket.socket() as dead:
        dead.bind(("127.0.0.1", 0))
        if hangs:
            dead.listen()
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{dead.getsockname()[1]}")
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", protocol)
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", str(FOREVER_MS))
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer s3cret")
        monkeypatch.setenv("OTEL_BSP_MAX_QUEUE_SIZE", "8")
        monkeypatch.setenv("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "4")
        [agent] = cluster.start()
        keys = put(cache := agent.open(LAYOUT), 1)
        with traced(new_trace()):
            assert all(cache.match(keys).local for _ in range(100))
        assert agent.metric('p2pkv_trace_spans_total{state="recorded"}') == 100
        eventually(lambda: b"traces-lost" in agent.http("/v1/status")[1])
        assert agent.terminate() == 0
    assert 1 <= agent.log().count("cannot export spans") <= 2
    assert "s3cret" not in agent.log() and "Traceback" not in agent.log()


def test_agent_that_does_not_trace_serves_traced_calls(cluster):
    [agent] = cluster.start()
    keys = put(cache := agent.open(LAYOUT), 1) + new_keys(1)
    with traced(new_trace()):
        assert cache.match(keys).local == 1
        assert cache.get_into(keys, [bytearray(BLOCK) for _ in keys]) == [True, False]
    assert agent.metric('p2pkv_trace_spans_total{state="recorded"}') == 0


@pytest.mark.parametrize("collector", ["grpc"], indirect=True)
def test_endpoint_without_a_scheme_gets_a_hint(collector, cluster, monkeypatch):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url.removeprefix("http://"))
    [agent] = cluster.start()
    get(agent.open(LAYOUT), new_keys(1))
    eventually(lambda: b"must start with http://" in agent.http("/v1/status")[1])
    assert "ssl_transport_security" not in agent.log()


def test_late_and_cancelled_loads_are_errors(collector, cluster):
    a, b = cluster.start(2)
    with closing(Engine(b, LAYOUT)) as engine:
        cache = engine.cache
        visible(cache, remote := put(a.open(LAYOUT), 2))
        local = put(cache, 1)
        with traced(late := new_trace()), cache.hold(local, deadline_ms=1), cache.hold(local):
            first = collector.wait(late, "p2pkv.load")[0]
        assert first.values("tokens", "timeout_tokens", "error.type") == (0, 16, "timeout")
        a.stop_tree()
        with traced(headers := new_trace()):
            cache.load(remote, engine.region, [0, 1], deadline_ms=30_000)
        for _ in range(10):  # each takes a turn of the agent's event loop, which starts the fetch
            cache.match(remote)
    assert sources(collector, headers) == [("peer", "dram", a.node, 0, 0, "cancelled")]
    assert collector.trace(headers, "p2pkv.load")[0].values("cancelled_tokens", "timeout_tokens") == (32, None)


def test_client_reports_its_timeout_to_a_stalled_agent(collector, cluster):
    [agent] = cluster.start()
    cache = agent.open(LAYOUT)
    agent.stop_tree()
    headers = get(cache, new_keys(2), 50)
    agent.continue_tree()
    assert collector.wait(headers, "p2pkv.client_timeout")[0].values("requested_tokens", "error.type") == (
        32,
        "timeout",
    )
