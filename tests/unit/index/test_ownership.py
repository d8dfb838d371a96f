"""Tests of which changes an ownership log publishes, and when."""

from __future__ import annotations

import random
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pkv.errors import InvalidArgument
from p2pkv.index.hashing import pack_keys, unpack_keys
from p2pkv.index.ownership import Delta, OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier
from p2pkv_benchmarks.index.reference import entries_checksum


def entries(delta: Delta) -> list[tuple[Tier, list[int]]]:
    return [(tier, sorted(unpack_keys(k))) for tier, k in zip(Tier, delta.keys_by_tier, strict=False) if k]


def log_with(keys: Iterable[int], tier: Tier = Tier.DRAM, epoch: int = 1) -> tuple[OwnershipLog, list[Delta]]:
    log = OwnershipLog(epoch)
    log.record(keys, tier, -1.0)
    return log, log.poll(0.0)


def test_a_change_is_held_200_ms_from_the_first_change_of_its_key() -> None:
    log = OwnershipLog(1)
    log.record([7], Tier.DRAM, 10.0)
    log.record([7], Tier.SSD, 10.15)
    assert log.poll(10.19) == []
    (delta,) = log.poll(10.2)
    assert entries(delta) == [(Tier.SSD, [7])]
    assert (delta.epoch, delta.seq) == (1, 1)


def test_block_evicted_before_publication_is_never_sent() -> None:
    log = OwnershipLog(1)
    log.record([7], Tier.DRAM, 0.0)
    log.record([7], Tier.GONE, 0.1)
    assert log.poll(1.0) == [] and log.seq == 0


def test_removal_is_published_at_once_and_cancels_the_pending_change() -> None:
    log, _ = log_with([7])
    log.record([7], Tier.SSD, 1.0)
    log.record([7], Tier.GONE, 1.01)
    log.record([8], Tier.DRAM, 1.02)
    (delta,) = log.poll(1.02)
    assert entries(delta) == [(Tier.GONE, [7])]
    assert entries(log.poll(1.22)[0]) == [(Tier.DRAM, [8])]


def test_deltas_are_bounded_and_the_rest_follows() -> None:
    log = OwnershipLog(1, keys_per_delta=10)
    log.record(range(35), Tier.DRAM, -1.0)
    deltas = [delta for _ in range(4) for delta in log.poll(0.0, deltas_max=2)]
    assert [len(d.keys_by_tier[Tier.DRAM]) // 8 for d in deltas] == [10, 10, 10, 5]
    assert [d.seq for d in deltas] == [1, 2, 3, 4]


def test_backlog_is_published_completely_under_new_changes() -> None:
    """Cancelled changes leave stale keys in the queue, and due changes are taken from behind newer ones."""
    log, announced = OwnershipLog(1), []
    log.record(range(600_000), Tier.DRAM, 0.0)
    log.record(range(50_000, 550_000), Tier.GONE, 0.0)
    for step in range(40):
        log.record([600_000 + step], Tier.DRAM, 1.0)
        log.record([599_999 + step] if step % 2 else [], Tier.GONE, 1.0)
        for delta in log.poll(1.0 if step < 39 else 2.0):
            keys = memoryview(delta.keys_by_tier[Tier.DRAM]).cast("Q").tolist()
            assert keys == sorted(keys), "a prompt keeps its order"
            announced += keys
    assert sorted(announced) == [*range(50_000), *range(550_000, 600_000), *range(600_001, 600_040, 2)]


def test_newest_blocks_are_published_first() -> None:
    log = OwnershipLog(1, keys_per_delta=10)
    for key in range(30):
        log.record([key], Tier.DRAM, key / 1e3)
    (newest,) = log.poll(1.0, deltas_max=1)
    assert entries(newest) == [(Tier.DRAM, [25, 26, 27, 28, 29])]


def test_additions_and_removals_each_get_half_of_the_budget() -> None:
    log = OwnershipLog(1, keys_per_delta=10)
    log.record(range(100), Tier.DRAM, -1.0)
    log.poll(0.0)
    log.record(range(100), Tier.GONE, 1.0)
    log.record(range(100, 200), Tier.DRAM, 0.0)
    replica = entries(log.poll(1.0, deltas_max=1)[0])
    assert replica == [(Tier.GONE, [0, 1, 2, 3, 4]), (Tier.DRAM, [195, 196, 197, 198, 199])]


def test_overloaded_log_publishes_a_steady_share_of_the_store() -> None:
    """With 400 new blocks and a budget of 500 changes per step, 250 of every 400 blocks should be published."""
    log = OwnershipLog(1, hold_ms=0, keys_per_delta=100)
    shares = []
    for step in range(100):
        log.record(range(max(0, step - 10) * 400, max(0, step - 9) * 400), Tier.GONE, step)
        log.record(range(step * 400, (step + 1) * 400), Tier.DRAM, step)
        log.poll(step, deltas_max=5)
        shares.append(len(log) / 4_000)
    assert min(shares[10:]) > 0.6, "the share should stay near 62 % without oscillating"
    published_keys = {key for _, keys in log._sets.snapshot(0) for key in unpack_keys(keys)}
    assert published_keys <= set(range(90 * 400, 100 * 400)), "evicted blocks should no longer be published"


def test_checksum_covers_the_set_after_the_delta() -> None:
    log, (one,) = log_with([1, 2, 3])
    assert one.checksum == entries_checksum(pack_keys([1, 2, 3]), Tier.DRAM)
    log.record([2], Tier.GONE, 1.0)
    log.record([3], Tier.SSD, 0.0)
    (two,) = log.poll(1.0)
    assert two.checksum == entries_checksum(pack_keys([1]), Tier.DRAM) ^ entries_checksum(pack_keys([3]), Tier.SSD)
    assert len(log) == 2
    log.record([1, 3], Tier.GONE, 2.0)
    assert log.poll(2.0)[0].checksum == 0


def test_invalid_settings_are_rejected() -> None:
    for bad in ({"hold_ms": -1}, {"keys_per_delta": 0}, {"keys_per_delta": 157}):
        with pytest.raises(InvalidArgument):
            OwnershipLog(1, **bad)


def test_restart_republishes_all_entries() -> None:
    log, _ = log_with([1, 2, 3])
    log.record([4], Tier.SSD, 1.0)  # pending
    log.record([2], Tier.SSD, 1.0)  # pending, and published in another tier
    log.record([3], Tier.GONE, 1.0)  # removal not published yet
    log.restart(9)
    assert (log.epoch, log.seq, len(log), log.checksum) == (9, 0, 0, 0)
    (delta,) = log.poll(1.0)
    assert (delta.epoch, delta.seq) == (9, 1)
    assert entries(delta) == [(Tier.DRAM, [1])]
    assert entries(log.poll(1.2)[0]) == [(Tier.SSD, [2, 4])]


@given(
    st.lists(st.tuples(st.integers(0, 20), st.sampled_from(list(Tier)), st.floats(0, 0.3))),
    st.booleans(),
)
def test_deltas_add_up_to_the_latest_tier_of_every_key(changes: list[tuple[int, Tier, float]], restart: bool) -> None:
    """A peer that applies the deltas in order matches each checksum, and ends with the recorded state."""
    log, replica, last, now = OwnershipLog(1, keys_per_delta=3), PrefixIndex(max_nodes=1), {}, 0.0

    def apply_deltas(deltas: list[Delta]) -> None:
        for delta in deltas:
            for tier, keys in zip(Tier, delta.keys_by_tier, strict=False):
                replica.apply(0, keys, tier)
            assert replica.checksum(0) == delta.checksum

    for key, tier, wait in changes:
        log.record([key], tier, now)
        last[key] = tier
        now += wait
        apply_deltas(log.poll(now, deltas_max=2))
    if restart:
        log.restart(2)
        replica.remove_node(0)
    while deltas := log.poll(now + 1.0):
        apply_deltas(deltas)
    found = {key: tier for tier, keys in replica.snapshot(0) for key in unpack_keys(keys)}
    assert found == {key: tier for key, tier in last.items() if tier is not Tier.GONE}


def test_large_backlog_loses_no_change_while_it_grows_and_shrinks() -> None:
    log, keys = OwnershipLog(1), range(1, 100_000)
    log.record(keys, Tier.DRAM, 0.0)
    log.record([key for key in keys if key % 100], Tier.GONE, 0.0)
    log.record(keys[99::100], Tier.HBM, 0.0)
    changes = [(tier, key) for delta in log.poll(1e3) for tier, group in entries(delta) for key in group]
    assert sorted(changes) == [(Tier.HBM, key) for key in keys[99::100]]


@pytest.mark.parametrize("seed", range(4))
def test_overlapping_ranges_and_repeated_keys_are_published_once(seed: int) -> None:
    rng, log, replica = random.Random(seed), OwnershipLog(1), PrefixIndex(max_nodes=1)
    recorded, published = [0] * 1_000, [0] * 1_000
    for step in range(320):
        for _ in range(rng.randrange(4) if step < 300 else 0):
            first, tier = rng.randrange(700), rng.choice([Tier.GONE, *Tier])
            keys = [*range(first, first + rng.randrange(300))][:: rng.choice([1, 1, 3, -1])] * rng.choice([1, 2])
            log.record(keys, tier, step / 10)
            for key in keys:
                recorded[key] = tier
        if step % 100 == 50:
            log.restart(step)
            replica.remove_node(0)
            published = [0] * 1_000
        for delta in log.poll(step / 10, deltas_max=rng.randint(1, 4)):
            for tier, keys in entries(delta):
                replica.apply(0, pack_keys(keys), tier)
                for key in keys:
                    assert published[key] != tier == recorded[key]
                    published[key] = tier
            assert replica.checksum(0) == delta.checksum
        assert log.checksum == replica.checksum(0)
        assert len(log._pending) == sum(a != b for a, b in zip(recorded, published, strict=True))
    assert published == recorded and log._pending.queued == 0


def test_queue_stays_bounded_while_the_same_blocks_come_and_go() -> None:
    log = OwnershipLog(1)
    for _ in range(100):
        log.record(range(1_000), Tier.GONE, 0.0)
        log.record(range(1_000), Tier.DRAM, 0.0)
        assert log._pending.queued < 40_000
    for first in range(1_000, 100_000, 1_000):
        log.record(range(first, first + 1_000), Tier.DRAM, 0.0)
        log.record(range(first, first + 1_000), Tier.GONE, 0.0)
        assert log._pending.queued < 40_000
    assert [key for delta in log.poll(1.0) for key in entries(delta)[0][1]] == [*range(1_000)]
