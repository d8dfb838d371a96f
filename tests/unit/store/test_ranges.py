"""Tests the store's range calls and shared leases."""

from __future__ import annotations

import random
from array import array

import pytest

from p2pkv._native import TrackedBlocks
from p2pkv.errors import InvalidArgument, LocalProtocolError
from p2pkv.index.hashing import index_keys
from p2pkv.store.base import NO_OFFSET, BlockRange, BlockState, LeaseLimits
from p2pkv.store.dram import DramStore
from p2pkv.types import Layout, Status
from tests.unit.store.single_blocks import SingleBlockStore, put_unwritten

PAGE = 4096
LAYOUT = Layout(model="m", revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=PAGE)
SPACE = LAYOUT.namespace
KEYS = [number.to_bytes(16, "little") for number in range(20_000)]


def store_of(blocks, kind=DramStore, **options):
    store = kind(blocks * PAGE, extent_bytes=blocks * PAGE, **options)
    store.register(LAYOUT)
    return store


def test_ranges_act_like_single_blocks():
    store, single, rng = store_of(400), store_of(400, SingleBlockStore), random.Random(1)
    for now in range(60):
        keys = rng.choices(KEYS[:900], k=rng.randrange(700))  # with duplicates, and sometimes more than fit
        slots, statuses = store.reserve_range(SPACE, keys, now)
        expected = [single.reserve(SPACE, key, now) for key in keys]
        assert list(statuses) == [each if isinstance(each, Status) else Status.OK for each in expected]
        assert list(array("Q", slots.offsets())) == [getattr(each, "offset", NO_OFFSET) for each in expected]
        written = rng.randint(len(keys) // 2, len(keys))
        assert store.commit_range(slots[:written], b"".join(keys[:written]), now) == slots.found[:written]
        assert store.abort_range(slots) == slots[written:].count
        for at, slot in enumerate(expected):
            if not isinstance(slot, Status):
                single.commit(slot, keys[at], now) if at < written else single.abort(slot)
        keys = rng.choices(KEYS[:900], k=100)
        found = store.lookup_range(SPACE, keys).compact()
        assert found.hashes() == [key for key in keys if single.lookup(SPACE, key)]
        assert (found.checksums(), found.index_keys()) == (b"".join(found.hashes()), index_keys(SPACE, found.hashes()))
        assert list(store.delete_range(SPACE, keys)) == [single.delete(SPACE, key) for key in keys]
        assert (store.core.take_events(), store.stats()) == (single.core.take_events(), single.stats())
        store.check_integrity()


def test_ended_reservations_are_not_ended_again():
    store = store_of(4)
    slots, _ = store.reserve_range(SPACE, KEYS[:3], 0)
    with pytest.raises(InvalidArgument):
        store.commit_range(slots, bytes(32), 0)
    store.commit_range(slots.select(b"\0\1\0"), bytes(16), 0)
    assert store.quarantine_range(slots, "transfer") == 2 and store.abort_range(slots) == 0
    with pytest.raises(LocalProtocolError):
        store.commit_range(slots, bytes(48), 0)
    assert slots.in_state(BlockState.PARKED) == b"\1\0\1" and store.clear_quarantine("transfer") == 2


def test_range_rejects_mixed_namespaces_and_wrong_selections():
    store = store_of(4)
    ranges = [store.reserve_range(each, KEYS[:1], 0)[0] for each in (SPACE, store.register(LAYOUT.replace(model="n")))]
    with pytest.raises(ValueError, match="one namespace"):
        BlockRange.join(ranges)
    with pytest.raises(ValueError, match="one flag per entry"):
        ranges[0].select(b"\1\1")


def test_shared_pins_last_until_the_last_lease_ends():
    store = store_of(2, leases=LeaseLimits(bytes_per_holder_max=2 * PAGE), pinned_bytes_max=2 * PAGE)
    put_unwritten(store, SPACE, KEYS[:2])
    first = store.pin_range(SPACE, KEYS[:2], 1, 0, 1).lease_id
    assert not store.share(first, 1, 0, 1), "the holder is at its limit"
    second, third = store.share(first, 10, 0, 2), store.share(first, 10, 0, 3)
    assert not store.share(first, 1, 1, 4), "the lease has expired"
    assert store.expire(1) == 1 and not store.release(second, 1, 3) and store.release(second, 1, 2)
    store.delete_range(SPACE, KEYS[:1])
    assert store.reserve_range(SPACE, KEYS[2:3], 1)[1] == bytes([Status.NO_SPACE])
    store.check_integrity()
    assert store.release(third, 1, 3) and not store.share(third, 1, 1, 4)
    put_unwritten(store, SPACE, KEYS[2:4])


def test_evictable_blocks_are_found_behind_another_namespace():
    store = store_of(len(KEYS) + 10)
    put_unwritten(store, SPACE, KEYS[:3])
    put_unwritten(store, store.register(LAYOUT.replace(model="n")), KEYS)
    put_unwritten(store, SPACE, KEYS[3:8])
    store.pin_range(SPACE, KEYS[1:2], 1, 0, 1)
    store.core.retain(SPACE, KEYS[3:4], True)
    assert store.evictable(SPACE, 4) == [KEYS[at] for at in (0, 2, 4, 5)]


def test_advisor_stops_waiting_for_blocks_that_never_arrive():
    tracked, keys = TrackedBlocks(store_of(4).core), index_keys(SPACE, KEYS[:6])
    assert tracked.track(SPACE, KEYS[:6], keys, 10) == 6 and tracked.queue_victims(keys[-16:] * 2, 0) == 2
    tracked.track(SPACE, KEYS[:1], keys[:8], 20)
    for now, counts in (5, (4, 2, 1)), (15, (1, 0, 1)), (25, (0, 0, 0)):
        tracked.expire(now)
        assert (tracked.expected, tracked.rejected, tracked.latest_awaited) == counts
    assert tracked.keeps(keys) == b"\1\1\1\1\0\0"
