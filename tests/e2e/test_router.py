"""The router sends a request to the replica that caches its prefix or, if that is busy, to one that pulls it."""

from __future__ import annotations

import json
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.queries import wait_visible
from p2pkv_benchmarks.replicas.completions import complete, prompt_of
from tests.cluster.agents import eventually
from tests.e2e.completions import ask
from tests.e2e.pair import SHORT_TOKENS, Pair, agent_metric, say
from tests.router.process import RouterProcess
from tests.router.process import ask as ask_with_headers

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

CHAT = [{"role": "user", "content": "Why is the sky blue? " * 150}]


@pytest.fixture
def router(pair: Pair) -> Iterator[str]:
    """Start a router for both replicas and yield its URL."""
    with RouterProcess([pair.a.url, pair.b.url], f"peer.seeds=127.0.0.1:{pair.agent_a.peer_port}") as process:
        yield process.url


def test_prompt_is_routed_to_cached_prefix(pair: Pair, router: str) -> None:
    for replica in pair.a, pair.b:
        prompt = pair.prompt(SHORT_TOKENS)
        complete(replica.url, prompt)
        for agent in pair.agent_a, pair.agent_b:  # the holder knows before its gossip reaches anyone, or the router
            wait_visible(agent.http, pair.model, prompt, SHORT_TOKENS)
        answer, by, why = ask(router, {"prompt": prompt})
        say(f"router: {by}, {why}")
        assert by == replica.url
        assert answer["usage"]["prompt_tokens_details"]["cached_tokens"] >= SHORT_TOKENS


@pytest.mark.long
def test_busy_replica_is_skipped_and_other_replica_pulls(pair: Pair, router: str) -> None:
    prompt = pair.prompt(SHORT_TOKENS)
    tokens = complete(pair.a.url, prompt).tokens
    pair.wait_visible_on_b(prompt)
    with ThreadPoolExecutor(12) as busy:  # more requests than the engine runs concurrently
        others = [busy.submit(complete, pair.a.url, pair.prompt(SHORT_TOKENS)) for _ in range(12)]
        # vLLM reports its queue only after the step that prefills the first batch.
        eventually(lambda: total(scrape(router), "p2pkv_router_engine_waiting", endpoint=pair.a.url) >= 2, 240.0)
        _, by, why = ask(router, {"prompt": prompt})
        say(f"router, while that replica is busy: {by}, {why}")
        assert by == pair.b.url and f"pulled={SHORT_TOKENS}" in why
        assert all(each.result() for each in others)
    assert complete(pair.b.url, prompt).tokens == tokens


def test_chat_stays_on_its_replica(pair: Pair, router: str) -> None:
    first, at, _ = ask(router, {"messages": CHAT}, "/v1/chat/completions")
    talk = [*CHAT, first["choices"][0]["message"], {"role": "user", "content": "And at night?"}]
    for _ in range(2):
        answer, by, why = ask(router, {"messages": talk}, "/v1/chat/completions")
        say(f"router, chat: {by}, {why}")
        assert by == at and answer["usage"]["prompt_tokens_details"]["cached_tokens"] > 0


def test_client_can_have_its_prompt_retained(pair: Pair) -> None:
    def retained() -> int:
        return sum(
            agent_metric(each, "p2pkv_retention_bytes", place=place)
            for each in pair.cluster.agents
            for place in ("memory", "disk")
        )

    settings = f"peer.seeds=127.0.0.1:{pair.agent_a.peer_port}", "router.retention_max_s=3600"
    text = {"type": "text", "text": "What is a lease? " * 100, "cache_control": {"type": "ephemeral", "ttl": "1h"}}
    body = {"model": "demo", "max_tokens": 2, "messages": [{"role": "user", "content": [text]}]}
    with RouterProcess([pair.a.url, pair.b.url], *settings) as router:
        status, _, headers = ask_with_headers(f"{router.url}/v1/messages", body, {"x-session-id": "a"})
        assert status == 200 and headers["x-p2pkv-why"].endswith("retain_s=3600")
        eventually(retained, 30.0, why="the blocks that the engine has stored are those that the lease names")
        ask_with_headers(f"{router.url}/v1/messages", body, {"x-session-id": "a", "x-dynamo-session-final": "true"})
        eventually(lambda: not retained(), 30.0)


def test_answers_are_streamed(pair: Pair, router: str) -> None:
    body = {"model": "demo", "prompt": prompt_of(1, 20), "max_tokens": 5, "stream": True}
    request = urllib.request.Request(f"{router}/v1/completions", json.dumps(body).encode())
    request.add_header("Content-Type", "application/json")
    with urllib.request.urlopen(request, timeout=60) as answer:
        assert answer.headers["content-type"].startswith("text/event-stream")
        lines = [line for line in answer if line.startswith(b"data: ")]
    assert len(lines) >= 6 and lines[-1] == b"data: [DONE]\n"


@pytest.mark.parametrize(("path", "field"), [("/v1/messages", "messages"), ("/v1/responses", "input")])
def test_requests_of_other_apis_find_their_prefix(pair: Pair, router: str, path: str, field: str) -> None:
    body = {field: [{"role": "user", "content": f"What is {path}? " * 70}], "max_output_tokens": 8}
    _, at, why = ask(router, body, path)
    assert why.startswith("local=0 pulled=0")
    _, by, why = ask(router, body, path)
    say(f"router, {path}: {why}")
    assert by == at and not why.startswith("local=0")
    metrics = scrape(router)
    promised, came = (total(metrics, "p2pkv_router_cached_tokens_total", result=each) for each in ("promised", "came"))
    assert came == promised > 0
    eventually(lambda: total(scrape(router), "p2pkv_router_prefill_tokens_per_second", endpoint=at) > 0)
