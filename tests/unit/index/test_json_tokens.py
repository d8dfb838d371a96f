"""Tests that the native token reader returns the same numbers as a JSON parser, or nothing."""

from __future__ import annotations

import json
from array import array

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pkv.index._core import token_field

U32 = st.one_of(st.integers(0, (1 << 32) - 1), st.integers(0, 9), st.integers(9_999_990, 10_000_010))


@given(st.lists(U32), st.sampled_from([(",", ":"), (", ", ": "), (" ,\n", ":\t")]), st.booleans())
def test_tokens_match_a_json_parser(tokens: list[int], separators: tuple[str, str], last: bool) -> None:
    fields = {"count": 7, "tokens": tokens} | ({} if last else {"more": "x" * 20})
    text = json.dumps(fields, separators=separators).encode()
    found = token_field(text, b"tokens")
    assert found is not None and found[0] == array("I", tokens).tobytes()
    assert json.loads(text[found[1] : found[2]]) == tokens


@pytest.mark.parametrize(
    "number", ["01", "0012345", "-1", "1e3", "1.5", "4294967296", "99999999999", "", "x", "1 2", "\xb1"]
)
@pytest.mark.parametrize("suffix", ["]}", ', 1, 2, 3, 4], "more": "xxxxxxxxxx"}'])
def test_invalid_tokens_are_left_to_the_full_parser(number: str, suffix: str) -> None:
    assert token_field(f'{{"tokens": [5, {number}{suffix}'.encode("latin-1"), b"tokens") is None
