"""Lists that give one value to each run of a prompt's blocks. This module performs no I/O.

The ranges of a list ascend from 0 without gaps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

A = TypeVar("A")
B = TypeVar("B")
T = TypeVar("T")


def merged(runs: Iterable[tuple[range, T]]) -> list[tuple[range, T]]:
    """Join neighboring runs whose values are equal."""
    result: list[tuple[range, T]] = []
    for blocks, value in runs:
        start = result.pop()[0].start if result and result[-1][1] == value else blocks.start
        result.append((range(start, blocks.stop), value))
    return result


def combined(
    left: Iterable[tuple[range, A]], right: Iterable[tuple[range, B]], combine: Callable[[A, B], T]
) -> list[tuple[range, T]]:
    """Combine the values of two lists that cover the same blocks."""

    def pieces() -> Iterator[tuple[range, T]]:
        others, other, start = iter(right), range(0), 0
        for blocks, value in left:
            while start < blocks.stop:
                if start == other.stop:
                    other, other_value = next(others)
                stop = min(blocks.stop, other.stop)
                yield range(start, stop), combine(value, other_value)
                start = stop

    return merged(pieces())


def flags_of(runs: Iterable[tuple[range, T]], test: Callable[[T], object] = bool) -> bytes:
    """Return a byte per block: 1 if the value of its run passes the test."""
    return b"".join([(b"\1" if test(value) else b"\0") * len(blocks) for blocks, value in runs])
