"""Tests of the search for the longest loadable prefix, compared with brute force."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence

import pytest

from p2pkv.connectors.vllm.paged import search as module
from p2pkv.connectors.vllm.paged.search import GroupBlocks, PrefixSearch
from p2pkv.wire.limits import KEYS_MAX

DEEPSEEK_V4 = [(256, 0), (64, 128), (8, 128), (4, 8)]
"""Each group's block size and window, in tokens. A negative window means chunked local attention."""


def groups_of(sizes: Sequence[tuple[int, int]], tokens: int) -> list[GroupBlocks]:
    def skipped(window: int) -> Callable[[int], int]:
        return lambda end: 0 if not window else end - end % -window if window < 0 else max(0, end - window + 1)

    return [GroupBlocks(tokens // size, size, bool(window), skipped(window)) for size, window in sizes]


def run(search: PrefixSearch, have: int, holds: Callable[[int, int], bool]) -> list[int]:
    """Answer every query of a search, and return the number of keys in each round."""
    rounds = []
    while questions := search.advance(have):
        rounds.append(0)
        for group, runs in questions.items():
            answer = bytes(holds(group, block) for each in runs for block in each)
            assert 0 < len(answer) <= module.KEYS_MAX
            search.record(group, runs, answer)
            rounds[-1] += len(answer)
    return rounds


@pytest.mark.parametrize("seed", range(4))
def test_search_matches_brute_force(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "KEYS_MAX", 9)
    monkeypatch.setattr(module, "WINDOW_KEYS_FIRST", 2)
    rng = random.Random(seed)
    for _ in range(300):
        sizes = [(rng.choice([2, 4, 6, 16]), rng.choice([0, 0, 1, 5, 16, 50, -48])) for _ in range(rng.randint(1, 4))]
        tokens, step = rng.randrange(400), math.lcm(*(size for size, _ in sizes))
        groups = groups_of(sizes, tokens)
        held = [[rng.random() < (0.8 if group.windowed else 0.99) for _ in range(group.blocks)] for group in groups]
        search = PrefixSearch(groups)
        for have in (rng.randrange(0, tokens + 1, step) for _ in range(3)):  # the engine's own hit changes
            run(search, have, lambda group, block, held=held: held[group][block])
            loadable = [
                end
                for end in range(have, tokens + 1, step)
                if all(
                    all(own[max(have, group.skipped(end)) // group.block_tokens : end // group.block_tokens])
                    for group, own in zip(groups, held, strict=True)
                )
            ]
            assert search.end == loadable[-1]


def test_no_window_is_looked_up_further_back_than_the_group_with_the_most_blocks() -> None:
    queries = PrefixSearch(groups_of(DEEPSEEK_V4, 200_192)).advance(0)
    assert {group: sum(map(len, runs)) for group, runs in queries.items()} == {0: 782, 1: 128, 2: 1_024, 3: 128}


@pytest.mark.parametrize(
    ("full_tokens", "window_end", "rounds_max"),
    [(0, 0, 1), (1 << 20, 1 << 20, 1), (700_160, 700_160, 2), (1 << 20, 256, 7)],
)
def test_a_million_tokens_take_few_rounds_of_bounded_size(full_tokens: int, window_end: int, rounds_max: int) -> None:
    def holds(group: int, block: int) -> bool:
        size, window = DEEPSEEK_V4[group]
        return window_end - window <= block * size < window_end if window else block * size < full_tokens

    search = PrefixSearch(groups_of(DEEPSEEK_V4, 1 << 20))
    rounds = run(search, 0, holds)
    assert search.end == window_end
    assert len(rounds) <= rounds_max
    assert rounds[0] < KEYS_MAX
