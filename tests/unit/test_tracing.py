"""Trace contexts, the tracer's settings, and the bound on a load's spans."""

import logging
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
from p2pkv.tracing.variables import read_settings
from p2pkv.types import Status, Tier
from tests.cluster.agents import eventually, make_layout
from tests.cluster.collector import CALLER, new_trace

PARENT = f"00-{'ab' * 16}-{CALLER}-01"
UNTRACED = ["", None, 7, PARENT[:-1] + "2", PARENT + "-x", "ff" + PARENT[2:], PARENT.replace(CALLER, "0" * 16)]


@pytest.fixture
async def tracer(monkeypatch):
    monkeypatch.setenv("GRPC_ENABLE_FORK_SUPPORT", "0")  # so that it is restored
    monkeypatch.setenv("GRPC_VERBOSITY", "ERROR")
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


@pytest.mark.parametrize("setting", ["EXPORTER_OTLP_ENDPOINT=", "SDK_DISABLED=TRUE", "TRACES_EXPORTER=none"])
def test_settings_that_leave_tracing_off(collector, tracer, monkeypatch, setting):
    monkeypatch.setenv(*f"OTEL_{setting}".split("="))
    tracer.configure("test")
    assert not tracer.enabled and not tracer.problem


@pytest.mark.parametrize(
    "setting",
    [
        "TRACES_EXPORTER=zipkin",
        "TRACES_SAMPLER=ratio",
        "TRACES_SAMPLER_ARG=1%",
        "TRACES_SAMPLER_ARG=10",
        "BSP_MAX_QUEUE_SIZE=-1",
        "SPAN_ATTRIBUTE_COUNT_LIMIT=x",
        "EXPORTER_OTLP_TRACES_PROTOCOL=http/json",
        "EXPORTER_OTLP_ENDPOINT=user:s3cret@collector.invalid:4318",
        "EXPORTER_OTLP_TIMEOUT=10s",
        "EXPORTER_OTLP_CLIENT_KEY=s3cret",
        "EXPORTER_OTLP_HEADERS=Authorization: s3cret",
        "EXPORTER_OTLP_TRACES_HEADERS=authorization=s3cret%0Amore",
    ],
)
def test_invalid_variable_is_named_and_disables_tracing(collector, tracer, monkeypatch, caplog, setting):
    name, value = f"OTEL_{setting}".split("=", 1)
    monkeypatch.setenv("OTEL_TRACES_SAMPLER", "traceidratio")
    monkeypatch.setenv(name, value)
    tracer.configure("test")
    assert not tracer.enabled and f"{name} must" in tracer.problem
    assert caplog.messages == [tracer.problem] and "s3cret" not in tracer.problem


@pytest.mark.parametrize(("collector", "timeout"), [("grpc", "30000"), ("http/protobuf", "30")], indirect=["collector"])
def test_values_of_the_specification_work(collector, tracer, monkeypatch, timeout):
    for name, value in {"COMPRESSION": "none", "TIMEOUT": timeout, "TRACES_TIMEOUT": "", "INSECURE": ""}.items():
        monkeypatch.setenv(f"OTEL_EXPORTER_OTLP_{name}", value)
    monkeypatch.setenv("OTEL_BSP_MAX_QUEUE_SIZE", "100")
    tracer.configure("test")
    tracer.start("span", headers := new_trace()).end()
    assert collector.wait(headers, "span") and not tracer.problem and read_settings().timeout_s == 30


def test_log_has_no_credentials_or_client_headers(collector, tracer, monkeypatch, caplog):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20s3cret%3D,tenant=1")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", url := collector.url.replace("//", "//me:s3cret@"))
    tracer.configure("test")
    tracer.start("span", {"traceparent": PARENT, "tracestate": "s3cret"})
    logging.getLogger("opentelemetry.exporter").error("%s rejects %s", url, "s3cret=")
    log = str([each.message for each in caplog.records if each.name == "p2pkv.tracing"])
    assert "tracestate" in log and "127.0.0.1" in log and "s3cret" not in log


def test_spans_that_an_http_collector_rejects_count_as_failed(collector, tracer):
    collector.rejected = 1
    tracer.configure("test")
    tracer.start("span", {}).end()
    eventually(lambda: tracer.problem)
    assert tracer.health.spans == {"recorded": 1, "exported": 0, "failed": 1}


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
