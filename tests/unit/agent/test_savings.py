"""Saved prefill: tokens once for all parts of a model's cache, seconds only at a pace that is known."""

from __future__ import annotations

from p2pkv.agent.savings import Savings
from p2pkv.transport.plan import Prefill
from p2pkv.types import Layout

FULL = Layout(model="m", revision="r", kv_dtype="f16", block_tokens=16, block_bytes=4096, group=1)
WINDOW = FULL.replace(group=0, window_tokens=128)


def test_of_several_groups_only_the_one_with_full_attention_counts() -> None:
    savings = Savings(lambda: [WINDOW, FULL], {})
    savings.given(WINDOW.namespace, [0, 1])
    savings.given(FULL.namespace, [0, 1])
    assert savings.tokens == 32


def test_each_rank_counts_its_share_of_the_tokens_and_all_of_its_own_time() -> None:
    ranks = [FULL.replace(rank=rank, world=2) for rank in range(2)]
    savings = Savings(lambda: ranks, {rank.namespace: Prefill(1.0) for rank in ranks})
    for rank in ranks:
        savings.given(rank.namespace, [0])
    assert (savings.tokens, savings.seconds) == (16, 2.0)


def test_without_a_pace_there_are_no_seconds() -> None:
    savings = Savings(lambda: [FULL], {})
    savings.given(FULL.namespace, [0, 1])
    assert savings.seconds is None
    savings.given(FULL.namespace, [2], Prefill(1.0, more_s=0.5))
    assert savings.seconds == 2.0


def test_what_engines_read_by_themselves_counts_once() -> None:
    savings = Savings(lambda: [FULL], {})
    savings.direct_reads(3)
    savings.direct_reads(3)
    assert savings.tokens == 48
