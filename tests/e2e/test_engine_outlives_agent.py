"""An engine keeps answering correctly when its agent dies or hangs, and resumes sharing when the agent returns."""

from __future__ import annotations

import signal
import time

import pytest

from p2pkv_benchmarks.replicas.completions import complete
from tests.e2e.pair import Pair, say
from tests.e2e.reconnection import engine_is_back, wait

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

HUNG_S = 20.0
"""Request time limit with a hung agent: a 1 s lookup deadline plus a short prefill on a contended core."""


def pulls_again(pair: Pair, prompt: list[int], tokens: list[int]) -> None:
    """Assert that B fetches the whole prefix from A's agent and produces the expected tokens."""
    pair.wait_visible_on_b(prompt)
    answer, pulled = pair.pull_on_b(prompt)
    assert (answer.tokens, pulled) == (tokens, len(prompt) // 256 * 256)


def test_engine_recomputes_until_killed_agent_restarts(pair: Pair) -> None:
    lost, later = pair.prompt(), pair.prompt()
    lost_tokens, later_tokens = pair.compute_on_a(lost), pair.compute_on_a(later)
    pair.agent_b.child.kill()
    recomputed = complete(pair.b.url, lost)
    assert (recomputed.tokens, recomputed.cached_tokens) == (lost_tokens, 0)
    again = complete(pair.b.url, lost)  # the engine still serves from its own cache
    assert again.tokens == lost_tokens
    pair.cluster.restart_agent(pair.agent_b)
    started = time.monotonic()
    wait(lambda: engine_is_back(pair, pair.b, pair.agent_b), "the engine did not reconnect to the restarted agent")
    say(f"agent killed: recomputed in {recomputed.ttft_s:.2f} s; engine back after {time.monotonic() - started:.2f} s")
    pulls_again(pair, later, later_tokens)


@pytest.mark.long
def test_hung_agent_costs_at_most_the_lookup_deadline(pair: Pair) -> None:
    prompts = [pair.prompt() for _ in range(3)]
    tokens = [pair.compute_on_a(prompt) for prompt in prompts]
    pair.agent_b.child.signal(signal.SIGSTOP)
    try:
        hung = [complete(pair.b.url, prompt) for prompt in prompts[:2]]
    finally:
        pair.agent_b.child.signal(signal.SIGCONT)
    say(f"agent stopped: TTFT {', '.join(f'{answer.ttft_s:.2f} s' for answer in hung)}")
    assert [answer.tokens for answer in hung] == tokens[:2]
    assert [answer.cached_tokens for answer in hung] == [0, 0]
    assert max(answer.total_s for answer in hung) < HUNG_S
    wait(lambda: engine_is_back(pair, pair.b, pair.agent_b), "the engine did not reconnect to the resumed agent")
    pulls_again(pair, prompts[2], tokens[2])
