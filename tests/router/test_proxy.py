"""Tests of the router's proxy in front of engines that are busy, failing or unreachable."""

from __future__ import annotations

import gzip
import http.client
import json
import socket
from pathlib import Path

import pytest
from tokenizers import Tokenizer, models

from p2pkv.launch.metrics import scrape, total
from tests.cluster.agents import eventually
from tests.router.conftest import Running
from tests.router.engines import ORIGIN, Engine
from tests.router.process import RouterProcess, ask, by

PROMPT = {"model": "m", "prompt": "x" * 2_000}


def test_requests_go_to_the_engine_with_the_shorter_queue(router: Running) -> None:
    a, b = router.engines
    a.waiting = 50
    eventually(lambda: {by(ask(f"{router.url}/v1/completions", PROMPT)) for _ in range(5)} == {"b"})
    a.waiting, b.waiting = 0, 50
    eventually(lambda: {by(ask(f"{router.url}/v1/completions", PROMPT)) for _ in range(5)} == {"a"})


def test_failing_engine_loses_no_request(router: Running) -> None:
    a, b = router.engines
    a.status = 503
    assert [by(ask(f"{router.url}/v1/completions", PROMPT)) for _ in range(20)] == ["b"] * 20
    a.status = 200
    b.dead = True
    assert [by(ask(f"{router.url}/v1/completions", PROMPT)) for _ in range(20)] == ["a"] * 20


@pytest.mark.parametrize(
    ("body", "status"),
    [
        (b"{", 400),
        (b"[1]", 400),
        (b"\xff\xfe", 400),
        (b'{"prompt": ' + 500_000 * b"[" + 500_000 * b"]" + b"}", 400),
        (gzip.compress(json.dumps(PROMPT).encode()), 400),
        ({"model": "other", "prompt": "x"}, 404),
    ],
    ids=["cut", "array", "binary", "deep", "compressed", "model"],
)
def test_the_engine_rejects_bad_requests_itself(router: Running, body: object, status: int) -> None:
    got, answer, headers = ask(f"{router.url}/v1/completions", body)
    assert got == status and json.loads(answer)["by"]
    assert not [name for name in headers if name.startswith("x-p2pkv")], "they depend on what is cached"


def test_body_over_the_limit_is_rejected(router: Running) -> None:
    status, answer, _ = ask(f"{router.url}/v1/completions", {"model": "m", "prompt": "x" * (7 << 20)})
    assert status == 413 and b"router.body_max" in answer


@pytest.mark.parametrize("expect", [b"expect: 100-continue\r\n", b""])
def test_declared_body_over_the_limit_is_rejected_before_it_is_sent(router: Running, expect: bytes) -> None:
    with (
        socket.create_connection(("127.0.0.1", int(router.url.rpartition(":")[2])), 30) as client,
        client.makefile("rb") as lines,
    ):
        client.sendall(b"POST /v1/completions HTTP/1.1\r\nhost: a\r\n%scontent-length: 99999999999\r\n\r\n" % expect)
        assert lines.readline().startswith(b"HTTP/1.1 413 ")
        assert b"connection: close\r\n" in iter(lines.readline, b"\r\n")


def test_chunked_body_over_the_limit_is_rejected(router: Running) -> None:
    client = http.client.HTTPConnection(router.url.removeprefix("http://"), timeout=30)
    client.request("POST", "/v1/completions", iter([bytes(1 << 20)] * 20))
    with client.getresponse() as answer:
        assert answer.status == 413
    client.close()


def test_a_client_that_sends_a_large_body_first_gets_the_rejection_of_its_route(router: Running) -> None:
    assert ask(f"{router.url}/update_weights_from_tensor", bytes(30 << 20))[0] == 404


@pytest.mark.parametrize(("drops", "status"), [(1, 200), (2, 502)])
def test_only_engine_is_retried_once_after_closing_the_connection(router: Running, drops: int, status: int) -> None:
    a = router.engines[0]
    a.models.append("only-a")
    a.drops = drops
    assert ask(f"{router.url}/v1/completions", PROMPT | {"model": "only-a"})[0] == status
    assert len(a.asked) == 2


@pytest.mark.parametrize(("origin", "status", "allowed"), [(ORIGIN, 200, ORIGIN), ("https://other.example", 400, None)])
def test_cors_follows_the_engines(router: Running, origin: str, status: int, allowed: str | None) -> None:
    asks = {"origin": origin, "access-control-request-method": "POST", "access-control-request-headers": "x-own"}
    client = http.client.HTTPConnection(router.url.removeprefix("http://"), timeout=30)
    for path in "/v1/chat/completions", "/v1/models":
        client.request("OPTIONS", path, headers=asks)
        with client.getresponse() as answer:
            assert (answer.status, answer.headers["access-control-allow-origin"]) == (status, allowed)
            assert answer.headers["access-control-allow-headers"] == (allowed and "x-own")
    client.close()
    assert ask(f"{router.url}/v1/models", None, {"origin": origin})[2]["access-control-allow-origin"] == allowed


def test_invalid_token_ids_are_left_to_the_engine(router: Running) -> None:
    for prompt in [-1], [1 << 70], [1, "x"], [[1], [2]], ["a", "b"]:
        assert ask(f"{router.url}/v1/completions", {"model": "m", "prompt": prompt})[0] == 200


@pytest.mark.parametrize("more", [{"prompt": "cut in an emoji \ud83d"}, {"logit_bias": {"7": float("-inf")}}])
def test_nonstandard_json_is_forwarded(router: Running, more: dict[str, object]) -> None:
    assert by(ask(f"{router.url}/v1/completions", json.dumps(PROMPT | more).encode()))
    assert ask(f"{router.url}/v1/completions", json.dumps(more | {"model": "other \ud83d"}).encode())[0] == 404


@pytest.mark.parametrize("chunked", [False, True])
def test_clients_that_offer_http2_are_served_with_their_bodies(router: Running, chunked: bool) -> None:
    offer = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": "AAMAAABk"}
    client, body = (
        http.client.HTTPConnection(router.url.removeprefix("http://"), timeout=30),
        json.dumps(PROMPT).encode(),
    )
    for headers in (offer, {}, offer, offer | {"Connection": "Upgrade, close"}):
        client.request("POST", "/v1/completions", iter([body[:9], body[9:]]) if chunked else body, headers)
        assert json.load(client.getresponse())["got"] == 2_000
    client.close()


def test_client_disconnect_cancels_the_engine_request(router: Running) -> None:
    for engine in router.engines:
        engine.holds = True
    client = http.client.HTTPConnection(router.url.removeprefix("http://"), timeout=30)
    client.request("POST", "/v1/completions", json.dumps(PROMPT), {"content-type": "application/json"})
    eventually(lambda: sum(len(engine.asked) for engine in router.engines) == 1)
    client.close()
    eventually(lambda: sum(engine.hung_up for engine in router.engines) == 1)
    eventually(lambda: total(scrape(router.url), "p2pkv_router_open_requests") == 0)
    assert total(scrape(router.url), "p2pkv_router_waiting") == 0


def test_a_long_prompt_arrives_whole(router: Running) -> None:
    body = {"model": "m", "prompt": "x" * 1_500_000}
    assert json.loads(ask(f"{router.url}/v1/completions", body)[1])["got"] == 1_500_000


def test_headers_are_forwarded_and_name_the_engine(router: Running) -> None:
    status, _, headers = ask(f"{router.url}/v1/completions", PROMPT, {"x-request-id": "7"})
    assert status == 200 and headers["x-p2pkv-endpoint"].startswith("http://127.0.0.1:")
    assert "ttft_ms=" in headers["x-p2pkv-why"]
    assert json.loads(ask(f"{router.url}/v1/models")[1])["data"][0]["id"] == "m"
    assert b"p2pkv_router_requests_total" in ask(f"{router.url}/metrics")[1]


def engines_reached(router: Running) -> set[str]:
    return {by(ask(f"{router.url}/v1/completions", PROMPT)) for _ in range(10)}


def test_a_sleeping_engine_gets_no_requests(router: Running) -> None:
    a, b = router.engines
    a.metrics, b.waiting = 'vllm:engine_sleep_state{engine="0",sleep_state="awake"} 0.0', 50
    eventually(lambda: total(scrape(router.url), "p2pkv_router_engine_up") == 1)
    assert engines_reached(router) == {"b"}


def test_an_engine_that_fails_at_once_does_not_draw_all_requests(router: Running) -> None:
    a, b = router.engines
    b.waiting = 50
    eventually(lambda: engines_reached(router) == {"a"})
    a.status = 500
    eventually(lambda: ask(f"{router.url}/v1/completions", PROMPT)[0] == 200)


def test_an_adapter_is_served_as_soon_as_an_engine_has_loaded_it(router: Running) -> None:
    router.engines[1].models.append("adapter")
    assert by(ask(f"{router.url}/v1/completions", PROMPT | {"model": "adapter"})) == "b"


def test_uploads_go_to_an_engine_of_the_model_in_their_form(router: Running) -> None:
    router.engines[0].models.append("whisper")
    form = b'--x\r\nContent-Disposition: form-data; name="model"\r\n\r\nwhisper\r\n--x--\r\n'
    headers = {"content-type": "multipart/form-data; boundary=x"}
    assert {by(ask(f"{router.url}/v1/audio/transcriptions", form, headers)) for _ in range(8)} == {"a"}


def test_chat_is_tokenized_only_up_to_its_first_image(router: Running) -> None:
    image = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": "data:,picture"}}]}
    chat = {"model": "m", "messages": [{"role": "system", "content": "x" * 2_000}, image]}
    url = f"{router.url}/v1/chat/completions"
    asked, *_ = eventually(lambda: by(ask(url, chat)) and [body for each in router.engines for body in each.tokenized])
    assert asked["messages"][0] == chat["messages"][0] and "picture" not in str(asked)
    assert all(body == chat for engine in router.engines for body in engine.asked)


def test_untokenizable_request_is_routed_by_load_and_counted(router: Running) -> None:
    before = total(scrape(router.url), "p2pkv_router_tokenize_failures_total")
    assert by(ask(f"{router.url}/v1/responses", {"model": "m", "input": "x" * 2_000}))
    assert total(scrape(router.url), "p2pkv_router_tokenize_failures_total") == before + 1


def test_engines_with_a_key_and_without_metrics_are_used(tmp_path: Path) -> None:
    key, right = tmp_path / "key", {"authorization": "Bearer right"}
    key.write_text("wrong")
    with Engine("a") as a:
        a.key, a.metrics = "right", None
        with RouterProcess([a.address], f"router.api_key_file={key}") as router:
            assert by(ask(f"{router.url}/v1/completions", PROMPT, right)) == "a", "the router needs no key for this"
            assert [ask(f"{router.url}/v1/models", None, headers)[0] for headers in (right, {})] == [200, 401]
            key.write_text("right\r\n", encoding="utf-8-sig")
            eventually(lambda: a.authorizations >= {("/metrics", "Bearer right")})
            status, _, headers = ask(f"{router.url}/v1/completions", PROMPT)
            assert status == 401 and "x-p2pkv-why" not in headers, "the router's key is not lent to clients"


def test_a_local_tokenizer_spares_the_engines(router: Running, tmp_path: Path) -> None:
    Tokenizer(models.BPE({"x": 0}, [])).save(str(tmp_path / "tokenizer.json"))
    with RouterProcess([each.address for each in router.engines], f"router.tokenizers=m={tmp_path}") as own:

        def counted() -> float:
            before = total(scrape(own.url), "p2pkv_router_prompt_tokens_total")
            assert by(ask(f"{own.url}/v1/completions", PROMPT))
            return total(scrape(own.url), "p2pkv_router_prompt_tokens_total") - before

        eventually(lambda: counted() == len(PROMPT["prompt"]))
    assert not any(each.tokenized for each in router.engines)


def test_limit_errors_name_the_setting() -> None:
    limits = ("router.requests_max=1", "router.queue_max_s=10", "router.silence_s=2")
    with Engine("a") as a, RouterProcess([a.address], *limits) as router:

        def rejection() -> tuple[int, str]:
            status, answer, _ = ask(f"{router.url}/v1/completions", PROMPT)
            return status, answer.decode().rpartition("router.")[2].partition('"')[0].rstrip(")")

        slow = http.client.HTTPConnection(router.url.removeprefix("http://"), timeout=30)
        slow.request("POST", "/v1/completions", headers={"content-length": "9"})
        eventually(lambda: total(scrape(router.url), "p2pkv_router_open_requests") == 1)
        assert rejection() == (429, "requests_max")
        slow.close()
        a.waiting = 1_000
        eventually(lambda: rejection() == (429, "queue_max_s"))
        a.waiting, a.holds = 0, True
        eventually(lambda: rejection() == (504, "silence_s"))
