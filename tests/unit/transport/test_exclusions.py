"""Blocks that are not asked of a node for a while."""

from __future__ import annotations

from p2pkv.transport import exclusions as module
from p2pkv.transport.exclusions import TTL_S, Exclusions

KEY, OTHER = b"k" * 16, b"o" * 16


def test_a_node_is_distrusted_for_this_block_and_no_other() -> None:
    exclusions = Exclusions()
    exclusions.add(1, 7, KEY, 0.0)
    assert exclusions.has(1, 7, KEY)
    assert not exclusions.has(2, 7, KEY) and not exclusions.has(1, 8, KEY) and not exclusions.has(1, 7, OTHER)


def test_it_ends_when_the_owner_has_looked_or_time_is_over() -> None:
    exclusions = Exclusions()
    exclusions.add(1, 7, KEY, 0.0)
    exclusions.add(2, 7, KEY, 1.0)
    exclusions.lift(1, 7, KEY)
    exclusions.lift(1, 7, KEY)
    exclusions.expire(TTL_S)
    assert not exclusions.has(1, 7, KEY) and exclusions.has(2, 7, KEY)
    exclusions.expire(TTL_S + 1)
    assert not exclusions.has(2, 7, KEY) and len(exclusions) == 0


def test_a_second_bad_answer_begins_the_time_anew() -> None:
    exclusions = Exclusions()
    exclusions.add(1, 7, KEY, 0.0)
    exclusions.add(1, 7, KEY, 30.0)
    exclusions.expire(TTL_S + 1)
    assert exclusions.has(1, 7, KEY) and len(exclusions) == 1
    exclusions.lift(1, 7, KEY)
    assert not exclusions.has(1, 7, KEY)


def test_the_oldest_gives_way_when_there_are_too_many() -> None:
    exclusions = Exclusions()
    for i in range(module.BLOCKS_MAX + 10):
        exclusions.add(i, 7, KEY, float(i))
    exclusions.add(module.BLOCKS_MAX, 7, KEY, 1e6)  # what is there already needs no room
    assert len(exclusions) == module.BLOCKS_MAX
    assert not exclusions.has(9, 7, KEY) and exclusions.has(10, 7, KEY)
