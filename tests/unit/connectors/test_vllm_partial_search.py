"""Tests of the search for a prefix that ends inside a block, compared with brute force."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence

import pytest

from p2pkv.connectors.vllm.paged.partial_search import ENDS_MAX, PartialSearch
from p2pkv.connectors.vllm.paged.search import GroupBlocks
from p2pkv.wire.engine_types import BlockOrigin

UNIT = 4
FULL, STATE = 0, 1
Origins = Callable[[int, int], int]


def group_of(block_tokens: int, window: int) -> GroupBlocks:
    def skipped(end: int) -> int:
        return 0 if window == FULL else end - 1 if window == STATE else max(0, end - window + 1)

    return GroupBlocks(0, block_tokens, window != FULL, skipped)


def search_of(groups: Sequence[GroupBlocks], tokens: int, *, cached_end: int = 0, floor: int = 0) -> PartialSearch:
    step = math.lcm(*(group.block_tokens for group in groups))
    return PartialSearch(
        groups,
        UNIT,
        hashed_tokens=tokens // UNIT * UNIT,
        cached_end=cached_end,
        step_tokens=step,
        floor=floor,
        limit=tokens - 1,
        weighs_cost=True,
    )


def run(search: PartialSearch, origin: Origins, *, is_slow: bool = False) -> list[int]:
    """Answer every query, given the origin of the page that ends at a position. Return the keys of each round."""
    rounds = []
    while queries := search.advance():
        rounds.append(sum(len(units) for [units] in queries.values()))
        for group, [units] in queries.items():
            origins = bytes(origin(group, (unit + 1) * UNIT) for unit in units)
            search.record(group, bytes(len(units)) if is_slow and search.is_weighing else origins, b"")
    return rounds


def can_resume(group: GroupBlocks, pages: set[int], end: int) -> bool:
    if group.windowed:
        return pages.issuperset(range(group.skipped(end) // UNIT * UNIT + UNIT, end + 1, UNIT))
    size = group.block_tokens
    block_end = -(-end // size) * size
    return pages.issuperset(range(size, block_end, size)) and not pages.isdisjoint(range(end, block_end + 1))


@pytest.mark.parametrize("seed", range(4))
def test_search_matches_brute_force_and_names_pages_that_cover_its_prefix(seed: int) -> None:
    rng, found = random.Random(seed), 0
    for _ in range(500):
        shapes = rng.sample([(32, FULL), (16, FULL), (16, STATE), (UNIT, 9)], rng.randint(0, 3))
        groups = [group_of(*shape) for shape in [*shapes, (16, STATE)]]
        tokens, step = rng.randint(1, 200), math.lcm(*(group.block_tokens for group in groups))
        cached_end = rng.randrange(0, tokens, step)
        floor = rng.randrange(0, tokens, UNIT)
        pages = []
        for group in groups:
            share = 0.9 if group.block_tokens == UNIT else 0.4
            whole = () if group.windowed else range(group.block_tokens, cached_end + 1, group.block_tokens)
            pages.append({*whole, *(end for end in range(UNIT, tokens + 1, UNIT) if rng.random() < share)})
        search = search_of(groups, tokens, cached_end=cached_end, floor=floor)
        run(search, lambda group, end, pages=pages: (end in pages[group]) * (1 + end // UNIT % 2))
        ends = range(floor + UNIT, min(tokens, cached_end + step), UNIT)
        loadable = [end for end in ends if all(map(can_resume, groups, pages, [end] * len(groups)))]
        assert search.end == max(loadable, default=0)
        for number, group in enumerate(groups if search.end else ()):
            found += 1
            page_end = (search.last_unit(number) + 1) * UNIT
            assert page_end in pages[number]
            block_end = -(-search.end // group.block_tokens) * group.block_tokens
            assert search.end <= page_end <= (search.end if group.windowed else block_end)
    assert found > 100


HYBRID = [group_of(32, FULL), group_of(32, STATE)]


def test_page_in_the_arena_is_preferred_and_otherwise_the_last_one_because_others_may_be_inferred() -> None:
    for origin_at_12, page_end in (BlockOrigin.LOCAL, 12), (BlockOrigin.PEER, 20):
        pages = [{8: BlockOrigin.PEER, 12: origin_at_12, 20: BlockOrigin.PEER}, {8: BlockOrigin.PEER}]
        run(search := search_of(HYBRID, 30), lambda group, end, pages=pages: pages[group].get(end, 0))
        assert (search.end, (search.last_unit(0) + 1) * UNIT) == (8, page_end)


@pytest.mark.parametrize(("origin", "rounds", "end"), [(BlockOrigin.LOCAL, 1, 28), (BlockOrigin.PEER, 2, 0)])
def test_only_a_peers_page_can_be_too_slow(origin: int, rounds: int, end: int) -> None:
    search = search_of(HYBRID, 30)
    assert len(run(search, lambda group, end: origin, is_slow=True)) == rounds
    assert search.end == end


def test_nothing_is_asked_if_the_engine_has_all_it_can_use() -> None:
    assert run(search_of(HYBRID, 30, floor=28), lambda group, end: BlockOrigin.LOCAL) == []


def test_queries_of_a_long_prompt_are_bounded() -> None:
    assert run(search_of(HYBRID, 10**7, cached_end=32 * 10**5), lambda group, end: 0) == [ENDS_MAX + 32 // UNIT]
