"""Replica B pulls from A's agent, so it does not matter whether A's engine is busy, stopped or dead.

These tests run last because they kill A's engine. ``p2pkv bench busy`` measures the exact slowdown. On a shared machine
a test can only distinguish 1x from the 20x to 40x of a tier served by the source's scheduler.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median

import pytest

from p2pkv.bench.busy import BusySource, pinning
from tests.e2e.pair import Pair, say

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(600)]

PULLS = 3
PROMPT_TOKENS = 2048
RATIO_MAX = 3.0


@pytest.fixture(scope="module")
def source(_pair: Pair) -> Iterator[BusySource]:
    """Return the shared pair with enough prompts computed on A for all pulls in this module."""
    if not pinning().source:
        pytest.skip("ONE CORE ONLY: cannot distinguish a busy source from a busy CPU")
    made = BusySource(
        _pair.a, _pair.b, _pair.agent_b,
        model=_pair.model, prompt_tokens=PROMPT_TOKENS, seed=20_000, progress=say,
    )  # fmt: skip
    made.fill(2 * PULLS + 2)
    yield made


def test_a_pull_does_not_wait_for_a_busy_source(source: BusySource, pair: Pair) -> None:
    idle = [source.pull() for _ in range(PULLS)]
    with source.busy():
        busy = [source.pull() for _ in range(PULLS)]
    ratio = median(pull.ttft_s for pull in busy) / median(pull.ttft_s for pull in idle)
    shown = {"idle": [round(pull.ttft_s, 3) for pull in idle], "busy": [round(pull.ttft_s, 3) for pull in busy]}
    say(f"busy source over {pair.transport}: TTFT in seconds {shown}, busy / idle = {ratio:.2f}")
    assert all(pull.tokens_match and pull.from_peer_tokens == PROMPT_TOKENS for pull in idle + busy), idle + busy
    assert ratio <= RATIO_MAX


def test_pull_succeeds_when_source_engine_is_stopped_or_dead(source: BusySource, pair: Pair) -> None:
    source.stop()
    stopped = source.pull()
    source.kill()
    dead = source.pull()
    say(f"A's engine stopped: TTFT {stopped.ttft_s:.3f} s; killed: {dead.ttft_s:.3f} s")
    for pull in (stopped, dead):
        assert pull.tokens_match and pull.from_peer_tokens == PROMPT_TOKENS, pull
