"""Cache hits under router-like traffic: bursts of prompts, and a chat that switches replica on every turn."""

from __future__ import annotations

import os
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.launch.queries import wait_visible
from p2pkv_benchmarks.replicas.cluster import Replica
from p2pkv_benchmarks.replicas.completions import Completion, complete, prompt_of
from p2pkv_benchmarks.replicas.engine import CHUNK_TOKENS
from tests.e2e.pair import SHORT_TOKENS, Pair, engine_metric, say, tier_counters

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

BURSTS = int(os.environ.get("E2E_BURSTS", "1"))
BURST_SIZE = 12
PREFIX_TOKENS = 2 * CHUNK_TOKENS
TURNS = 5
USER_TURN_TOKENS = 160
ANSWER_TOKENS = 128


def complete_concurrently(replica: Replica, prompts: list[list[int]]) -> list[Completion]:
    """Send all prompts concurrently and return their completions."""
    with ThreadPoolExecutor(len(prompts)) as pool:
        return list(pool.map(lambda prompt: complete(replica.url, prompt, max_tokens=4), prompts))


@pytest.mark.long
def test_concurrent_prompts_all_hit_peer_cache(pair: Pair) -> None:
    """No prompt is recomputed because it was queued."""
    loaded = engine_metric(pair.b, "vllm:p2pkv_load_blocks_total", source="peer")
    for burst in range(BURSTS):
        prompts = [pair.prompt(PREFIX_TOKENS) for _ in range(BURST_SIZE)]
        computed = complete_concurrently(pair.a, prompts)
        for prompt in prompts:
            pair.wait_visible_on_b(prompt)
        began = time.monotonic()
        pulled = complete_concurrently(pair.b, prompts)
        took_s = time.monotonic() - began
        first, second = (sorted(answer.ttft_s for answer in answers) for answers in (pulled, computed))
        say(f"burst {burst}: pulled in {took_s:.2f} s; TTFT up to {first[-1]:.2f} s, computed {second[-1]:.2f} s")
        assert [answer.cached_tokens for answer in pulled] == [PREFIX_TOKENS] * BURST_SIZE
        assert [answer.tokens for answer in pulled] == [answer.tokens for answer in computed]
    loaded = engine_metric(pair.b, "vllm:p2pkv_load_blocks_total", source="peer") - loaded
    assert loaded == BURSTS * BURST_SIZE * PREFIX_TOKENS / CHUNK_TOKENS


def test_replicas_share_after_one_was_paused_and_resumed(pair: Pair) -> None:
    """Pausing clears vLLM's caches but does not change the weights."""
    for call in ("pause", "resume"):
        with urllib.request.urlopen(f"{pair.b.url}/{call}", data=b"", timeout=60) as response:
            assert response.status == 200
    there, back = pair.prompt(), pair.prompt()
    tokens = pair.compute_on_a(there)
    answer, pulled = pair.pull_on_b(there)
    assert (answer.tokens, pulled) == (tokens, SHORT_TOKENS)
    tokens = complete(pair.b.url, back).tokens
    wait_visible(pair.agent_a.http, pair.model, back, SHORT_TOKENS)
    answer = complete(pair.a.url, back)
    assert (answer.tokens, answer.cached_tokens) == (tokens, SHORT_TOKENS)


@pytest.mark.long
def test_chat_that_alternates_replicas_hits_all_but_last_blocks(pair: Pair) -> None:
    """Requires offloading of generated tokens too (vLLM's ``"offload_prompt_only": false``)."""
    history = pair.prompt(PREFIX_TOKENS)
    found = []
    for turn in range(TURNS):
        replica, agent = [(pair.a, pair.agent_b), (pair.b, pair.agent_a)][turn % 2]
        answer = complete(replica.url, history, max_tokens=ANSWER_TOKENS)
        found.append((len(history), answer.cached_tokens))
        history += answer.tokens
        # The last token's KV is never computed, so the block that it would complete is not stored.
        wait_visible(agent.http, pair.model, history, (len(history) - 1) // CHUNK_TOKENS * CHUNK_TOKENS)
        history += prompt_of(turn, USER_TURN_TOKENS)
    say(f"chat, (prompt tokens, cached tokens) per turn: {found}")
    new_tokens = USER_TURN_TOKENS + 2 * CHUNK_TOKENS  # vLLM loads nothing for less than a chunk beyond its own cache
    assert all(cached >= tokens - new_tokens for tokens, cached in found[1:]), (found, tier_counters(pair.b))
    last = complete(pair.b.url, history, max_tokens=4)
    assert last.cached_tokens >= len(history) - new_tokens
    assert last.tokens == complete(pair.b.url, history, max_tokens=4, salt="computed anew").tokens
