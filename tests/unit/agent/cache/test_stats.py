"""Saved prefill work: tokens count once across groups and ranks, and seconds need a known prefill rate."""

from __future__ import annotations

import pytest

from p2pkv.agent.cache.stats import Savings
from p2pkv.errors import InvalidArgument
from p2pkv.fetch.plan import Prefill
from p2pkv.types import Layout
from p2pkv.wire.saved import SavedPrefill

FULL = Layout(model="m", revision="r", kv_dtype="f16", block_tokens=16, block_bytes=4096, group=1)
WINDOW = FULL.replace(group=0, window_tokens=128)


def test_only_the_full_attention_group_counts() -> None:
    savings = Savings(lambda: [WINDOW, FULL], {})
    savings.record_hits(WINDOW.namespace, [0, 1])
    savings.record_hits(FULL.namespace, [0, 1])
    assert savings.tokens == 32


def test_each_rank_counts_its_share_of_the_tokens_and_all_of_its_own_time() -> None:
    ranks = [FULL.replace(rank=rank, world=2) for rank in range(2)]
    savings = Savings(lambda: ranks, {rank.namespace: Prefill(1.0) for rank in ranks})
    for rank in ranks:
        savings.record_hits(rank.namespace, [0])
    assert (savings.tokens, savings.seconds) == (16, 2.0)


def test_no_seconds_without_a_prefill_rate() -> None:
    savings = Savings(lambda: [FULL], {})
    savings.record_hits(FULL.namespace, [0, 1])
    assert savings.seconds is None
    savings.record_hits(FULL.namespace, [2], Prefill(1.0, more_s=0.5))
    assert savings.seconds == 2.0


def test_direct_reads_count_once() -> None:
    savings = Savings(lambda: [FULL], {})
    savings.direct_reads(3)
    savings.direct_reads(3)
    assert savings.tokens == 48


def test_direct_reads_ignore_the_layouts_of_departed_engines() -> None:
    savings = Savings(lambda: [FULL, FULL.replace(model="departed", block_tokens=256)], {})
    savings.direct_reads(3, [FULL])
    assert savings.tokens == 48


def test_loads_are_unconfirmed_unless_their_engine_reports_savings() -> None:
    savings = Savings(lambda: [FULL], {})
    for confirms in True, False:
        savings.record_hits(FULL.namespace, [0], confirms=confirms)
        savings.record_reported(5, 0.0, confirms=confirms)
    savings.direct_reads(2)
    savings.confirm(SavedPrefill(7))
    assert savings.confirmed() == SavedPrefill(7, unconfirmed_tokens=16 + 5 + 32)


@pytest.mark.parametrize("saved", [SavedPrefill(1, 2), SavedPrefill(1, 0, 1 << 62)])
def test_impossible_savings_are_rejected(saved: SavedPrefill) -> None:
    with pytest.raises(InvalidArgument):
        Savings(list, {}).confirm(saved)
