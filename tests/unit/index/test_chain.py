"""Tests ranges and joins of the value that carries a prompt."""

from dataclasses import astuple

from p2pkv.index.chain import Chain
from p2pkv.index.hashing import index_keys, pack_keys

HASHES = [b"block %4d" % n for n in range(10)]


def test_range_knows_its_position_and_predecessor() -> None:
    prompt = Chain.of(7, HASHES)
    part = prompt[2:9][3:][:2]
    assert astuple(part) == (7, HASHES[5:7], index_keys(7, HASHES[5:7]), 5, prompt.unpacked[4])
    assert part.end == 7 and prompt[:3].predecessor is None and not prompt[10:]


def test_joined_ranges_equal_the_whole() -> None:
    prompt = Chain.of(7, HASHES)
    assert astuple(Chain.join([prompt[1:4], prompt[4:4], prompt[4:]])) == astuple(prompt[1:])


def test_index_ignores_bytes_that_span_two_keys() -> None:
    assert Chain(7, HASHES[:3], pack_keys([1 << 56, 0, 1])).index(1) == 2
