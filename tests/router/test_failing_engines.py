"""Tests of engines that pass their probes but fail their requests."""

from __future__ import annotations

import contextlib
import http.client
import json
import urllib.request
from collections.abc import Iterator

import pytest

from p2pkv.launch.metrics import scrape, total
from tests.cluster.agents import Cluster, eventually
from tests.router.engines import Engine
from tests.router.envoy import EnvoyProcess
from tests.router.process import RouterProcess, ask

SHORT = {"model": "m", "prompt": "x"}
STREAM = SHORT | {"stream": True, "max_tokens": 1}
LATE_ERROR = ["data: 0", 'data: {"error": {"message": "EngineCore died", "code": 500}}', "data: [DONE]"]
SPLIT_ERROR = [each.replace("error", "er\0ror") for each in LATE_ERROR]


@pytest.fixture
def engines() -> Iterator[tuple[Engine, Engine]]:
    """Return two engines, of which a router prefers the first."""
    with Engine("a") as a, Engine("b") as b:
        b.waiting = 50
        yield a, b


def start(engines: tuple[Engine, Engine], *settings: str) -> RouterProcess:
    return RouterProcess([each.address for each in engines], "router.ext_proc=127.0.0.1:0", *settings)


def metric(router: RouterProcess, name: str, **labels: str) -> float:
    return total(scrape(router.url), f"p2pkv_router_{name}", **labels)


def succeeds(url: str, body: object) -> bool:
    try:
        status, answer, _ = ask(f"{url}/v1/completions", body)
    except http.client.IncompleteRead:
        return False
    return status == 200 and b"error" not in answer


@pytest.mark.parametrize(
    ("fault", "value", "cause", "behind_envoy"),
    [
        ("breaks_streams", True, "mid_response", False),
        pytest.param("stream_events", LATE_ERROR, "mid_response", False, marks=pytest.mark.long),
        ("stream_events", SPLIT_ERROR, "mid_response", False),
        ("status", 500, "status", False),
        ("stream_events", LATE_ERROR, "mid_response", True),
        pytest.param("status", 500, "status", True, marks=pytest.mark.long),
    ],
)
def test_a_failing_engine_is_counted_logged_and_ranked_last_until_it_recovers(
    engines: tuple[Engine, Engine],
    capfd: pytest.CaptureFixture[str],
    fault: str,
    value: object,
    cause: str,
    behind_envoy: bool,
) -> None:
    a, body, results = engines[0], SHORT if fault == "status" else STREAM, []
    with start(engines) as router, contextlib.ExitStack() as stack:
        url = router.url
        if behind_envoy:
            url = stack.enter_context(EnvoyProcess([router.ext_proc], [], original_dst=True)).url
        eventually(lambda: metric(router, "open_requests") == 0)
        picks = metric(router, "picks_total")

        def engines_up_after_a_request() -> float:
            results.append(succeeds(url, body))
            ask(f"{url}/tokenize", SHORT)  # its success says nothing about inference
            results.append(True)
            return metric(router, "engine_up")

        setattr(a, fault, value)
        eventually(lambda: engines_up_after_a_request() == 1, 30.0)
        assert metric(router, "engine_failures_total", endpoint=f"http://{a.address}", cause=cause) == len(a.asked)
        assert metric(router, "engine_failures_total") == len(a.asked)
        eventually(lambda: metric(router, "open_requests") == 0)
        assert metric(router, "picks_total") - picks == sum(results)
        a.reset()
        eventually(lambda: engines_up_after_a_request() == 2, 70.0)
    log = capfd.readouterr().err
    assert log.count("failed a request") == 1 and "ASGI" not in log


@pytest.mark.cluster
def test_status_shows_a_failing_engine(engines: tuple[Engine, Engine], cluster: Cluster) -> None:
    (agent,) = cluster.start(1)
    engines[0].status = 500
    finding = f"engine http://{engines[0].address} failed its last".encode()
    with start(engines, f"peer.seeds={agent.address}") as router:
        status = f"http://127.0.0.1:{agent.http_port}/v1/status"
        eventually(lambda: succeeds(router.url, SHORT) and finding in ask(status)[1], 60.0)


def test_requests_that_fail_on_every_engine_take_none_out(engines: tuple[Engine, Engine]) -> None:
    a = engines[0]
    for engine in engines:
        engine.breaks_streams = True
    with start(engines) as router:

        def failures() -> int:
            assert [succeeds(router.url, body) for body in (STREAM, STREAM)] == [False, False]
            assert metric(router, "engine_up") == 2
            return len(a.asked)

        eventually(lambda: failures() >= 3)
        engines[1].breaks_streams, before = False, len(a.asked)
        eventually(lambda: not succeeds(router.url, STREAM) and len(a.asked) > before)  # its backoff has ended
        assert metric(router, "engine_up") == 2


@pytest.mark.parametrize("behind_envoy", [False, True])
def test_disconnects_and_bad_requests_are_not_failures(engines: tuple[Engine, Engine], behind_envoy: bool) -> None:
    with start(engines) as router, contextlib.ExitStack() as stack:
        url = router.url
        if behind_envoy:
            url = stack.enter_context(EnvoyProcess([router.ext_proc], [], original_dst=True)).url
        endless = json.dumps(STREAM | {"max_tokens": 10_000}).encode()
        with urllib.request.urlopen(f"{url}/v1/completions", endless, timeout=30) as answer:
            assert answer.readline() == b"data: 0\n"
        assert not succeeds(url, b"{")
        engines[0].stream_events = ["data: 0", 'data: {"error": {"message": "bad", "code": 400}}']
        assert not succeeds(url, STREAM)
        eventually(lambda: metric(router, "open_requests") == 0)
        assert metric(router, "engine_failures_total") == 0


def test_an_event_is_judged_only_once_it_is_complete(engines: tuple[Engine, Engine]) -> None:
    with start(engines) as router:
        engines[0].stream_events = ["data: 0", 'data: {"error": {\0"code": 400}}']
        eventually(lambda: not succeeds(router.url, STREAM))
        assert metric(router, "engine_failures_total") == 0
        engines[0].stream_events = SPLIT_ERROR[1:]
        assert succeeds(router.url, STREAM) and metric(router, "retries_total") == 1


@pytest.mark.parametrize(("pausable", "before"), [(False, []), (False, [": keep-alive"] * 2), (True, [])])
def test_a_request_that_a_stopping_vllm_aborts_is_retried(
    engines: tuple[Engine, Engine], pausable: bool, before: list[str]
) -> None:
    a = engines[0]
    a.paused = False if pausable else None
    a.stream_events = [*before, 'data: {"choices":[{"text":"","finish_reason":"abort"}]}', "data: [DONE]"]
    with start(engines) as router:
        answers = [ask(f"{router.url}/v1/completions", STREAM)[1] for _ in range(3)]
        assert [b"abort" in each for each in answers] == [pausable] * 3
        assert metric(router, "retries_total") == (not pausable)


def test_a_request_that_an_operator_aborts_is_not_retried(engines: tuple[Engine, Engine]) -> None:
    a, b = engines
    a.paused, a.has_abort_route = None, True
    a.stream_events = ['data: {"choices":[{"text":"","finish_reason":"abort"}]}', "data: [DONE]"]
    with start(engines) as router:
        assert all(b"abort" in ask(f"{router.url}/v1/completions", STREAM)[1] for _ in range(2))
        assert not b.asked and metric(router, "engine_failures_total") == 0


def test_a_chat_whose_role_event_is_held_is_relayed_whole(engines: tuple[Engine, Engine]) -> None:
    events = ['data: {"choices":[{"delta":{"role":"assistant","content":""}}]}', "data: 1", "data: [DONE]"]
    engines[0].stream_events = events
    with start(engines) as router:
        assert ask(f"{router.url}/v1/completions", STREAM)[1].decode().split("\n\n") == [*events, ""]
