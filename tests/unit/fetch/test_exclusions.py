"""Temporary exclusion of a node as the source of a block that failed its checksum."""

from __future__ import annotations

from p2pkv.fetch import exclusions as module
from p2pkv.fetch.exclusions import TTL_S, Exclusions

KEY, OTHER = b"k" * 16, b"o" * 16


def test_exclusion_applies_to_one_block() -> None:
    exclusions = Exclusions()
    exclusions.add(1, 7, KEY, 0.0)
    assert exclusions.among(1, 7, [KEY])
    assert (
        not exclusions.among(2, 7, [KEY]) and not exclusions.among(1, 8, [KEY]) and not exclusions.among(1, 7, [OTHER])
    )


def test_exclusion_ends_when_lifted_or_expired() -> None:
    exclusions = Exclusions()
    exclusions.add(1, 7, KEY, 0.0)
    exclusions.add(2, 7, KEY, 1.0)
    exclusions.lift(1, 7, KEY)
    exclusions.lift(1, 7, KEY)
    exclusions.expire(TTL_S)
    assert not exclusions.among(1, 7, [KEY]) and exclusions.among(2, 7, [KEY])
    exclusions.expire(TTL_S + 1)
    assert not exclusions.among(2, 7, [KEY]) and len(exclusions) == 0


def test_second_failure_restarts_the_ttl() -> None:
    exclusions = Exclusions()
    exclusions.add(1, 7, KEY, 0.0)
    exclusions.add(1, 7, KEY, 30.0)
    exclusions.expire(TTL_S + 1)
    assert exclusions.among(1, 7, [KEY]) and len(exclusions) == 1
    exclusions.lift(1, 7, KEY)
    assert not exclusions.among(1, 7, [KEY])


def test_oldest_exclusion_is_dropped_when_full() -> None:
    exclusions = Exclusions()
    for i in range(module.BLOCKS_MAX + 10):
        exclusions.add(i, 7, KEY, float(i))
    exclusions.add(module.BLOCKS_MAX, 7, KEY, 1e6)  # an existing entry needs no free space
    assert len(exclusions) == module.BLOCKS_MAX
    assert not exclusions.among(9, 7, [KEY]) and exclusions.among(10, 7, [KEY])
