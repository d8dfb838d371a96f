"""Trace contexts, the tracer's settings, and the bound on a load's spans."""

import sys
import time

import pytest

from p2pkv.agent.cache.spans import SOURCES_MAX, CacheSpans
from p2pkv.client.tracing import current_trace, sampled_context, traced
from p2pkv.errors import InvalidArgument
from p2pkv.fetch.plan import Source
from p2pkv.fetch.stats import Pulled
from p2pkv.ranges import Ranges
from p2pkv.tracing.tracer import Tracer
from p2pkv.types import Status, Tier
from tests.cluster.agents import make_layout
from tests.cluster.collector import CALLER, new_trace

PARENT = f"00-{'ab' * 16}-{CALLER}-01"
UNTRACED = ["", None, 7, PARENT[:-1] + "2", PARENT + "-x", "ff" + PARENT[2:], PARENT.replace(CALLER, "0" * 16)]


@pytest.fixture
async def tracer(monkeypatch):
    monkeypatch.setenv("GRPC_ENABLE_FORK_SUPPORT", "0")  # so that it is restored
    yield (made := Tracer())
    await made.stop()


@pytest.mark.parametrize("parent", UNTRACED)
def test_invalid_or_unsampled_context_is_not_passed(parent):
    with traced({"Traceparent": PARENT}):
        with traced({"traceparent": parent}):
            assert current_trace() is None
        assert current_trace().traceparent == PARENT


def test_context_always_fits_the_wire():
    context = sampled_context({"traceparent": f"01{PARENT[2:]}-more", "tracestate": "a=1,b=" + "x" * 600})
    assert context.headers == {"traceparent": f"01{PARENT[2:]}", "tracestate": "a=1"}
    assert sampled_context({"traceparent": PARENT, "tracestate": "a=\udc80"}).tracestate == ""
    with pytest.raises(InvalidArgument):
        traced(PARENT)


@pytest.mark.parametrize(
    ("name", "value", "problem"),
    [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "", ""),
        ("OTEL_SDK_DISABLED", "TRUE", ""),
        ("OTEL_TRACES_EXPORTER", "none", ""),
        ("OTEL_TRACES_EXPORTER", "zipkin", "zipkin"),
        ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "http/json", "http/json"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "-1", "max_queue_size"),
    ],
)
def test_settings_that_leave_tracing_off(collector, tracer, monkeypatch, name, value, problem):
    monkeypatch.setenv(name, value)
    tracer.configure("test")
    assert not tracer.enabled and problem in tracer.problem and bool(problem) == bool(tracer.problem)


def test_missing_sdk_is_reported_with_the_command_to_install_it(collector, tracer, monkeypatch, caplog):
    monkeypatch.delitem(sys.modules, "p2pkv.tracing.sdk", raising=False)
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    tracer.configure("test")
    assert caplog.messages == [tracer.problem] and "pip install 'opentelemetry-sdk" in tracer.problem


@pytest.mark.parametrize(("peers", "last"), [(2, "concurrent_load"), (100, "other")])
def test_sources_are_bounded_and_add_up(collector, tracer, monkeypatch, peers, last):
    monkeypatch.setenv("OTEL_SERVICE_NAME", "renamed")
    tracer.configure("test")
    context = sampled_context(headers := new_trace())
    load = CacheSpans(tracer, 7).start_load(context, make_layout(), 1_000, time.monotonic())
    for number in range(900):
        load.on_pulled(Pulled(Source(2 + number % peers, Tier.DRAM), "tcp", 0.0, 1, 0, b""))
    load.on_settled(Ranges.span(0, 1_000), Status.OK)
    load.end()
    assert collector.wait(headers, "p2pkv.load")[0].service == "renamed"
    sources = collector.trace(headers, "p2pkv.load.source")
    assert (len(sources), sources[-1].attributes["source"]) == (min(peers, SOURCES_MAX) + 1, last)
    assert sum(each.attributes["tokens"] for each in sources) == 16_000
