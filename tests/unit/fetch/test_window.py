"""Full-size hits under virtual time: the window must keep each kind of source busy."""

import math
import random
from dataclasses import dataclass

import pytest

from p2pkv.agent.peers.probes import SHARED_ESTIMATE
from p2pkv.fetch.estimates import Estimates, RateSample
from p2pkv.fetch.plan import IN_SHARED, ON_DISK, Estimate, Source
from p2pkv.fetch.queues import SourceQueues
from p2pkv.fetch.schedule import Schedule
from p2pkv.fetch.window import BATCHES_MAX, SourceUse
from p2pkv.ranges import Ranges
from p2pkv.types import Tier
from tests.unit.fetch.simulation import MIB, Link, Simulation

BLOCK = 16 * MIB
BLOCKS = 1_562
PEER = Source(7, Tier.DRAM)


class Drives(Link):
    """Drives of 6.5 GB/s, over which blocks are spread at random."""

    def __init__(self, count):
        super().__init__(count * 6.5e9)
        self._drives = [Link(6.5e9) for _ in range(count)]
        self._rng = random.Random(1)

    def arrivals(self, now, blocks, block_bytes):
        return [self._rng.choice(self._drives).arrivals(now, 1, block_bytes)[0] for _ in range(blocks)]


class PeerDrives(Link):
    """A peer that sends a request's blocks once its two drives have read them all."""

    def __init__(self):
        super().__init__(11.5e9)
        self._drives = Drives(2)

    def arrivals(self, now, blocks, block_bytes):
        staged_at = max(self._drives.arrivals(now, blocks, block_bytes))
        return super().arrivals(staged_at, blocks, block_bytes)


class DistantPeer(Link):
    def arrivals(self, now, blocks, block_bytes):
        return super().arrivals(now + 0.03, blocks, block_bytes)


class ObjectStore(Link):
    """A store behind a link of 5 GB/s. An object takes about 0.2 s, but the fortieth takes ``slow_s`` longer."""

    def __init__(self, slow_s=0.0):
        super().__init__(5e9)
        self._rng = random.Random(1)
        self._delays = iter([0.0] * 39 + [slow_s])

    def arrivals(self, now, blocks, block_bytes):
        return [
            at + 0.03 * self._rng.lognormvariate(0, 0.6) + block_bytes / 90e6 + next(self._delays, 0.0)
            for at in super().arrivals(now, blocks, block_bytes)
        ]


@pytest.mark.parametrize(
    ("source", "link", "bytes_per_s"),
    [
        (PEER, DistantPeer(11.5e9), 9e9),
        (ON_DISK, Drives(8), 42e9),
        (Source(7, Tier.SSD), PeerDrives(), 9e9),
        (IN_SHARED, ObjectStore(), 4e9),
        (IN_SHARED, ObjectStore(slow_s=4.0), 4e9),
    ],
    ids=["a distant peer", "eight drives", "a peer's drives", "object store", "one slow object"],
)
def test_a_first_hit_keeps_its_source_busy_and_measures_it(source, link, bytes_per_s):
    simulation = Simulation({source: link}, [[source]] * BLOCKS, BLOCK)
    took_s = simulation.to_end()
    assert BLOCKS * BLOCK / took_s > bytes_per_s
    estimate = simulation.estimates.of(source, took_s)
    assert estimate.bytes_per_s == pytest.approx(link.bytes_per_s, rel=0.3)
    assert estimate.first_byte_s < 0.25


def schedule_for(source, bytes_per_s, use=None, **options):
    schedule = Schedule(
        lambda _: Estimate(0.001, bytes_per_s),
        block_bytes=BLOCK,
        batch_bytes_max=lambda: 1 << 40,
        use_of=lambda _: use or SourceUse(),
        **options,
    )
    schedule.offer(Ranges.span(0, 8_000), [source])
    return schedule


def fill(schedule):
    batches = []
    while batch := schedule.next(0.0):
        schedule.requested(batch)
        batches.append(batch)
    return batches


def test_a_borrowed_prompt_overlaps_batches_within_its_limit():
    batches = fill(schedule_for(PEER, 300e9, window=128))
    assert [len(batch.positions) for batch in batches] == [32] * 4


def test_fetches_share_the_queue_of_a_source():
    assert len(fill(schedule_for(IN_SHARED, 5e9))) == 10
    assert len(fill(schedule_for(IN_SHARED, 5e9, SourceUse(other_readers=4)))) == 2


def test_batches_with_a_hung_block_are_bounded():
    schedule = schedule_for(IN_SHARED, 5e9)
    while batches := fill(schedule):
        for batch in batches:
            schedule.received(batch, batch.positions[1:], 0.0)
    assert len(schedule.window(IN_SHARED).batches) == BATCHES_MAX


def test_progress_extends_the_timeouts_of_later_requests_only():
    @dataclass(eq=False)
    class Request:
        progress_at: float = 0.0

    queues = SourceQueues()
    requests = [Request() for _ in range(3)]
    assert [queues.add(PEER, request, "fetch") for request in requests] == [False, True, True]
    queues.on_progress(PEER, requests[1], 5.0)
    assert [request.progress_at for request in requests] == [0.0, 5.0, 5.0]


@pytest.mark.parametrize(
    ("reads", "bytes_per_s"),
    [([(BLOCK, 0.2)] * 50, 4e9), ([(BLOCK, 2.0)], 2e9), ([(100e6, 1.0)] * 6, 100e6)],
    ids=["short hits", "one slow object", "a slow store"],
)
def test_only_lasting_slowness_makes_shared_storage_seem_slow(reads, bytes_per_s):
    estimates = Estimates(lambda _: SHARED_ESTIMATE)
    now = 0.0
    for size, seconds in [(4e9, 1.0), *reads]:
        estimates.begin(IN_SHARED, int(size), now)
        now += seconds
        estimates.end(IN_SHARED, int(size), RateSample(0.05, seconds, int(size)), now)
    assert math.isclose(estimates.of(IN_SHARED, now).bytes_per_s, bytes_per_s)


@pytest.mark.parametrize("batches", [1, 10], ids=["a cold first read", "a stalled window"])
def test_one_delay_lowers_the_estimate_of_shared_storage_once(batches):
    estimates = Estimates(lambda _: SHARED_ESTIMATE)
    for _ in range(batches):
        estimates.begin(IN_SHARED, MIB, 0.0)
    for _ in range(batches):
        estimates.end(IN_SHARED, MIB, RateSample(0.0, 3.0, MIB), 3.0)
    estimate = estimates.of(IN_SHARED, 3.0)
    assert estimate.bytes_per_s == pytest.approx(SHARED_ESTIMATE.bytes_per_s / 2)
    assert estimate.spread == pytest.approx(SHARED_ESTIMATE.spread)


def test_a_slow_first_batch_limits_the_growth_of_an_uncertain_window():
    schedule = Schedule(lambda _: SHARED_ESTIMATE, block_bytes=MIB, batch_bytes_max=lambda: 1 << 40)
    schedule.offer(Ranges.span(0, 100), [IN_SHARED])
    [first] = fill(schedule)
    schedule.received(first, first.positions, 1.0)
    schedule.ended(first)
    assert len(schedule.next(1.0).positions) == 1.5 * len(first.positions)
