"""Tests that a request which an engine would serve also succeeds through the router."""

from __future__ import annotations

import http.client
import json
import urllib.request
from collections.abc import Iterator

import pytest

from p2pkv.launch.metrics import scrape, total
from tests.cluster.agents import eventually
from tests.router.conftest import Running
from tests.router.engines import Engine
from tests.router.process import RouterProcess, ask, by

SHORT = {"model": "m", "prompt": "x"}
STREAM = SHORT | {"stream": True, "max_tokens": 1}
ENGINE_DEAD = ['data: {"error": {"message": "EngineCore died", "code": 500}}', "data: [DONE]"]


def prefer(router: Running, first: Engine, second: Engine) -> None:
    """Wait until the router's first choice is ``first``."""
    second.waiting = 50
    waiting = {"name": "p2pkv_router_engine_waiting", "endpoint": f"http://{second.address}"}
    eventually(lambda: total(scrape(router.url), **waiting) == 50)
    eventually(lambda: by(ask(f"{router.url}/v1/completions", SHORT)) == first.name)
    first.asked.clear()
    second.asked.clear()


def test_unknown_routes_and_methods_are_forwarded_as_sent(router: Running) -> None:
    for method, path in ("GET", "/version"), ("DELETE", "/v3/a%2Fb?c=%20d"), ("GET", "/v1/models/org/name"):
        seen = json.loads(ask(router.url + path, method=method)[1])
        assert (seen["method"], seen["path"]) == (method, path)
    assert by(ask(f"{router.url}/inference/v1/generate", {"model": "m", "token_ids": [1, 2]}))


def test_a_redirect_does_not_lead_past_the_router(router: Running) -> None:
    assert json.loads(ask(f"{router.url}/moved/")[1])["path"] == "/moved"
    client = http.client.HTTPConnection(router.url.removeprefix("http://"), timeout=30)
    client.request("GET", "/moved/")
    assert client.getresponse().headers["location"] == "/moved"
    client.close()


@pytest.mark.parametrize(
    "path",
    [
        "/pause",
        "/%70ause",
        "/pause/",
        "/plugin_weight_update",
        "/unified-cache/external-linker",
        "/metrics/",
        "/prefix/sleep?level=2",
        "/v1/load_lora_adapter",
        "/v1/x/../../collective_rpc",
    ],
)
def test_administrative_routes_are_not_forwarded(router: Running, path: str) -> None:
    status, answer, _ = ask(router.url + path, {"model": "m"})
    assert status == 404 and b"router.allow_paths" in answer
    assert not any(engine.asked for engine in router.engines)


def test_the_operator_can_allow_a_route(router: Running) -> None:
    with RouterProcess([router.engines[0].address], "router.allow_paths=v1/load_lora_adapter/") as own:
        assert ask(f"{own.url}/v1/load_lora_adapter", {})[0] == 200
        assert ask(f"{own.url}/pause", {})[0] == 404


def test_responses_do_not_show_the_routers_choice_by_default(router: Running) -> None:
    engine = router.engines[0]
    with RouterProcess([engine.address], explains=False) as own:
        for engine.status, stream in ((200, False), (200, True), (500, False)):
            status, _, headers = ask(f"{own.url}/v1/completions", {"model": "m", "prompt": "x", "stream": stream})
            assert status == engine.status and not [name for name in headers if name.startswith("x-p2pkv")]


def test_an_adapter_that_an_engine_loads_on_demand_is_served(router: Running) -> None:
    a, b = router.engines
    prefer(router, a, b)
    b.loads_on_demand.append("on-demand")
    assert by(ask(f"{router.url}/v1/completions", SHORT | {"model": "on-demand"})) == "b"


def test_an_engine_that_answers_to_any_name_does_not_answer_for_another_model() -> None:
    with Engine("a") as a, Engine("b") as b:
        a.kind, b.kind, b.models, b.dead = "sglang", "sglang", ["second"], True
        with RouterProcess([a.address, b.address]) as router:

            def request(model: str) -> tuple[int, bytes, object]:
                return ask(f"{router.url}/v1/completions", SHORT | {"model": model})

            assert request("second")[0] == 503, "its engine may be the one that is starting"
            b.dead = False
            eventually(lambda: request("second")[0] == 200)
            assert (by(request("second:adapter")), request("typo")[0]) == ("b", 404)
            utf16 = json.dumps(SHORT | {"model": "second"}).encode("utf-16")
            assert ask(f"{router.url}/v1/completions", utf16)[0] == 400
            assert not a.asked
        with RouterProcess([a.address]) as router:
            assert by(ask(f"{router.url}/v1/completions", SHORT | {"model": "default"})) == "a"


def test_a_model_whose_engine_is_starting_gets_a_503(router: Running) -> None:
    with Engine("loading") as loading:
        loading.models, loading.dead = ["second"], True
        with RouterProcess([router.engines[0].address, loading.address]) as own:
            status, _, headers = ask(f"{own.url}/v1/completions", SHORT | {"model": "second"})
            assert (status, headers["retry-after"]) == (503, "1")
            loading.dead = False
            eventually(lambda: ask(f"{own.url}/v1/completions", SHORT | {"model": "second"})[0] == 200)
            assert ask(f"{own.url}/v1/completions", SHORT | {"model": "typo"})[0] == 404


@pytest.fixture(scope="module")
def mixed() -> Iterator[Running]:
    """An idle engine with a short context, and a busy one with a long context."""
    with Engine("short") as short, Engine("long") as long:
        short.context_tokens, long.context_tokens, long.waiting = 1_000, 100_000, 50
        with RouterProcess([short.address, long.address]) as router:
            yield Running(router.url, 0, [short, long])


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/completions", {"prompt": "word " * 1_000}),
        ("/v1/completions", {"prompt": list(range(2_000))}),
        ("/v1/completions", {"prompt": "x", "max_tokens": 2_000}),
        ("/v1/responses", {"input": "word " * 1_000}),
        ("/v1/completions", {"prompt": ["x", "word " * 1_000]}),
        ("/v1/embeddings", {"input": ["x", "word " * 1_000]}),
    ],
    ids=["tokenized", "token ids", "long output", "not tokenized", "batch", "embeddings"],
)
def test_a_long_request_goes_to_the_engine_whose_context_holds_it(mixed: Running, path: str, body: dict) -> None:
    mixed.engines[0].asked.clear()
    assert by(ask(mixed.url + path, {"model": "m"} | body)) == "long"
    assert not mixed.engines[0].asked


def test_the_short_context_serves_what_fits_and_passes_on_what_does_not(mixed: Running) -> None:
    eventually(lambda: by(ask(f"{mixed.url}/v1/completions", {"model": "m", "prompt": "word " * 600})) == "short")
    assert by(ask(f"{mixed.url}/v3/unknown", {"model": "m", "prompt": "word " * 1_000})) == "long"
    assert json.loads(ask(f"{mixed.url}/v1/models")[1])["data"][0]["max_model_len"] == 100_000


def test_the_short_context_serves_what_may_fit_while_the_long_one_is_dead(mixed: Running) -> None:
    mixed.engines[1].dead = True
    try:
        for path in ["/v1/responses", "/v1/completions"] * 2:
            assert by(ask(mixed.url + path, {"model": "m", "input": "word " * 600, "prompt": "word " * 600})) == "short"
    finally:
        mixed.engines[1].dead = False


@pytest.mark.parametrize("events", [[], ENGINE_DEAD], ids=["broken connection", "error event"])
def test_a_stream_that_fails_before_its_first_token_is_retried(router: Running, events: list[str]) -> None:
    a, b = router.engines
    prefer(router, a, b)
    a.stream_events = events
    status, answer, _ = ask(f"{router.url}/v1/completions", STREAM)
    assert (status, answer) == (200, b"data: 0\n\ndata: [DONE]\n\n")
    assert (len(a.asked), len(b.asked)) == (1, 1)


def test_a_waiting_stream_gets_its_head_and_is_still_retried(router: Running) -> None:
    a, b = router.engines
    prefer(router, a, b)
    a.stream_events = []
    a.prefilled.clear()
    with urllib.request.urlopen(f"{router.url}/v1/completions", json.dumps(STREAM).encode(), timeout=30) as answer:
        assert not b.asked
        a.prefilled.set()
        assert answer.read() == b"data: 0\n\ndata: [DONE]\n\n"


def test_a_stream_that_reports_a_bad_request_is_relayed_without_a_retry(router: Running) -> None:
    for engine in router.engines:
        engine.stream_events = ['data: {"error": {"message": "bad", "code": 400}}']
    status, answer, headers = ask(f"{router.url}/v1/completions", STREAM)
    assert status == 200 and b'"bad"' in answer and "x-p2pkv-why" not in headers
    assert sum(len(engine.asked) for engine in router.engines) == 1


def test_engine_error_is_relayed_if_the_next_engine_is_dead(router: Running) -> None:
    a, b = router.engines
    prefer(router, a, b)
    a.status, b.dead = 429, True
    status, answer, _ = ask(f"{router.url}/v1/completions", SHORT)
    assert (status, json.loads(answer)["by"]) == (429, "a")


def test_stored_responses_are_found_at_their_engine_through_any_router(router: Running) -> None:
    with RouterProcess([each.address for each in router.engines]) as other:
        for url in [router.url, other.url] * 6:
            created = json.loads(ask(f"{router.url}/v1/responses", {"model": "m", "input": "hello"})[1])
            for engine in router.engines:
                engine.asked.clear()
            follow_up = {"model": "m", "input": "more", "previous_response_id": created["id"]}
            path = f"{url}/v1/responses/{created['id']}"
            answers = ask(f"{url}/v1/responses", follow_up), ask(path), ask(f"{path}/cancel", {})
            assert set(map(by, answers)) == {created["by"]}
            assert {each.name for each in router.engines if each.asked} == {created["by"]}
        assert ask(f"{other.url}/v1/responses/resp_unknown")[0] == 404


def test_a_stored_response_whose_engine_drops_the_connection_is_not_reported_missing(router: Running) -> None:
    created = json.loads(ask(f"{router.url}/v1/responses", {"model": "m", "input": "hello"})[1])
    next(each for each in router.engines if each.name == created["by"]).drops = 3
    follow_up = {"model": "m", "input": "more", "previous_response_id": created["id"]}
    assert [ask(f"{router.url}/v1/responses", follow_up)[0] for _ in range(2)] == [502, 200]


def test_an_allowed_wake_up_reaches_the_sleeping_engine(router: Running) -> None:
    a, b = router.engines
    b.metrics = 'vllm:engine_sleep_state{sleep_state="awake"} 0'
    with RouterProcess([a.address, b.address], "router.allow_paths=/wake_up") as own:
        eventually(lambda: total(scrape(own.url), "p2pkv_router_engine_up") == 1)
        assert {by(ask(f"{own.url}/wake_up", {})) for _ in range(4)} == {"b"}


def test_a_paused_engine_gets_only_an_allowed_resume(router: Running) -> None:
    a, b = router.engines
    a.waiting, b.paused = 50, True
    with RouterProcess([a.address, b.address], "router.allow_paths=/resume") as own:
        eventually(lambda: total(scrape(own.url), "p2pkv_router_engine_up") == 1)
        assert by(ask(f"{own.url}/v1/completions", {"model": "m"})) == "a"
        assert by(ask(f"{own.url}/resume", {})) == "b"
        b.paused = False
        eventually(lambda: by(ask(f"{own.url}/v1/completions", {"model": "m"})) == "b")


def test_an_adapter_that_has_moved_is_found_at_once(router: Running) -> None:
    a, b = router.engines
    for old, new in (b, a), (a, b):
        old.models, new.models = ["m"], ["m", "moving"]
        assert by(ask(f"{router.url}/v1/completions", SHORT | {"model": "moving"})) == new.name


def test_sglangs_lora_path_selects_the_engine_with_the_adapter(router: Running) -> None:
    router.engines[1].models.append("by-path")
    assert {by(ask(f"{router.url}/generate", {"text": "x", "lora_path": "by-path"})) for _ in range(8)} == {"b"}


def test_without_a_key_file_a_clients_key_tells_which_engine_has_which_model() -> None:
    with Engine("a") as a, Engine("b") as b:
        for engine in a, b:
            engine.kind, engine.key, engine.models = "sglang", "right", [engine.name]
        with RouterProcess([a.address, b.address]) as router:
            url, key = f"{router.url}/v1/completions", {"authorization": "Bearer right"}
            assert ask(url, SHORT, {"authorization": "Bearer wrong"})[0] == 401
            assert [by(ask(url, SHORT | {"model": model}, key)) for model in "ab" * 6] == list("ab" * 6)
            assert ask(f"{router.url}/v1/models")[0] == 401


@pytest.mark.parametrize("raw", [b"Jos\xe9", b"Jos\xc3\xa9", b"\xff\xed\xb3\xa9\x80"])
def test_header_bytes_are_unchanged_in_both_directions(router: Running, raw: bytes) -> None:
    value = raw.decode("latin-1")  # as http.client and http.server encode and decode headers
    sent = {"x-echo": value, "authorization": value}
    status, _, headers = ask(f"{router.url}/v1/completions", {"model": "m", "prompt": "x" * 2_000}, sent)
    assert (status, headers["x-echo"]) == (200, value)
    ask(f"{router.url}/v1/responses/resp_unknown", None, sent)
    seen = {each for engine in router.engines for each in engine.authorizations}
    assert seen == {(path, value) for path in ("/tokenize", "/v1/completions", "/v1/responses/resp_unknown")}
