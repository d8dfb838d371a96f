"""The router's spans, as a proxy and behind a real Envoy. The engines are stand-ins."""

import contextlib
import json
import urllib.request

import pytest

from tests.cluster.collector import CALLER, new_trace
from tests.router.engines import Engine
from tests.router.envoy import BODY_MODES, EnvoyProcess
from tests.router.overload import Overloaded
from tests.router.prefill_engines import as_sglang, as_vllm, complete
from tests.router.process import RouterProcess, ask

SECRET = {"model": "m", "prompt": "s3cret"}


def spans(collector, headers):
    """Return a request's span and its children by name, after checking that they nest."""
    [request] = collector.wait(headers, "p2pkv.router.request")
    children = {}
    for each in collector.trace(headers)[:-1]:
        assert each.parent == request.id
        assert request.raw.start_time_unix_nano <= each.raw.start_time_unix_nano <= each.raw.end_time_unix_nano
        assert each.raw.end_time_unix_nano <= request.raw.end_time_unix_nano
        children.setdefault(each.name.removeprefix("p2pkv.router."), []).append(each)
    return request, children


def parent_at(engine):
    [header] = engine.headers.get_all("traceparent")
    return header.split("-")[2]


@pytest.mark.parametrize("mode", [None, *BODY_MODES])
def test_context_and_sampling_reach_the_engine_through_the_queue(collector, mode):
    with contextlib.ExitStack() as exits:
        fleet = Overloaded(exits, "router.queue_size=2", mode=mode)
        held = fleet.hold(SECRET, headers := new_trace())
        fleet.hold(SECRET, gone := new_trace()).close()
        assert spans(collector, gone)[1]["queue"][0].attributes["error.type"] == "cancelled"
        assert spans(collector, gone)[0].attributes["gen_ai.request.model"] == "m"
        fleet.relieve()
        assert held.getresponse().read()
        request, children = spans(collector, headers)
        assert (request.parent, request.service) == (CALLER, "p2pkv-router")
        assert request.values("http.response.status_code", "gen_ai.request.model", "error.type") == (200, "m", None)
        assert list(children) == ["prepare", "queue", "pick", "forward"]
        assert (parent_at(fleet.engine), fleet.engine.headers["tracestate"]) == (children["forward"][0].id, "vendor=1")

        complete(fleet, SECRET, **(unsampled := new_trace("00")))
        seen = fleet.engine.headers["traceparent"]
        assert (seen[:35], seen[-2:]) == (unsampled["traceparent"][:35], "00")

        complete(fleet, SECRET, traceparent="s3cret", tracestate="stale=1")
        assert not spans(collector, fleet.engine.headers)[0].parent and not fleet.engine.headers["tracestate"]

        status = ask(f"{fleet.url}/s3cret?s3cret", {"model": "s3cret"}, headers := new_trace())[0]
        assert spans(collector, headers)[0].attributes["http.response.status_code"] == status
    assert not collector.trace(unsampled) and "s3cret" not in str(collector.spans)


def test_each_attempt_has_its_own_span(collector):
    with Engine("first") as first, Engine("second") as second:
        first.status, second.waiting = 503, 5
        with RouterProcess([first.address, second.address]) as router:
            complete(router, SECRET, **(headers := new_trace()))
            request, children = spans(collector, headers)
    assert [(each.id, *each.values("engine", "error.type")) for each in children["forward"]] == [
        (parent_at(first), first.address, "503"),
        (parent_at(second), second.address, None),
    ]
    assert "error.type" not in request.attributes


@pytest.mark.parametrize("set_kind", [as_vllm, as_sglang])
def test_handoff_is_the_prefillers_parent(collector, set_kind):
    with Engine("prefiller") as prefiller, Engine("decoder") as decoder:
        set_kind([prefiller], [decoder])
        settings = f"router.prefill_endpoints={prefiller.address}", "router.ext_proc=127.0.0.1:0"
        with (
            RouterProcess([decoder.address], *settings) as router,
            EnvoyProcess([router.ext_proc], [decoder.address]) as envoy,
        ):

            def hand_off(front, first_token):
                body = {"model": "m", "prompt": list(range(first_token, 30_000))}
                complete(front, body, **(headers := new_trace()))
                children = spans(collector, headers)[1]
                return children["handoff"][0], children["forward"][0]

            handoff, forward = hand_off(router, 0)
            assert (handoff.id, forward.id) == (parent_at(prefiller), parent_at(decoder))
            assert handoff.values("engine", "error.type") == (prefiller.address, None)
            handoff, forward = hand_off(envoy, 1)
            assert (handoff.attributes["result"], forward.id) == ("delegated", parent_at(decoder))
            if set_kind is as_vllm:
                prefiller.status = 500
                assert hand_off(router, 2)[0].attributes["error.type"] == "failed"


def test_streams_have_status_200_and_say_how_they_ended(collector):
    error, endless = 'data: {"error": {"code": %d}}', [": ping"] * 3_000
    body = json.dumps(SECRET | {"stream": True, "max_tokens": 1}).encode()
    with (
        Engine("a") as engine,
        RouterProcess([engine.address], "router.ext_proc=127.0.0.1:0") as router,
        EnvoyProcess([router.ext_proc], [engine.address]) as envoy,
    ):
        for fronts, events, expected in [
            ((router, envoy), ["data: 0"], None),
            ((router, envoy), ["data: 0", *endless], "cancelled"),
            ((router, envoy), ["data: 0", "data: [DONE]", *endless], None),
            ((router, envoy), ["data: 0", error % 400], "400"),
            ((router,), ["data: 0", error % 500, *endless], "mid_response"),
            ((router,), [error % 500], "500"),
        ]:
            engine.stream_events = events
            for front in fronts:
                sent = urllib.request.Request(f"{front.url}/v1/completions", body, headers := new_trace())
                with urllib.request.urlopen(sent, timeout=30) as answer:
                    any(b"ping" in line for line in answer)
                request, children = spans(collector, headers)
                for each in request, children["forward"][-1]:
                    assert each.values("http.response.status_code", "error.type") == (200, expected)
