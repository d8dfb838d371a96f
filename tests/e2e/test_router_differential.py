"""A real vLLM gives the same responses directly, through the proxy, and through Envoy with the picker."""

from __future__ import annotations

import gzip
import json
import math
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from p2pkv.index.vllm_hashes import pack_tokens
from p2pkv.scheduler.engines.client import EngineClient
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.requests.body import RequestBody
from p2pkv.scheduler.requests.tokens import RequestTokenizer
from tests.e2e.pair import Pair
from tests.router.envoy import EnvoyProcess
from tests.router.process import RouterProcess, ask
from tests.router.vllm_surface import (
    ADMIN,
    CHAT,
    CHAT_FIELDS,
    COMPLETION,
    FORWARDED,
    OTHER_FIELDS,
    PROMPT_FIELDS,
    RESPONSE,
    ROUTES,
    TEMPLATE,
)

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

CHAT_PATH = "/v1/chat/completions"
LONG = "Why is the sky blue? " * 60
VARIES = re.compile(
    rb'"(?:id|request_id|item_id|created|created_at|completed_at|cached_tokens|created_cache_tokens'
    rb'|cache_\w+_input_tokens|cached_tokens_per_turn)": ?(?:"[^"]*"|[0-9]+|\[[0-9,]*\])'
)
"""Identifiers, times and cache hits, which also differ between two direct requests."""


class Paths(NamedTuple):
    """The URLs for reaching the engines directly, through the proxy and through Envoy."""

    direct: str
    proxy: str
    envoy: str

    def differences(
        self, path: str, body: Any, headers: dict[str, str] | None = None, method: str | None = None
    ) -> list:
        """Send one request each way, and return the responses unless they are equal."""
        responses = [ask(url + path, body, headers or {}, method) for url in self]
        seen = [(status, head["content-type"], VARIES.sub(b"", data)) for status, data, head in responses]
        return [] if len(set(seen)) == 1 else [(path, str(body)[:200], seen)]


@pytest.fixture(scope="module")
def paths(_pair: Pair) -> Iterator[Paths]:
    urls = [_pair.a.url, _pair.b.url]
    settings = f"peer.seeds=127.0.0.1:{_pair.agent_a.peer_port}", "router.ext_proc=127.0.0.1:0"
    with RouterProcess(urls, *settings) as router, EnvoyProcess([router.ext_proc], [], original_dst=True) as envoy:
        yield Paths(urls[0], router.url, envoy.url)


def test_every_route_and_chat_field_of_the_running_engine_is_classified(paths: Paths) -> None:
    schema = json.loads(ask(f"{paths.direct}/openapi.json")[1])
    assert schema["paths"].keys() - ROUTES == set()
    assert schema["components"]["schemas"]["ChatCompletionRequest"]["properties"].keys() - CHAT_FIELDS == set()


def test_routes_give_the_same_responses(paths: Paths) -> None:
    requests = {route.format(response_id="resp_none"): body for route, body in FORWARDED.items()}
    assert [each for path, body in requests.items() for each in paths.differences(path, body)] == []
    for path in CHAT_PATH, "/v1/messages", "/v1/responses", "/inference/v1/generate":
        assert ask(paths.proxy + path, FORWARDED[path])[0] == 200, "equal errors alone would prove little"


def test_administrative_routes_do_not_reach_the_engine(paths: Paths) -> None:
    assert [path for path in ADMIN if b"router.allow_paths" not in ask(paths.proxy + path, {})[1]] == []


@pytest.mark.long
def test_chat_fields_give_the_same_responses(paths: Paths) -> None:
    samples = [*PROMPT_FIELDS.values(), *({name: value} for name, value in OTHER_FIELDS.items())]
    assert [each for sample in samples for each in paths.differences(CHAT_PATH, CHAT | sample)] == []


def test_unusual_and_invalid_requests_give_the_same_responses(paths: Paths) -> None:
    text, completions = json.dumps(COMPLETION), "/v1/completions"
    changes = [
        {"prompt": LONG}, {"prompt": [LONG, "b"]}, {"prompt": [[5, 6], [7]]}, {"prompt": [-1]}, {"prompt": []},
        {"prompt": ""}, {"prompt": None}, {"prompt": "é 你好 \U0001f600"}, {"prompt": "cut \ud83d"},
        {"prompt": [5] * 100_000}, {"prompt": LONG, "max_tokens": 10**9}, {"model": "other"}, {"model": ""},
        {"model": None}, {"model": 7}, {"logit_bias": {"7": -math.inf}}, {"stream": "true"}, {"unknown": {"a": [1]}},
        {"stream": True, "stream_options": {"include_usage": True}}, {"stream": True, "max_tokens": 0},
    ]  # fmt: skip
    requests: list[tuple[Any, ...]] = [(completions, COMPLETION | each) for each in changes]
    requests += [(completions, each) for each in (b"", b"{", b"[1]", text.encode("utf-8-sig"), text.encode("utf-16"))]
    requests += [
        (completions, gzip.compress(text.encode()), {"content-encoding": "gzip"}),
        (completions, COMPLETION, {"content-type": "text/plain"}),
        (completions + "?api-version=1", COMPLETION),
        (completions, None),
        (completions, COMPLETION, {}, "PUT"),
        (CHAT_PATH, None, {"origin": "https://chat.example", "access-control-request-method": "POST"}, "OPTIONS"),
        (CHAT_PATH, CHAT | {"messages": [{"role": "user", "content": [{"type": "text", "text": LONG}]}]}),
        (CHAT_PATH, CHAT | {"messages": []}),
        ("/v1/messages", CHAT | {"stream": True}),
        ("/v1/responses", RESPONSE | {"stream": True}),
        ("/v1/responses", RESPONSE | {"previous_response_id": "resp_none"}),
        ("/no/such/route", None),
    ]
    assert [each for request in requests for each in paths.differences(*request)] == []


def test_a_response_stored_at_either_engine_is_found(pair: Pair, paths: Paths) -> None:
    for replica in pair.a, pair.b:
        for url in paths.proxy, paths.envoy:
            stored = json.loads(ask(f"{replica.url}/v1/responses", RESPONSE | {"store": True})[1])["id"]
            assert ask(f"{url}/v1/responses/{stored}")[:2] == ask(f"{replica.url}/v1/responses/{stored}")[:2]
            assert ask(f"{url}/v1/responses", RESPONSE | {"previous_response_id": stored})[0] == 200


@pytest.mark.parametrize("renders", [True, False], ids=["render", "tokenize"])
async def test_router_tokens_match_engine_prompt_tokens(
    paths: Paths, renders: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pkv.scheduler.requests.tokens.SHORT_BYTES", 0)
    monkeypatch.setattr("p2pkv.scheduler.requests.tokens.TIMEOUT_S", 60.0)
    engine, wrong = Endpoint(paths.direct), []
    engine.lacks_route_until = {"/tokenize" if renders else f"{CHAT_PATH}/render": math.inf}
    async with EngineClient() as client:
        for name, sample in PROMPT_FIELDS.items():
            chat = CHAT | {"chat_template": TEMPLATE, "max_tokens": 1, "return_token_ids": True} | sample
            expected = json.loads(ask(paths.direct + CHAT_PATH, chat)[1])["prompt_token_ids"]
            body = RequestBody(CHAT_PATH, "", json.dumps(chat).encode())
            tokens = await RequestTokenizer(client).tokenize(body, "", [engine])
            if tokens.packed != pack_tokens(expected):
                wrong.append((name, tokens.error, tokens.length, len(expected)))
    assert wrong == []
