"""Chats through Envoy to three replicas are routed to their cached prefix, or to a replica that pulls it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

import pytest

from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.queries import wait_visible
from p2pkv_benchmarks.replicas.cluster import Replica, warm
from p2pkv_benchmarks.replicas.engine import CHUNK_TOKENS
from tests.cluster.agents import eventually
from tests.e2e.pair import Pair, agent_metric, engine_metric, pinning, say
from tests.router.envoy import EnvoyProcess
from tests.router.process import RouterProcess, ask

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(600)]

Messages = list[dict[str, str]]


class Gateway(NamedTuple):
    """The URLs of Envoy and of the router that it consults, and the replicas behind them."""

    url: str
    router: str
    replicas: list[Replica]


@pytest.fixture(scope="module")
def gateway(_pair: Pair) -> Iterator[Gateway]:
    cluster, cores = _pair.cluster, pinning().others
    cluster.start_agents(1, cores=cores)
    third = cluster.start_replica(cluster.agents[-1], name="replica C", cores=cores)
    try:
        cluster.wait_for(third)
        warm(third, progress=say)
        urls = [replica.url for replica in cluster.replicas]
        seed = f"peer.seeds=127.0.0.1:{_pair.agent_a.peer_port}"
        with (
            RouterProcess(urls, seed, "router.ext_proc=127.0.0.1:0") as router,
            EnvoyProcess([router.ext_proc], [url.removeprefix("http://") for url in urls]) as envoy,
        ):
            yield Gateway(envoy.url, router.url, list(cluster.replicas))
    finally:
        cluster.stop_replica(third)
        cluster.stop_agent(cluster.agents[-1])


def chat(url: str, messages: Messages) -> tuple[list[int], str]:
    """Send a chat request and return the output tokens and the routing reason."""
    body = {"model": "demo", "messages": messages, "temperature": 0, "max_tokens": 8}
    status, data, headers = ask(f"{url}/v1/chat/completions", body | {"return_token_ids": True, "stream": True})
    assert status == 200, data
    events = [json.loads(line[6:]) for line in data.splitlines() if line.startswith(b"data: {")]
    tokens = [token for event in events for choice in event["choices"] for token in choice.get("token_ids") or []]
    assert tokens, data
    return tokens, headers["x-p2pkv-why"] or ""


def conversation(name: str, question: str) -> Messages:
    """Return a chat with a long system prompt that is unique to ``name``, followed by a question."""
    return [
        {"role": "system", "content": f"{name}: " + "you know it. " * 100},
        {"role": "user", "content": question},
    ]


def success_counts(replicas: list[Replica]) -> list[float]:
    return [engine_metric(replica, "vllm:request_success_total") for replica in replicas]


def wait_indexed(pair: Pair, replica: Replica, messages: Messages) -> int:
    """Wait until all agents have indexed a chat, and return the number of its tokens in full blocks."""
    body: dict[str, Any] = {"model": "demo", "messages": messages}
    tokens = json.loads(ask(f"{replica.url}/tokenize", body)[1])["tokens"]
    whole = len(tokens) // CHUNK_TOKENS * CHUNK_TOKENS
    for agent in pair.cluster.agents:
        wait_visible(agent.http, pair.model, tokens, whole)
    return int(whole)


def test_chats_are_routed_to_cached_prefix(pair: Pair, gateway: Gateway) -> None:
    for i, replica in enumerate(gateway.replicas):
        chat(replica.url, conversation(f"Number {i}", "Who?"))
        tokens = wait_indexed(pair, replica, conversation(f"Number {i}", "Who?"))
        before = success_counts(gateway.replicas)
        _, why = chat(gateway.url, conversation(f"Number {i}", "What?"))
        say(f"Envoy, chat of replica {i}: {why}")
        assert tokens and f"local={tokens} " in why
        eventually(lambda before=before: success_counts(gateway.replicas) != before)  # type: ignore[misc]
        grown = [now - old for now, old in zip(success_counts(gateway.replicas), before, strict=True)]
        assert grown == [float(each is replica) for each in gateway.replicas]


def test_other_replica_pulls_chat_while_holder_is_busy(pair: Pair, gateway: Gateway) -> None:
    busy, messages = gateway.replicas[0], conversation("Busy", "Who?")
    expected, _ = chat(busy.url, messages)
    tokens = wait_indexed(pair, busy, messages)
    waiting = partial(total, name="p2pkv_router_waiting", endpoint=busy.url)
    pulled = [agent_metric(agent, "p2pkv_get_blocks_total", source="peer") for agent in pair.cluster.agents]
    assert ask(f"{busy.url}/pause?mode=keep", {})[0] == 200
    with ThreadPoolExecutor(1) as pool:
        try:
            first = pool.submit(chat, gateway.url, conversation("Busy", "And why? " * 100))
            eventually(lambda: waiting(scrape(gateway.router)) == 1, 30.0)
            found, why = chat(gateway.url, messages)
        finally:
            assert ask(f"{busy.url}/resume", {})[0] == 200
        say(f"Envoy, while that replica is busy: {why}")
        assert f"local=0 pulled={tokens} " in why
        grown = [agent_metric(agent, "p2pkv_get_blocks_total", source="peer") for agent in pair.cluster.agents]
        assert sum(grown) - sum(pulled) == tokens // CHUNK_TOKENS
        assert found == expected, "the output must not depend on the replica"
        assert first.result()
