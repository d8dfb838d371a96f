"""On real vLLM, routing by earlier turns keeps the hit rate of a router that tokenizes every prompt."""

from __future__ import annotations

import contextlib
import json
import uuid
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.queries import query_agent
from p2pkv_benchmarks.replicas.engine import CHUNK_TOKENS
from tests.cluster.agents import eventually
from tests.e2e.pair import Pair, say
from tests.router.process import RouterProcess, ask

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

TURNS = 12
MESSAGE = "{{ m['role'] }}: {% if loop.index0 > last.user %}{{ m['reasoning'] }}{% endif %} {{ m['content'] }}\n"
APPENDS = "{% set last = namespace(user=0) %}{% for m in messages %}" + MESSAGE + "{% endfor %}assistant:"
REWRITES = APPENDS.replace(
    "{% for",
    "{% for m in messages %}{% if m['role'] == 'user' %}{% set last.user = loop.index0 %}{% endif %}{% endfor %}{% for",
)
"""Drops the reasoning before the user's last message, as the templates of Qwen3 and gpt-oss do."""


class Played(NamedTuple):
    hit_rate: float
    moves: int
    rewrites: int
    recognized: float


@pytest.fixture(scope="module")
def routers(_pair: Pair) -> Iterator[list[str]]:
    engines, seed = [_pair.a.url, _pair.b.url], f"peer.seeds=127.0.0.1:{_pair.agent_a.peer_port}"
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(RouterProcess(engines, seed)).url for _ in range(4)]


def recognized(routers: list[str]) -> float:
    return sum(total(scrape(each), "p2pkv_router_recognized_prompts_total") for each in routers)


def wait_until_indexed(pair: Pair, tokens: list[int], salt: str) -> None:
    def matched(url: str) -> int:
        found = query_agent(url, "/query", {"model": pair.model, "token_ids": tokens, "cache_salt": salt})
        return max((each["longest_matched"] for nodes in found.values() for each in nodes.values()), default=0)

    eventually(lambda: all(matched(each.http) >= len(tokens) - CHUNK_TOKENS for each in pair.cluster.agents), 60.0)


def play(pair: Pair, routers: list[str], template: str, *, recognizable: bool = True) -> Played:
    """Play a coding agent's conversation through the routers in turn, with a cold cache."""
    messages = [{"role": "user", "content": "Why is the sky blue? " * 70}]
    body: dict[str, Any] = {"model": "demo", "messages": messages, "max_tokens": 1, "temperature": 0}
    body |= {"chat_template": template, "cache_salt": uuid.uuid4().hex, "return_token_ids": True}
    cached = sent = moves = rewrites = 0
    engine, previous, before = "", [], recognized(routers)
    for turn in range(TURNS):
        body["unknown_field"] = 0 if recognizable else turn
        status, data, headers = ask(f"{routers[turn % len(routers)]}/v1/chat/completions", body)
        assert status == 200, data
        answer = json.loads(data)
        tokens = answer["prompt_token_ids"]
        cached += (answer["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0)
        sent += len(tokens)
        moves += engine not in ("", headers["x-p2pkv-endpoint"])
        rewrites += tokens[: len(previous)][:-8] != previous[:-8]
        engine, previous = headers["x-p2pkv-endpoint"], tokens
        wait_until_indexed(pair, tokens, body["cache_salt"])
        reply = {"role": "tool", "tool_call_id": "1"} if turn % 5 < 4 else {"role": "user"}
        messages += [
            {"role": "assistant", "reasoning": "Let me think. " * 6, "content": f"Step {turn}."},
            reply | {"content": "Go on."},
        ]
    return Played(cached / sent, moves, rewrites, recognized(routers) - before)


@pytest.mark.parametrize("template", [APPENDS, REWRITES], ids=["appends", "rewrites"])
def test_hit_rate_does_not_fall_with_one_router_or_four(pair: Pair, routers: list[str], template: str) -> None:
    exact = play(pair, routers[:1], template, recognizable=False)
    assert not exact.recognized and exact.hit_rate > 0.5 and bool(exact.rewrites) == (template == REWRITES)
    for count in 1, 4:
        played = play(pair, routers[:count], template)
        say(f"{count} routers: {played}; with every turn tokenized: {exact}")
        assert played.recognized >= (TURNS - count) / 2
        assert played.hit_rate >= exact.hit_rate - 0.02
        assert played.moves <= 2, "a replica can pull the prefix, so the hit rate alone would hide random routing"


@pytest.mark.parametrize("path", ["/v1/completions", "/v1/messages", "/v1/responses"])
def test_other_apis_are_recognized(routers: list[str], path: str) -> None:
    texts, engines, before = [f"{uuid.uuid4()} " + "What is a cache? " * 70], set(), recognized(routers)
    for turn in range(4):
        messages = [{"role": ("user", "assistant")[at % 2], "content": text} for at, text in enumerate(texts)]
        blocks = [each | {"content": [{"type": "text", "text": each["content"]}]} for each in messages]
        blocks[-1]["content"][0]["cache_control"] = {"type": "ephemeral"}
        body = {
            "/v1/completions": {"prompt": "\n".join(texts), "max_tokens": 1},
            "/v1/messages": {"messages": blocks, "max_tokens": 1},
            "/v1/responses": {"input": messages, "max_output_tokens": 1},
        }[path]
        status, data, headers = ask(routers[0] + path, {"model": "demo", "temperature": 0} | body)
        assert status == 200 and headers["x-p2pkv-why"].startswith("local=0 ") == (not turn), data
        engines.add(headers["x-p2pkv-endpoint"])
        texts += "A store.", "And then?"
    assert len(engines) == 1 and recognized(routers) - before == 3
