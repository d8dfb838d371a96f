"""Slot sizes, extent packing and lease limits."""

import itertools

import pytest

from p2pkv.errors import InvalidArgument
from p2pkv.store.base import EXTENT_BYTES_MAX, LeaseLimits, extent_bytes_for, slot_bytes_for
from p2pkv.types import Status
from tests.unit.store.single_blocks import SingleBlockStore

PAGE = 4096


def fill(store, namespace, key):
    """Reserve slots until there is no space, and return them."""
    results = (store.reserve(namespace, key(number), 0.0) for number in itertools.count())
    return list(itertools.takewhile(lambda result: not isinstance(result, Status), results))


@pytest.fixture
def pinner(layout, key):
    """``pinner(**limits)`` makes a store with one block, and returns the store and a function that pins the block."""

    def make(**limits):
        store = SingleBlockStore(16 * PAGE, leases=LeaseLimits(**limits))
        namespace = store.register(layout(PAGE))
        store.commit(store.reserve(namespace, key(1), 0.0), bytes(16), 0.0)
        return store, lambda holder, ttl_s=5.0: store.pin(namespace, [key(1)], ttl_s, 0.0, holder)

    return make


def test_a_slot_is_a_block_rounded_up_to_pages() -> None:
    assert [slot_bytes_for(n) for n in (1, 4096, 4097, 1 << 20)] == [4096, 4096, 8192, 1 << 20]


@pytest.mark.parametrize("capacity", [4096, 5000, 1 << 20, 3 << 20, 1 << 30, 1 << 40])
def test_the_unit_fits_the_arena_and_is_whole_huge_pages_when_it_can_be(capacity: int) -> None:
    unit = extent_bytes_for(capacity)
    assert 0 < unit <= min(capacity, EXTENT_BYTES_MAX)
    assert unit % PAGE == 0
    assert capacity < 2 << 20 or unit % (2 << 20) == 0


def test_a_size_that_packs_badly_into_one_unit_gets_longer_extents(layout, key):
    """80 MiB into 64 MiB units: 6 slots in 8 units, where extents of 2 units would give 4."""
    store = SingleBlockStore(8 * 16 * PAGE, extent_bytes=16 * PAGE)
    assert len(fill(store, store.register(layout(20 * PAGE)), key)) == 6


def test_fragmented_pool_yields_shorter_extents(layout, key):
    store = SingleBlockStore(5 * 16 * PAGE, extent_bytes=16 * PAGE)
    small = fill(store, store.register(layout(16 * PAGE, model="small")), key)
    for reservation in small[:2]:
        store.abort(reservation)
    large = fill(store, store.register(layout(20 * PAGE, model="large")), key)
    assert [reservation.offset for reservation in large] == [0]


def test_ttl_is_clamped_to_the_limits(pinner):
    _, pin = pinner(ttl_min_s=0.5, ttl_max_s=30.0)
    for asked, granted in [(-1.0, 0.5), (0.0, 0.5), (3.0, 3.0), (1e9, 30.0), (float("nan"), 30.0)]:
        assert pin(1, asked).expires_at == granted


def test_a_holders_lease_count_is_bounded_and_recovers(pinner):
    store, pin = pinner(leases_per_holder_max=2)
    first = pin(1).lease_id
    assert pin(1).lease_id and not pin(1).lease_id
    assert pin(2).lease_id
    assert store.release(first, 0.0)
    assert pin(1).lease_id


def test_all_holders_together_are_bounded(pinner):
    _, pin = pinner(leases_max=3)
    assert [bool(pin(holder).lease_id) for holder in range(1, 5)] == [True, True, True, False]


@pytest.mark.parametrize(
    "limits", [{"ttl_min_s": 0.0}, {"ttl_min_s": 2.0, "ttl_max_s": 1.0}, {"leases_max": 0}, {"bytes_per_holder_max": 0}]
)
def test_inconsistent_limits_are_rejected(pinner, limits):
    with pytest.raises(InvalidArgument):
        pinner(**limits)
