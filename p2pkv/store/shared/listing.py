"""Choosing among the millions of objects of a listing, in a thread of the agent.

A builtin such as ``sorted`` holds the GIL until it returns, and peers suspect a node that is silent for seconds. So
all work here is done in pieces, with a pause after each.
"""

from __future__ import annotations

import time
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, compress
from operator import not_
from typing import Final

from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier

PIECE: Final = 10_000
"""Objects worked on at once: a few milliseconds."""
PAUSE_S: Final = 0.0005


def time_reaching(times: array[float], sizes: Sequence[int], wanted: int) -> float:
    """The earliest time up to which the objects' sizes add up to ``wanted`` (above 0); infinity: they never do."""
    runs = []  # of each piece: its times in order, and the sum of the sizes before each
    for piece in _pieces(len(times)):
        order = sorted(range(len(times))[piece], key=times.__getitem__)
        sums = accumulate(map(sizes.__getitem__, order), initial=0)
        runs.append((array("d", map(times.__getitem__, order)), array("Q", sums)))
    if sum(sums[-1] for _, sums in runs) < wanted:
        return float("inf")
    early, late = min(run[0] for run, _ in runs) - 1, max(run[-1] for run, _ in runs)
    while early < (middle := (early + late) / 2) < late:
        if sum(sums[bisect_right(run, middle)] for run, sums in runs) >= wanted:
            late = middle
        else:
            early = middle
        time.sleep(PAUSE_S)
    return late


def newest(keys: array[int], times: array[float], most: int) -> array[int]:
    """Of index keys, those that were used last."""
    if len(keys) <= most:
        return keys
    cut = time_reaching(times, b"\1" * len(keys), len(keys) - most)
    newer = _those(keys, lambda piece: map(cut.__lt__, times[piece]))
    return newer + _those(keys, lambda piece: map(cut.__eq__, times[piece]))[: most - len(newer)]


def index_of(keys: array[int]) -> PrefixIndex:
    """A set of index keys that is built and asked without the GIL."""
    index = PrefixIndex(max_nodes=1)
    if keys:
        index.apply(0, keys, Tier.SHARED)
    return index


def without(keys: array[int], others: PrefixIndex) -> array[int]:
    """Those of the index keys that are not among the others."""
    return _those(keys, lambda piece: map(not_, others.contains_any(keys[piece])))


def _those(keys: array[int], chosen: Callable[[slice], Iterable[object]]) -> array[int]:
    those = array("Q")
    for piece in _pieces(len(keys)):
        those.extend(compress(keys[piece], chosen(piece)))
    return those


def _pieces(count: int) -> Iterator[slice]:
    for first in range(0, count, PIECE):
        yield slice(first, first + PIECE)
        time.sleep(PAUSE_S)
