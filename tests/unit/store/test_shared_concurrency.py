"""The windows of shared storage, on simulated stores in virtual time."""

from __future__ import annotations

import heapq
import math
import random

import pytest

from p2pkv.store.shared.concurrency import HOLD_S, READS, WRITES, Concurrency, limits_for

MIB = 1 << 20


def transfer(window: Concurrency, size: int, *, link: float = math.inf, now: float = 0.0) -> tuple[float, int, float]:
    """Move 12 GB with a median latency of 30 ms, and 90 MB/s per connection.

    Return the bytes per second, the most bytes in flight, and the longest duration.
    """
    rng = random.Random(0)
    left = int(12e9 / size)
    running: list[tuple[float, float]] = []
    started_at = link_free_at = now
    most = 0
    longest_s = 0.0
    while left or running:
        while left and len(running) < window.limit(size):
            left -= 1
            window.begin()
            link_free_at = max(link_free_at, now) + size / link
            alone_s = 0.03 * rng.lognormvariate(0, 0.6) + size / 90e6
            heapq.heappush(running, (max(now + alone_s, link_free_at), now))
        most = max(most, len(running) * size)
        now, began_at = heapq.heappop(running)
        longest_s = max(longest_s, now - began_at)
        window.on_transferred(size, now - began_at, now)
        window.end()
    return 12e9 / (now - started_at), most, longest_s


@pytest.mark.parametrize("size", [MIB, 4 * MIB, 16 * MIB])
@pytest.mark.parametrize(("limits", "target"), [(READS, 3e9), (WRITES, 1e9)])
def test_window_hides_the_latency_of_an_object_store(limits, target: float, size: int) -> None:
    rate, most_bytes, _ = transfer(Concurrency(limits), size)
    assert rate > target and most_bytes <= limits.bytes_max


@pytest.mark.parametrize("limits", [READS, WRITES])
def test_window_fills_a_slow_link_without_a_long_queue(limits) -> None:
    window = Concurrency(limits)
    rate, _, longest_s = transfer(window, 4 * MIB, link=125e6)
    assert rate > 120e6 and longest_s < 2
    assert not window.is_congested
    window.begin()
    assert window.is_congested


@pytest.mark.parametrize(("limits", "longest_s"), [(READS, 2), (WRITES, 5)])
@pytest.mark.parametrize("size", [MIB // 4, MIB])
@pytest.mark.parametrize("link", [10e6, 30e6])
def test_first_blocks_do_not_flood_a_slow_link_that_they_share(limits, longest_s: int, size: int, link: float) -> None:
    window = Concurrency(limits)
    in_flight = 0
    for _ in range(limits.blocks_min):
        while in_flight < window.limit(size):
            window.begin()
            in_flight += 1
        window.on_transferred(size, limits.blocks_min * size / link, 0.0)
        window.end()
        in_flight -= 1
    assert window.limit(size) * size / link < longest_s


def test_window_stays_small_for_a_while_after_errors() -> None:
    window = Concurrency(READS)
    transfer(window, 16 * MIB)
    for _ in range(100):
        window.on_failed(16 * MIB, 1_000.0)
    assert transfer(window, 16 * MIB)[1] == READS.blocks_min * 16 * MIB
    assert transfer(window, 16 * MIB, now=1_000.0 + HOLD_S)[1] == READS.bytes_max


def test_storage_without_latency_gets_few_threads() -> None:
    window = Concurrency(WRITES)
    window.on_transferred(MIB, 0.0005, 0.0)
    assert window.limit(MIB) == WRITES.blocks_min


@pytest.mark.parametrize("threads", [1, 16, 256])
def test_explicit_threads_are_the_number_of_reads(threads: int) -> None:
    reads, writes = limits_for(threads, is_parallel=True)
    assert transfer(Concurrency(reads), 16 * MIB)[1] == threads * 16 * MIB
    assert writes.blocks_max == max(threads, 4)
