"""Compare the agent's estimate of saved prefill time with the engine's measured prefill time."""

from __future__ import annotations

import statistics

import pytest

from p2pkv.launch.metrics import scrape, total
from p2pkv_benchmarks.replicas.completions import complete
from tests.e2e.pair import SHORT_TOKENS, Pair, say

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(600)]

FACTOR = 5.0
"""Allowed ratio between estimated and measured prefill time. Prefill speed varies on a shared machine."""


def test_saved_prefill_metrics_match_measurement(pair: Pair) -> None:
    def saved() -> tuple[float, float]:
        metrics = scrape(pair.agent_b.http)
        names = ("p2pkv_saved_prompt_tokens_total", "p2pkv_saved_prompt_seconds_total")
        return total(metrics, names[0]), total(metrics, names[1])

    computed_s = statistics.median(complete(pair.b.url, pair.prompt()).ttft_s for _ in range(4))
    prompt = pair.prompt()
    pair.compute_on_a(prompt)
    before = saved()
    _, pulled = pair.pull_on_b(prompt)
    tokens, seconds = (now - then for now, then in zip(saved(), before, strict=True))
    say(f"saved {tokens:.0f} tokens, {seconds:.2f} s; measured prefill takes {computed_s:.2f} s")
    assert tokens == pulled == SHORT_TOKENS
    assert computed_s / FACTOR < seconds < computed_s * FACTOR
