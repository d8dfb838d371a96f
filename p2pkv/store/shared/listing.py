"""Sort and filter lists of millions of shared-storage objects without stalling the agent.

A builtin such as ``sorted`` holds the GIL until it returns. If that makes the agent unresponsive for seconds, its
gossip peers suspect that it has failed. This module therefore works in batches and pauses after each batch.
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

BATCH_OBJECTS: Final = 10_000
"""The number of listed objects processed between pauses. A batch takes a few milliseconds."""
PAUSE_S: Final = 0.0005


def time_reaching(times: array[float], sizes: Sequence[int], wanted: int) -> float:
    """Return the earliest cutoff time such that the objects last used at or before the cutoff have a total size of at
    least ``wanted``.

    ``wanted`` must be positive. Return infinity if the total size of all objects is less than ``wanted``.
    """
    runs = []  # per batch: its sorted times, and the prefix sums of its sizes
    for batch in _batches(len(times)):
        order = sorted(range(len(times))[batch], key=times.__getitem__)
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
    """Return the index keys of the most recently used blocks, limited to ``most`` keys."""
    if len(keys) <= most:
        return keys
    cut = time_reaching(times, b"\1" * len(keys), len(keys) - most)
    newer = _select(keys, lambda batch: map(cut.__lt__, times[batch]))
    return newer + _select(keys, lambda batch: map(cut.__eq__, times[batch]))[: most - len(newer)]


def index_of(keys: array[int]) -> PrefixIndex:
    """Build a set of index keys that can be filled and queried without the GIL."""
    index = PrefixIndex(max_nodes=1)
    if keys:
        index.apply(0, keys, Tier.SHARED)
    return index


def without(keys: array[int], others: PrefixIndex) -> array[int]:
    """Return the index keys that are not in ``others``."""
    return _select(keys, lambda batch: map(not_, others.contains_any(keys[batch])))


def _select(keys: array[int], mask_of: Callable[[slice], Iterable[object]]) -> array[int]:
    selected = array("Q")
    for batch in _batches(len(keys)):
        selected.extend(compress(keys[batch], mask_of(batch)))
    return selected


def _batches(count: int) -> Iterator[slice]:
    for first in range(0, count, BATCH_OBJECTS):
        yield slice(first, first + BATCH_OBJECTS)
        time.sleep(PAUSE_S)
