"""Sets of positions, compared with Python's sets and lists."""

from __future__ import annotations

from array import array
from itertools import groupby, pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pkv.ranges import Ranges, equal_runs

LENGTH = 80
POSITION = st.integers(0, LENGTH - 1)
POSITIONS = st.sets(POSITION) | st.builds(range, POSITION, POSITION)
VALUES = st.lists(st.sampled_from(b"\0\1\n.\\\xff"), max_size=LENGTH).map(bytes)


@given(POSITIONS, POSITIONS, st.integers(-LENGTH, LENGTH))
def test_set_operations_match_sets(one, other, by: int) -> None:
    a, b, one, other = Ranges.of(one), Ranges.of(other), set(one), set(other)
    shifted = {n + by for n in one if n + by >= 0}
    for found, wanted in ((a | b, one | other), (a & b, one & other), (a - b, one - other), (a.shift(by), shifted)):
        assert list(found) == sorted(wanted) and found == Ranges.of(wanted)
        assert (len(found), bool(found), by in found) == (len(wanted), bool(wanted), by in wanted)
        assert (found.start, found.stop) == (min(wanted, default=0), max(wanted, default=-1) + 1)
        assert all(left.stop < right.start for left, right in pairwise(found.runs))


@given(POSITIONS, POSITION, POSITION)
def test_indexing_and_picking_match_lists(positions, start: int, stop: int) -> None:
    ranges, ordered, words = Ranges.of(positions), sorted(positions), array("Q", range(LENGTH))
    assert list(ranges[start:stop]) == ordered[start:stop]
    assert [ranges[i] for i in range(-len(ranges), len(ranges))] == ordered * 2
    assert ranges.pick(list(words)) == list(ranges.pick_words(words)) == ordered
    assert Ranges.where(ranges.flags(LENGTH)) == ranges
    ranges.scatter(target := bytearray(8 * LENGTH), ranges.pick_bytes(words.tobytes(), 8), 8)
    assert list(array("Q", target)) == [n if n in positions else 0 for n in words]
    with pytest.raises(IndexError):
        ranges.at(Ranges.of([len(ranges)]))


@given(POSITIONS, VALUES)
def test_results_are_grouped_by_value(positions, values: bytes) -> None:
    assert [(len(run), value) for run, value in equal_runs(values)] == [(len([*g]), v) for v, g in groupby(values)]
    pairs = list(zip(sorted(positions), values, strict=False))
    groups = Ranges.of(positions)[: len(pairs)].split(values[: len(pairs)])
    assert sorted((position, value) for group, value in groups for position in group) == pairs
