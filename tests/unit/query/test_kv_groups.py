"""Tests of the usable prefix of several KV cache groups, checked against a brute-force search."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from p2pkv.query.kv_groups import leading, needed, usable_tokens
from p2pkv.types import Layout


def group(number: int, block_tokens: int, window_tokens: int = 0) -> Layout:
    return Layout(
        model="m", revision="r", kv_dtype="f", block_tokens=block_tokens, block_bytes=1, group=number,
        window_tokens=window_tokens,
    )  # fmt: skip


def has_all(layout: Layout, held: int, tokens: int) -> bool:
    """Check, block by block, whether a group holds every block that it needs for a prefix."""
    if layout.window_tokens == 1 and tokens % layout.block_tokens:
        return False
    first = max(0, tokens - layout.window_tokens) if layout.window_tokens else 0
    return all(held >> (token // layout.block_tokens) & 1 for token in range(first, tokens))


GROUPS = st.lists(
    st.tuples(st.sampled_from([4, 8, 16]), st.sampled_from([0, 0, 1, 5, 16, 30]), st.integers(0, (1 << 16) - 1)),
    min_size=1,
    max_size=3,
)


@given(GROUPS)
def test_usable_prefix_matches_brute_force(drawn: list[tuple[int, int, int]]) -> None:
    groups = [group(i, block, window) for i, (block, window, _) in enumerate(drawn)]
    held = [blocks | 3 for _, _, blocks in drawn]
    possible = [n for n in range(65) if all(map(has_all, groups, held, [n] * len(groups)))]
    assert usable_tokens(groups, held, 64) == max(possible)


def test_a_window_needs_only_its_last_blocks() -> None:
    window = group(0, 16, 32)
    assert needed(window, 160) == 0b11 << 8
    assert usable_tokens([window], [0b11 << 8], 160) == 160
    assert usable_tokens([window, group(1, 16)], [0b11 << 8, (1 << 9) - 1], 160) == 0
    assert usable_tokens([window, group(1, 16)], [(1 << 10) - 1, (1 << 9) - 1], 160) == 144


def test_leading_group_is_the_one_with_full_attention() -> None:
    assert leading([group(0, 16, 128), group(1, 64)]) == 1
    assert leading([group(0, 16, 128)]) == 0
