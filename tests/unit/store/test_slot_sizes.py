"""Memory moves between slot sizes at the cost of the blocks that one size would have evicted, wherever they lie."""

import random
from contextlib import closing

import pytest

from p2pkv.agent.placement.copies import Reason
from p2pkv.store.disk import DiskStore
from tests.unit.store.disk_blocks import MIB, content, get, put
from tests.unit.store.pages import PAGE, PAGES, Pages
from tests.unit.store.single_blocks import SingleBlockStore, put_unwritten

SMALL_BLOCKS = PAGES // 2


class TwoSizes(Pages):
    """A full store. Half of it has one-page blocks, and the other half newer blocks of ``pages`` pages."""

    def __init__(self, layout, key, pages=2):
        super().__init__()
        self.small = self.store.register(layout(PAGE, model="small"))
        self.large = self.store.register(layout(pages * PAGE, model="large"))
        self.small_keys = [key(i) for i in range(SMALL_BLOCKS)]
        self.large_keys = [key(1_000 + i) for i in range(SMALL_BLOCKS // pages)]
        self.now = 1e3
        assert all(self.put(self.small, each) for each in self.small_keys)
        assert all(self.put(self.large, each) for each in self.large_keys)

    def lost(self, namespace, keys):
        self.store.check_integrity()
        return [each for each in keys if not self.has(namespace, each)]


GIVE_UP = {
    "superseded": lambda store, namespace, keys: store.core.choose_ahead(namespace, keys),
    "spare": lambda store, namespace, keys: store.core.add_reasons(namespace, keys, Reason.PEER),
    "deleted": lambda store, namespace, keys: store.delete_range(namespace, keys),
}


@pytest.mark.parametrize("pages", [2, 8, 16])
@pytest.mark.parametrize("how", GIVE_UP)
def test_scattered_unneeded_blocks_go_before_the_policys_victims_of_another_size(layout, key, pages, how):
    memory = TwoSizes(layout, key, pages)
    GIVE_UP[how](memory.store, memory.small, memory.small_keys[::2])
    memory.store.core.choose(memory.large, memory.large_keys[:2])
    added = [key(2_000 + i) for i in range(48 // pages)]
    assert all(memory.put(memory.large, each) for each in added)
    assert not memory.lost(memory.large, memory.large_keys + added)
    assert not memory.lost(memory.small, memory.small_keys[1::2])


def test_size_with_superseded_blocks_takes_no_older_blocks_of_another(layout, key):
    memory = TwoSizes(layout, key)
    memory.now += 1e6
    memory.store.touch(memory.large, memory.large_keys, memory.now)
    memory.store.core.choose_ahead(memory.large, memory.large_keys[:1])
    assert memory.put(memory.large, key(2_000))
    assert not memory.lost(memory.small, memory.small_keys)


@pytest.mark.parametrize("chosen", [0, 3, 40])
def test_size_loses_its_blocks_in_eviction_order(layout, key, chosen):
    memory = TwoSizes(layout, key)
    order = random.Random(1).sample(memory.small_keys, SMALL_BLOCKS)
    memory.store.touch(memory.small, order[::-1], memory.now)
    memory.store.core.choose(memory.small, order[:chosen])
    memory.now += 1e6
    memory.store.touch(memory.large, memory.large_keys, memory.now)
    assert all(memory.put(memory.large, key(2_000 + i)) for i in range(16))
    assert memory.lost(memory.small, order) == order[:32]
    assert memory.store.evictable(memory.small, PAGES) == order[32:]
    assert not memory.lost(memory.large, memory.large_keys)


def test_moved_block_keeps_its_reasons_and_is_offered_for_demotion_again(layout, key):
    memory = TwoSizes(layout, key)
    core = memory.store.core
    core.add_reasons(memory.small, memory.small_keys[::2], Reason.PEER)
    core.cool_ranges(1.0)
    memory.store.delete_range(memory.small, memory.small_keys[::16])
    moved = []
    memory.after_copy = lambda block: moved.append(block.key)
    assert memory.put(memory.large, key(2_000))
    needed = set(moved) & set(memory.small_keys[1::2])
    assert needed and len(needed) < len(moved)
    assert core.needed(memory.small, moved) == bytes(each in needed for each in moved)
    assert needed <= {each for blocks in core.cool_ranges(1.0) for each in blocks.hashes()}


@pytest.mark.parametrize("how", [*GIVE_UP, "cold"])
def test_one_range_copies_about_one_extent(layout, key, how):
    memory = TwoSizes(layout, key)
    if how == "cold":
        memory.store.touch(memory.small, memory.small_keys[::2], memory.now)
        memory.now += 1e6
        memory.store.touch(memory.large, memory.large_keys, memory.now)
    else:
        GIVE_UP[how](memory.store, memory.small, memory.small_keys[::2])
    moved = []
    memory.after_copy = moved.append
    slots, _ = memory.store.reserve_range(memory.large, [key(2_000 + i) for i in range(32)], memory.now)
    assert slots.count == 32
    assert 0 < len(moved) <= 2 * 8
    memory.store.check_integrity()


def test_range_that_has_spent_its_copies_still_takes_extents_that_need_none(layout, key):
    memory = TwoSizes(layout, key)
    scattered = memory.small_keys[:32:2]
    adjacent = memory.small_keys[64:]
    memory.store.core.choose_ahead(memory.small, adjacent)
    memory.store.core.choose_ahead(memory.small, scattered)
    slots, _ = memory.store.reserve_range(memory.large, [key(2_000 + i) for i in range(32)], memory.now)
    assert slots.count == 32
    assert not memory.lost(memory.large, memory.large_keys)
    assert set(memory.lost(memory.small, memory.small_keys)) <= {*scattered, *adjacent}


def test_range_that_has_spent_its_copies_passes_over_leased_extents(layout, key):
    memory = Pages()
    small = memory.store.register(layout(PAGE, model="small"))
    large = memory.store.register(layout(2 * PAGE, model="large"))
    keys = [key(i) for i in range(PAGES)]
    assert all(memory.put(small, each) for each in keys)
    memory.store.delete_range(small, keys[PAGES // 2 :: 2])
    memory.store.pin(small, keys[: PAGES // 2 : 8], 1e6, memory.now, 1)
    slots, _ = memory.store.reserve_range(large, [key(1_000 + i) for i in range(16)], memory.now)
    assert slots.count == 16
    memory.store.check_integrity()


def test_leased_extent_does_not_lift_the_limit_on_copies(layout, key):
    extent_pages = 64  # more than the store tries before it gives up on the coldest blocks
    moved = []
    store = SingleBlockStore(
        16 * extent_pages * PAGE, extent_bytes=extent_pages * PAGE, copy=lambda block, slot: moved.append(block)
    )
    small = store.register(layout(PAGE, model="small"))
    large = store.register(layout(2 * PAGE, model="large"))
    put_unwritten(store, small, [key(i) for i in range(16 * extent_pages)])
    store.pin(small, [key(0)], 1e6, 1e3, 1)
    slots, _ = store.reserve_range(large, [key(i) for i in range(4 * extent_pages)], 1e3)
    assert slots.count == 4 * extent_pages
    assert len(moved) < 2 * extent_pages
    store.check_integrity()


def test_newest_borrowed_block_outlasts_the_victims_of_another_size(layout, key):
    store = SingleBlockStore(1024 * PAGE, extent_bytes=8 * PAGE, copy=lambda block, slot: None)
    small = store.register(layout(PAGE, model="small"))
    large = store.register(layout(2 * PAGE, model="large"))
    put_unwritten(store, small, [key(i) for i in range(512)])
    put_unwritten(store, large, [key(i) for i in range(256)])
    store.core.add_reasons(small, [key(511)], Reason.PEER)
    store.core.choose(large, [key(i) for i in range(32)])
    put_unwritten(store, small, [key(512)])
    assert store.count(small) == 513


@pytest.mark.parametrize("is_retired", [False, True])
@pytest.mark.parametrize(("unneeded_of_eight", "moved_blocks"), [(2, 0), (6, 2)])
def test_disk_copies_only_from_a_mostly_unneeded_extent_and_counts_that(
    tmp_path, layout, key, is_retired, unneeded_of_eight, moved_blocks
):
    size = MIB // 4
    live = layout(size, model="live")
    old = layout(size, model="old")
    large = layout(MIB, model="large")
    with closing(DiskStore.open(tmp_path, 16 * MIB)) as disk:
        disk.resist_scans(0.5)
        assert all(disk.register(each) for each in (live, old, large))
        assert all(put(disk, large.namespace, key(i), bytes(MIB)) for i in range(2))
        count = disk.stats().free_bytes // (2 * MIB) * 8
        needed = [i for i in range(count) if i % 8 >= unneeded_of_eight]
        assert all(put(disk, (live if i in needed else old).namespace, key(i), content(i, size)) for i in range(count))
        disk.core.set_retired(old.namespace, is_retired)
        disk.evict_first(old.namespace, disk.keys(old.namespace), True)
        written_bytes = disk.counters.written_bytes

        assert put(disk, large.namespace, key(2), bytes(MIB))

        assert disk.file.take_moved_bytes() == moved_blocks * size
        assert disk.counters.written_bytes == written_bytes + MIB + moved_blocks * size
        assert disk.activity(writing=True).moved_bytes == disk.counters.written_bytes
        assert disk.count(large.namespace) == (3 if is_retired or moved_blocks else 2)
        if moved_blocks:
            assert all(get(disk, live.namespace, key(i), size) == content(i, size) for i in needed)


@pytest.mark.parametrize("seed", range(10))
def test_random_traffic_damages_no_stored_or_leased_block(layout, key, seed):
    memory = Pages()
    store = memory.store
    rng = random.Random(seed)
    spaces = [store.register(layout(pages * PAGE, model=str(pages))) for pages in (1, 2, 5, 11)]
    hints = [*GIVE_UP.values(), lambda store, namespace, keys: store.core.choose(namespace, keys)]
    leases = []
    moved = []
    memory.after_copy = moved.append
    for i in range(800):
        memory.put(rng.choice(spaces[i // 100 % 3 :][:2]), key(i))
        namespace = rng.choice(spaces)
        stored = store.keys(namespace, PAGES)
        assert all(memory.has(namespace, each) for each in stored)
        picked = rng.sample(stored, min(len(stored), 1))
        if i % 20:
            rng.choice(hints)(store, namespace, picked)
        else:
            leases.append(store.pin(namespace, picked, 30.0, 1e9, 1))
            store.core.cool_ranges(0.2)
        if len(leases) > 3:
            store.release(leases.pop(0).lease_id, 1e9)
        assert all(set(memory.pages[memory.span(block)]) == {block.key} for each in leases for block in each.blocks)
        store.check_integrity()
    assert moved and store.stats().blocks_writing == 0
