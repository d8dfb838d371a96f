"""Tests that the router falls back to its own history when it cannot use the index, and reports this."""

from __future__ import annotations

import json
import uuid

import pytest

from p2pkv.index.vllm_hashes import VllmHasher
from tests.cluster.agents import Cluster, eventually, make_layout
from tests.router.conftest import Running
from tests.router.engines import Engine
from tests.router.process import RouterProcess, ask, by, fallbacks


def chat(*turns: str) -> dict[str, object]:
    return {"model": "m", "messages": [{"role": "user", "content": each} for each in turns]}


def conversations_stay(url: str, count: int = 12) -> bool:
    """Whether every conversation's second turn reaches the engine of its first, with a predicted hit."""
    results = []
    for _ in range(count):
        opening = f"{uuid.uuid4()} " + "word " * 800
        first, second = ask(url, chat(opening)), ask(url, chat(opening, "And then?"))
        results.append(by(first) == by(second) and not second[2]["x-p2pkv-why"].startswith("local=0 "))
    return all(results)


@pytest.mark.parametrize(
    ("path", "cause"), [("/v1/chat/completions", "hashes_unknown"), ("/v1/messages", "tokens_unknown")]
)
def test_conversations_stay_at_their_engine_without_the_index(router: Running, path: str, cause: str) -> None:
    eventually(lambda: len({by(ask(router.url + path, chat("hello"))) for _ in range(16)}) == 2)
    before = fallbacks(router.url, cause)
    eventually(lambda: conversations_stay(router.url + path))
    assert fallbacks(router.url, cause) > before


def test_a_rejected_prompt_is_not_remembered(router: Running) -> None:
    body = chat(f"{uuid.uuid4()} " + "word " * 800)
    for status in 400, 200:
        for engine in router.engines:
            engine.status = status
        got, _, headers = ask(f"{router.url}/v1/chat/completions", body)
        assert got == status
    assert headers["x-p2pkv-why"].startswith("local=0 ")


def test_an_engine_without_a_tokenize_route_is_not_asked_again(router: Running) -> None:
    for engine in router.engines:
        engine.tokenizes = False
    with RouterProcess([each.address for each in router.engines]) as own:
        eventually(lambda: conversations_stay(f"{own.url}/v1/chat/completions"))
    assert 1 <= sum(len(engine.tokenized) for engine in router.engines) <= 4


@pytest.mark.cluster
def test_tokens_that_differ_from_the_engines_are_reported_in_the_agents_status(cluster: Cluster) -> None:
    [agent] = cluster.start(1)
    agent.open(make_layout(4_096, model="m", hash_algo="sha256", hash_seed=VllmHasher("sha256").none_hash.hex()))
    with Engine("a") as a, Engine("b") as b:
        engines = [f"{each.address}={agent.node}" for each in (a, b)]
        with RouterProcess(engines, f"peer.seeds={agent.address}") as router:
            url = f"{router.url}/v1/chat/completions"
            assert by(ask(url, chat("word " * 800)))
            assert fallbacks(router.url, "tokens_differ") == 0
            image = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": "data:,"}}]}
            with_image = {
                "model": "m",
                "messages": [*chat("system " * 100)["messages"], image, *chat("a " * 4_000)["messages"]],
            }
            why = [ask(url, with_image)[2]["x-p2pkv-why"] for _ in range(2)][1]
            assert int(why.split()[0].removeprefix("local=")) > 1_500, "the history covers what follows the image"
            a.template_tokens = b.template_tokens = 20
            eventually(lambda: conversations_stay(url) and fallbacks(router.url, "tokens_differ"))
            status = f"http://127.0.0.1:{agent.http_port}/v1/status"
            eventually(lambda: "tokens_differ" in json.dumps(json.loads(ask(status)[1])))


def test_a_popular_prefix_spreads_once_its_engine_is_overloaded(router: Running) -> None:
    url, body = f"{router.url}/v1/messages", chat(f"{uuid.uuid4()} " + "word " * 8_000)
    first = by(ask(url, body))
    next(each for each in router.engines if each.name == first).metrics = "vllm:num_requests_running 20"
    eventually(lambda: by(ask(url, body)) != first)
