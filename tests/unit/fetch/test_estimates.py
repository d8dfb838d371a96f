"""Latency, throughput and failure rate estimates from measured transfers."""

from __future__ import annotations

import math
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pkv.fetch import estimates as module
from p2pkv.fetch.estimates import DEFAULT_SPREAD, STALE_S, Estimates, RateSample, SavedEstimate
from p2pkv.fetch.plan import Estimate, Source
from p2pkv.types import Tier

MIB = 1 << 20
STRANGER = Estimate(0.001, 1e9, spread=DEFAULT_SPREAD)
A = Source(1, Tier.DRAM)


def stranger(source: Source) -> Estimate:
    return STRANGER


def pull(
    known: Estimates, source: Source, size: int, bytes_per_s: float, now: float, first_byte_s: float = 0.002
) -> None:
    known.begin(source, size, now)
    known.end(source, size, RateSample(first_byte_s, first_byte_s + size / bytes_per_s, size), now)


def test_unmeasured_source_gets_the_default_estimate() -> None:
    assert Estimates(stranger).of(A, 0.0) == STRANGER


def test_transfers_update_throughput_and_latency() -> None:
    known = Estimates(stranger)
    for _ in range(50):
        pull(known, A, 4 * MIB, 2e8, 1.0)
    found = known.of(A, 1.0)
    assert found.bytes_per_s == pytest.approx(2e8, rel=0.01)
    assert found.first_byte_s == pytest.approx(0.002, rel=0.01)
    assert found.spread < 0.05 and found.busy_s == 0.0


@pytest.mark.parametrize("stall", [RateSample(0.0, 3.0, 1 << 16), RateSample(3.0, 3.001, MIB)])
@pytest.mark.parametrize(("probed_bytes_per_s", "recovered"), [(1e9, True), (1e6, False)])
@pytest.mark.parametrize("forgotten", [False, True])
def test_one_normal_probe_ends_the_effect_of_a_stall(stall, probed_bytes_per_s, recovered, forgotten) -> None:
    known = Estimates(stranger)
    pull(known, A, 16 * MIB, 1e9, 0.0)
    if forgotten:  # gossip has marked the peer as unreachable
        known.forget(A.node)
    for _ in range(2):
        known.begin(A, MIB, 1.0)
        known.end(A, MIB, stall, 4.0)
    pull(known, A, MIB // 4, probed_bytes_per_s, 19.0)
    found = known.of(A, 19.0)
    assert (found.first_byte_s + MIB / found.bytes_per_s < 0.015) == recovered


@pytest.mark.parametrize("apart_s", [0.0, 0.001, 0.1])
def test_concurrent_transfers_measure_total_throughput(apart_s: float) -> None:
    """Two 100 MB transfers over a 1 GB/s link take 0.2 s in total, whether or not they end together."""
    known = Estimates(stranger)
    size, batch, now = 100_000_000, 1_000_000, 0.0
    for _ in range(10):
        known.begin(A, size, now)
        known.begin(A, size, now + apart_s)
        first, second, began, at = size, size, now, now
        while first or second:  # interleaved blocks at 1 GB/s
            at += batch / 1e9
            if first and (first >= second or not second):
                first -= batch
                known.on_bytes_received(A, batch)
                if first == 0:
                    known.end(A, 0, RateSample(0.0, at - began, size, size), at)
            else:
                second -= batch
                known.on_bytes_received(A, batch)
                if second == 0:
                    known.end(A, 0, RateSample(0.0, at - began - apart_s, size, size), at)
        now = at + 1.0
    found = known.of(A, now)
    assert found.bytes_per_s == pytest.approx(1e9, rel=0.1)
    assert found.busy_s == 0.0


def test_small_concurrent_pull_does_not_inflate_the_estimate() -> None:
    """The small pulls are reported only when they end, without earlier progress reports."""
    known = Estimates(stranger)
    pull(known, A, 100_000_000, 1e9, 0.0)
    known.begin(A, 100_000_000, 1.0)
    known.on_bytes_received(A, 98_000_000)
    known.begin(A, 0, 1.098)
    known.end(A, 0, RateSample(0.0005, 0.001, 65_536), 1.098)
    known.on_bytes_received(A, 2_000_000)
    known.end(A, 0, RateSample(0.0, 0.1, 100_000_000, 100_000_000), 1.1)
    assert known.of(A, 1.1).bytes_per_s == pytest.approx(1e9, rel=0.1)


def test_source_with_only_failures_is_not_saved() -> None:
    known = Estimates(stranger)
    known.begin(A, MIB, 0.0)
    known.end(A, MIB, None, 1.0)
    assert known.snapshot(1.0) == []


def test_one_small_transfer_changes_little() -> None:
    known = Estimates(stranger)
    pull(known, A, 64 * MIB, 1e9, 0.0)
    pull(known, A, 64 << 10, 1e8, 0.0)
    assert known.of(A, 0.0).bytes_per_s > 8e8
    pull(known, A, 64 * MIB, 1e8, 0.0)
    assert known.of(A, 0.0).bytes_per_s == pytest.approx(1e8, rel=0.2)


@pytest.mark.parametrize("earlier_pulls", [0, 3])
def test_a_brief_delay_of_one_block_does_not_make_a_source_slow(earlier_pulls: int) -> None:
    known, pages = Estimates(stranger), Source(1, Tier.HBM)
    for _ in range(earlier_pulls):
        pull(known, pages, 64 * MIB, 1e9, 0.0)
    pull(known, pages, 256 << 10, 1e9, 0.0, first_byte_s=0.025)
    found = known.of(pages, 0.0)
    assert found.bytes_per_s / found.safety_factor > 2.5e8


def test_first_transfer_outweighs_the_default() -> None:
    known = Estimates(stranger)
    pull(known, A, 256 << 10, 1e6, 0.0)
    assert known.of(A, 0.0).bytes_per_s < 2e6


def test_small_but_slow_transfer_has_weight() -> None:
    known = Estimates(stranger)
    pull(known, A, 64 * MIB, 1e9, 0.0)
    for _ in range(3):
        pull(known, A, 256 << 10, 1e6, 0.0)
    assert known.of(A, 0.0).bytes_per_s < 2e6


def test_hundredfold_slowdown_is_detected_in_two_transfers() -> None:
    known = Estimates(stranger)
    for _ in range(3):
        pull(known, A, 16 * MIB, 1e9, 0.0)
    pull(known, A, 16 * MIB, 1e7, 0.0)
    pull(known, A, 16 * MIB, 1e7, 0.0)
    assert known.of(A, 0.0).bytes_per_s < 3e7


def test_varying_throughput_increases_the_spread() -> None:
    rng = random.Random(2)
    steady, unsteady = Estimates(stranger), Estimates(stranger)
    for _ in range(100):
        pull(steady, A, MIB, 5e8, 0.0)
        pull(unsteady, A, MIB, 5e8 * 10 ** rng.uniform(-0.7, 0.7), 0.0)
    assert steady.of(A, 0.0).spread < 0.01 < 0.3 < unsteady.of(A, 0.0).spread


def test_bytes_in_flight_count_as_queueing_delay() -> None:
    known = Estimates(stranger)
    known.begin(A, 100 * MIB, 0.0)
    known.begin(A, 100 * MIB, 0.0)
    assert known.of(A, 0.0).busy_s == pytest.approx(200 * MIB / 1e9)
    known.end(A, 100 * MIB, None, 0.0)
    known.end(A, 100 * MIB, None, 0.0)
    found = known.of(A, 0.0)
    assert (found.busy_s, found.bytes_per_s) == (0.0, pytest.approx(1e9)), "a failure says nothing about the pace"


def test_old_estimate_becomes_uncertain() -> None:
    known = Estimates(stranger)
    for _ in range(50):
        pull(known, A, 4 * MIB, 2e8, 0.0)
    spreads = [known.of(A, age).spread for age in (0.0, STALE_S / 2, STALE_S, 10 * STALE_S)]
    assert spreads == sorted(spreads) and spreads[-1] == pytest.approx(DEFAULT_SPREAD)
    assert known.of(A, STALE_S).bytes_per_s == pytest.approx(2e8, rel=0.01)


def test_estimates_survive_a_restart() -> None:
    known = Estimates(stranger)
    for node in range(1, 20):
        pull(known, Source(node, Tier.DRAM), 16 * MIB, 1e7 * node, 100.0)
    again = Estimates(stranger)
    assert again.restore(known.snapshot(130.0), 5.0) == 19
    for node in range(1, 20):
        source = Source(node, Tier.DRAM)
        assert again.of(source, 5.0) == pytest.approx(known.of(source, 130.0))


@given(st.lists(st.tuples(st.integers(1, 9), st.integers(-1, 9), *[st.floats()] * 4), max_size=20))
def test_invalid_saved_estimates_are_skipped(
    rows: list[tuple[int, int, float, float, float, float]],
) -> None:
    known = Estimates(stranger)
    known.restore([SavedEstimate(*row) for row in rows], 0.0)
    for node in range(1, 10):
        for tier in Tier:
            found = known.of(Source(node, tier), 0.0)
            assert found.bytes_per_s > 0 and found.first_byte_s >= 0 and found.spread >= 0
            assert not any(math.isnan(number) for number in found)


@given(st.lists(st.tuples(st.integers(0, 1 << 27), st.floats(0, 100), st.floats(0, 100)), max_size=30))
def test_estimate_stays_valid_for_any_transfers(shown: list[tuple[int, float, float]]) -> None:
    known = Estimates(stranger)
    for size, first_byte_s, seconds in shown:
        known.begin(A, size, 0.0)
        known.end(A, size, RateSample(first_byte_s, seconds, size), 0.0)
    found = known.of(A, 0.0)
    assert found.bytes_per_s > 0 and found.busy_s == 0.0 and math.isfinite(found.spread) and found.spread >= 0


def test_sources_are_bounded_and_those_in_use_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "SOURCES_MAX", 4)
    known = Estimates(stranger)
    known.begin(A, MIB, 0.0)
    for node in range(2, 20):
        pull(known, Source(node, Tier.DRAM), MIB, 1e8, float(node))
    assert len(known._known) == 4 and known.of(A, 20.0).busy_s > 0
    known.forget(19)
    assert known.of(Source(19, Tier.DRAM), 20.0) == STRANGER


def test_failure_rate_is_per_block_and_decays() -> None:
    known = Estimates(stranger)
    for _ in range(20):
        known.record_block_results(A, 8, 2, 0.0)
    assert known.of(A, 0.0).failing == pytest.approx(0.25, rel=0.01)
    assert known.of(A, STALE_S / 2).failing == pytest.approx(0.125, rel=0.01)
    assert known.of(A, STALE_S).failing == 0.0
    known.record_block_results(A, 64, 0, 0.0)
    assert known.of(A, 0.0).failing < 0.001


def test_failure_rate_is_proportional_and_capped() -> None:
    known = Estimates(stranger)
    known.record_block_results(A, 1, 1, 0.0)
    assert 0.0 < known.of(A, 0.0).failing < 0.2
    for _ in range(100):
        known.record_block_results(A, 1_000, 1_000, 0.0)
    assert known.of(A, 0.0).failing == module.FAILING_MAX
    assert math.isfinite(known.of(A, 0.0).safety_factor)


def test_failure_rate_is_saved_and_validated() -> None:
    known = Estimates(stranger)
    pull(known, A, 4 * MIB, 2e8, 0.0)
    known.record_block_results(A, 8, 8, 0.0)
    [kept] = known.snapshot(STALE_S / 4)
    again = Estimates(stranger)
    assert again.restore([kept], 1e6) == 1
    assert again.of(A, 1e6).failing == pytest.approx(0.75 * known.of(A, 0.0).failing)
    for wrong in (-0.1, 1.1, math.nan, math.inf):
        assert Estimates(stranger).restore([kept._replace(failing=wrong)], 0.0) == 0


def test_overlapping_transfers_that_report_late_give_their_total_rate() -> None:
    estimates, source, size = Estimates(lambda source: Estimate(0.0, 2e9)), Source(9, Tier.DRAM), 10_000_000
    for _ in range(4):
        estimates.begin(source, size, 0.0)
    for now in (0.0197, 0.0198, 0.0199, 0.02):
        estimates.on_bytes_received(source, size)
        estimates.end(source, 0, RateSample(0.0, now, size, size), now)
        assert estimates.of(source, now).bytes_per_s == pytest.approx(2e9)


DISKS = [Source(0, Tier.SSD), Source(7, Tier.SSD)]


def read(known, source, size, *, began_at, waited_s, bytes_per_s):
    seconds = waited_s + size / bytes_per_s
    first_byte_s = seconds if source.is_peer else waited_s  # a peer stages all blocks before it sends any
    known.begin(source, size, began_at)
    known.end(source, size, RateSample(first_byte_s, seconds, size), began_at + seconds)


def planned_s(estimate, size):
    return estimate.safety_factor * (estimate.start_s + size / estimate.bytes_per_s)


@pytest.mark.parametrize("disk", DISKS)
@pytest.mark.parametrize("block_bytes", [16 << 10, 16 * MIB])
def test_short_reads_that_wait_in_a_disks_queue_do_not_make_long_hits_seem_slow(disk, block_bytes):
    known = Estimates(stranger)
    for second in range(20):
        read(known, disk, block_bytes, began_at=second, waited_s=0.2, bytes_per_s=1e9)
    actual_s = 0.2 + 200 * block_bytes / 1e9
    assert actual_s < planned_s(known.of(disk, 20.0), 200 * block_bytes) < 2 * actual_s


@pytest.mark.parametrize("disk", DISKS)
def test_disk_estimate_follows_a_slowdown_and_recovers_with_one_read(disk):
    known = Estimates(stranger)
    for second in range(5):
        read(known, disk, 64 * MIB, began_at=second, waited_s=0.001, bytes_per_s=1e8)
    assert known.of(disk, 5.0).bytes_per_s == pytest.approx(1e8, rel=0.05)
    read(known, disk, 64 * MIB, began_at=5.0, waited_s=0.001, bytes_per_s=2e9)
    assert known.of(disk, 6.0).bytes_per_s == pytest.approx(2e9, rel=0.05)


@pytest.mark.parametrize("disk", DISKS)
def test_long_read_in_short_batches_measures_a_slow_disk(disk):
    known = Estimates(stranger)
    known.begin(disk, MIB, 0.0)
    for batch in range(1, 301):
        known.begin(disk, MIB, batch / 100)
        known.end(disk, MIB, RateSample(0.01, 0.02, MIB, was_queued=True), batch / 100)
    assert known.of(disk, 3.0).bytes_per_s == pytest.approx(100 * MIB, rel=0.05)
