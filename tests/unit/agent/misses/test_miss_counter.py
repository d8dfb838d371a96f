"""Explains missing blocks with the real index, under virtual time."""

from __future__ import annotations

import pytest

from p2pkv.errors import InvalidArgument
from p2pkv.index._core import split_sample
from p2pkv.types import Tier
from tests.unit.agent.misses.counted_cell import Cell


def test_age_counts_from_the_eviction_of_the_last_copy():
    cell = Cell()
    keys = cell.stored(100, 0, 1)
    cell.index.apply(0, keys, Tier.GONE)
    cell.wait(1_000)
    cell.index.apply(1, keys, Tier.GONE)
    cell.wait(45)
    cell.counter.add_missing(keys + cell.keys(7), 16)
    totals = cell.counter.totals()
    assert cell.computed() == {"evicted": 1_600, "new": 112}
    assert totals.evicted_by_age == [0, 0, 0, 1_600, 0, 0, 0, 0, 0]
    assert (totals.evicted_token_seconds, totals.history_s, totals.stride) == (1_600 * 45, 1_045, 1)


def test_blocks_of_hidden_and_removed_nodes_are_lost():
    cell = Cell()
    keys = cell.stored(10, 1) + cell.stored(20, 2)
    cell.index.remove_node(1)
    cell.index.hide(2, True)
    cell.counter.add_missing(keys + cell.evicted(5), 1)  # by the next node in slot 1
    assert cell.computed() == {"node_lost": 30, "evicted": 5}


def test_eviction_after_a_warm_restart_is_no_loss():
    cell = Cell()
    keys = cell.stored(10, 1)
    cell.index.remove_node(1)
    cell.index.replace(2, [(Tier.DRAM, keys)])
    cell.index.replace(2, [])
    cell.counter.add_missing(keys, 1)
    assert cell.computed() == {"evicted": 10}


def test_blocks_that_were_computed_before_are_not_new():
    cell = Cell()
    cell.counter.add_missing(keys := cell.keys(10), 1)
    cell.counter.add_missing(keys + cell.stored(3, 1), 1)
    assert cell.computed() == {"new": 10, "not_stored": 13}


def test_full_history_forgets_the_oldest_blocks_and_reports_its_reach():
    cell, batches = Cell(records=4_000), []
    for _ in range(200):
        batches.append(cell.evicted(100))
        cell.wait(1)
    assert cell.counter.totals().history_s == pytest.approx(40, rel=0.25)
    cell.counter.add_missing(batches[-1] + batches[0], 1)
    assert cell.computed() == pytest.approx({"evicted": 100, "new": 100}, abs=5)


def test_full_history_keeps_the_last_blocks_of_a_burst():
    cell = Cell(records=4_000)
    cell.counter.add_missing(cell.evicted(20_000)[-8 * 500 :], 1)
    assert cell.computed()["evicted"] > 490


def test_sampling_keeps_the_sum_and_the_share_of_short_misses():
    cell = Cell(records=1 << 13)
    cell.stored(1 << 15, 2)
    cell.wait(1)
    assert cell.counter.totals().stride == 32
    short = [cell.evicted(8) for _ in range(1_000)]
    mixed = [cell.evicted(50) + cell.keys(150) for _ in range(1_000)]
    for keys in short:
        cell.counter.add_missing(keys, 1)
        cell.counter.add_missing(cell.keys(40), 1)
    assert cell.computed() == pytest.approx({"evicted": 8_000, "new": 40_000}, rel=0.1)
    for keys in mixed[:300]:
        cell.counter.add_missing(keys, 1)
    assert cell.computed() == pytest.approx({"evicted": 23_000, "new": 85_000}, rel=0.1)
    assert sum(cell.computed().values()) == 108_000


def test_evictions_of_a_node_that_announces_a_sample_are_recognized():
    cell = Cell()
    cell.index.set_sampling(1, 10, Tier.HBM)
    cell.wait(1)
    announced, _ = split_sample(keys := cell.keys(500), 10)
    cell.index.apply(1, announced, Tier.DRAM)
    cell.index.apply(1, announced, Tier.GONE)
    cell.counter.add_missing(keys, 1)
    assert cell.computed() == {"evicted": 500}


def test_sample_becomes_finer_only_hours_after_the_cell_shrinks():
    cell = Cell(records=1 << 12)
    keys = cell.stored(1 << 12, 1)
    cell.wait(1)
    cell.index.remove_node(1)
    cell.wait(6 * 3_600)
    cell.counter.add_missing(keys, 1)
    assert cell.computed()["node_lost"] > 0.95 * (1 << 12)
    cell.wait(6 * 3_600)
    assert (cell.counter.totals().stride, cell.counter.totals().history_s) == (1, 6 * 3_600)


def test_report_adds_no_causes_and_cannot_overflow_the_totals():
    cell = Cell()
    cell.counter.add_reported(10, {"gap": 1, "from a later version": 2, "evicted": 4})
    with pytest.raises(InvalidArgument, match="too many tokens"):
        cell.counter.add_reported(0, {"gap": 1 << 63})
    assert (cell.computed(), cell.counter.totals().prompt_tokens) == ({"gap": 1, "uncacheable": 6}, 17)
