"""Tests of engines that abort requests. The stand-ins replay real responses; ``tests/e2e`` stops a real vLLM."""

import contextlib
import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.launch.metrics import scrape, total
from tests.cluster.agents import eventually
from tests.router.engines import Engine
from tests.router.envoy import BODY_MODES, EnvoyProcess
from tests.router.generation import recorded, requests_for
from tests.router.process import RouterProcess, always_hand_off, ask, by

REQUESTS = requests_for("vllm")
ABORTED = recorded("vllm-0.32", "aborted")


@pytest.fixture
def engines():
    with Engine("first") as first, Engine("other") as other:
        other.waiting = 500
        other.stream_events = ['data: "other"']
        yield first, other


def send(front, name, **fields):
    path, body = REQUESTS[name]
    return ask(front.url + path, body | fields)


@pytest.mark.parametrize(
    ("version", "situation", "has_pause_route"),
    [("vllm-0.32", "aborted", False), ("vllm-0.36", "aborted", True), ("vllm-0.36", "paused", False)],
)
def test_request_without_output_is_retried_on_every_route(engines, version, situation, has_pause_route):
    _, other = engines
    responses = recorded(version, situation)
    other.models = list(responses)
    with contextlib.ExitStack() as stack:
        # Each route has its own model and engine, because the router avoids an engine after its first abort.
        failing = [stack.enter_context(Engine(name)) for name in responses]
        for engine in failing:
            engine.models = [engine.name]
            engine.recorded = responses[engine.name]
            engine.paused = False if has_pause_route else None
            engine.stopping = True
        router = stack.enter_context(RouterProcess([engine.address for engine in (*failing, other)]))
        assert [name for name in responses if b'"other"' not in send(router, name, model=name)[1]] == []
        assert all(engine.asked for engine in failing)


@pytest.mark.parametrize(
    ("version", "situation"),
    [("vllm-0.32", "completed"), ("vllm-0.36", "completed"), ("vllm-0.36", "aborted"), ("sglang-1.0", "truncated")],
)
def test_complete_answers_and_an_operators_aborts_are_passed_on(engines, version, situation):
    first, other = engines
    first.kind = version.partition("-")[0]
    first.paused = None if situation == "completed" else False
    with RouterProcess([first.address, other.address]) as router:
        for name, (status, text) in recorded(version, situation).items():
            first.recorded = status, text
            path, body = requests_for(first.kind)[name]
            assert ask(router.url + path, body)[:2] == (status, text.encode())
        assert total(scrape(router.url), "p2pkv_router_engine_up") == 2


def test_long_truncated_answer_is_retried_past_several_stopping_engines(engines):
    _, other = engines
    message = json.loads(recorded("vllm-0.36", "truncated")["/v1/messages"][1])
    message["content"][0]["text"] = "x" * 2_000_000
    with contextlib.ExitStack() as stack:
        stopping = [stack.enter_context(Engine("stopping")) for _ in range(4)]
        for engine in stopping:
            engine.recorded = 200, json.dumps(message)
        router = stack.enter_context(RouterProcess([engine.address for engine in (*stopping, other)]))
        assert by(send(router, "/v1/messages")) == "other"


def test_last_engines_abort_never_looks_like_a_success(engines):
    first, _ = engines
    with RouterProcess([first.address]) as router:
        for name, response in ABORTED.items():
            first.recorded = response
            status, body, _ = send(router, name)
            assert status == 503 or b'"finish_reason":"abort"' in body, name


def test_aborted_request_waits_for_a_paused_engine(engines):
    first, other = engines
    first.recorded = ABORTED["/v1/messages"]
    other.paused = True
    with ThreadPoolExecutor(1) as pool, RouterProcess([first.address, other.address]) as router:
        answer = pool.submit(send, router, "/v1/messages")
        eventually(lambda: other.asked)
        other.paused = False
        assert by(answer.result()) == "other"


@pytest.mark.parametrize(
    ("mode", "name"), list(zip(BODY_MODES, ["/v1/completions stream", "/v1/messages"], strict=True))
)
def test_picker_avoids_a_stopping_engine_until_it_restarts(engines, mode, name):
    first, other = engines
    first.recorded = ABORTED[name]
    with (
        RouterProcess([first.address, other.address], "router.ext_proc=127.0.0.1:0") as router,
        EnvoyProcess([router.ext_proc], [], mode, original_dst=True) as envoy,
    ):
        send(envoy, name)
        eventually(lambda: total(scrape(router.url), "p2pkv_router_engine_up") == 1)
        assert b'"other"' in send(envoy, name)[1]
        first.dead = True
        other.dead = True
        eventually(lambda: not router.ready)
        first.reset()
        other.dead = False
        eventually(lambda: total(scrape(router.url), "p2pkv_router_engine_up") == 2)


def test_stopping_prefiller_is_not_used_again(engines, tmp_path):
    prefiller, decoder = engines
    prefiller.recorded = ABORTED["/v1/messages"]
    settings = f"router.prefill_endpoints={prefiller.address}", "router.handoff=nixl", always_hand_off(tmp_path)
    with RouterProcess([decoder.address], *settings) as router:
        assert "because=failed" in send(router, "/v1/messages")[2]["x-p2pkv-why"]
        eventually(lambda: "because=unavailable" in send(router, "/v1/messages")[2]["x-p2pkv-why"])
