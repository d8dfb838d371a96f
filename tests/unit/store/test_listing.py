"""Tests that batched selection from a listing matches a single sort, and lets other threads run."""

from __future__ import annotations

import random
import threading
import time
from array import array
from itertools import accumulate, pairwise
from types import SimpleNamespace
from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from p2pkv.store.shared import listing

TIMES = st.sampled_from([0.0, 1.0, 1.7e9, 1.7e9 + 1e-6]) | st.floats(1.0, 2e9)


@given(st.lists(st.tuples(TIMES, st.integers(0, 9)), max_size=12), st.integers(1, 40), st.integers(1, 12))
def test_batches_match_a_single_sort(objects: list[tuple[float, int]], wanted: int, most: int) -> None:
    times, sizes = array("d", [each for each, _ in objects]), array("Q", [each for _, each in objects])
    with (
        patch.object(listing, "BATCH_OBJECTS", 5),
        patch.object(listing, "time", SimpleNamespace(sleep=lambda s: None)),
    ):
        cut = listing.time_reaching(times, sizes, wanted)
        named = listing.newest(array("Q", range(len(times))), times, most)
    sums = accumulate(size for _, size in sorted(objects))
    assert cut == next((at for at, total in zip(sorted(times), sums, strict=True) if total >= wanted), float("inf"))
    assert len(set(named)) == len(named) and sorted(times[i] for i in named) == sorted(times)[-most:]


def test_other_threads_run_while_many_objects_are_sorted() -> None:
    """Measured in the sorting thread's CPU time, which machine load does not inflate."""
    times = array("d", (random.random() for _ in range(400_000)))
    keys, done, measured = array("Q", range(len(times))), threading.Event(), threading.Event()
    thread = threading.Thread(target=lambda: (listing.newest(keys, times, 1_000), done.set(), measured.wait()))
    thread.start()
    assert thread.ident is not None
    clock, seen = time.pthread_getcpuclockid(thread.ident), [0.0]
    while not done.wait(0.001):
        seen.append(time.clock_gettime(clock))
    seen.append(time.clock_gettime(clock))
    measured.set()
    assert max(after - before for before, after in pairwise(seen)) < seen[-1] / 2
