"""Retained blocks are moved, not lost, when a layout with another block size needs their extents."""

import random
import shutil
from contextlib import closing

import pytest

from p2pkv.store.disk import DiskStore
from tests.unit.store.disk_blocks import MIB, content, get, put
from tests.unit.store.pages import PAGE, PAGES, Pages


class Memory(Pages):
    """A store of 32 extents, full of one-page blocks of which every fourth is retained. Each page records its key."""

    def __init__(self, layout, key):
        super().__init__()
        self.small = self.store.register(layout(PAGE, model="small"))
        self.kept = [key(i) for i in range(0, PAGES, 4)]
        assert all(self.put(self.small, key(i)) for i in range(PAGES))
        self.store.core.retain(self.small, self.kept, True)
        self.now = 1e6


@pytest.mark.parametrize("pages", [2, 8, 16])
@pytest.mark.parametrize("others_deleted", [False, True])
def test_scattered_retained_blocks_make_way(layout, key, pages, others_deleted):
    memory = Memory(layout, key)
    store = memory.store
    for each in set(store.keys(memory.small, PAGES)) - set(memory.kept) if others_deleted else ():
        store.delete(memory.small, each)
    large = store.register(layout(pages * PAGE, model="large"))
    assert all(memory.put(large, key(1_000 + i)) for i in range(PAGES // pages))
    assert store.count(large) * pages >= PAGES * 5 // 8
    assert all(memory.has(memory.small, each) for each in memory.kept)
    store.check_integrity()


def test_size_with_queued_victims_takes_from_one_that_the_policy_has_abandoned(layout, key):
    memory = Memory(layout, key)
    store, large = memory.store, memory.store.register(layout(2 * PAGE, model="large"))
    assert all(memory.put(large, key(1_000 + i)) for i in range(8))
    store.core.choose(memory.small, [key(i) for i in range(PAGES)])
    store.core.choose(large, [key(1_000)])
    assert memory.put(large, key(2_000)) and store.count(large) == 9


def test_block_that_is_deleted_during_its_move_stays_deleted(layout, key):
    memory, deleted = Memory(layout, key), []
    memory.after_copy = lambda block: deleted.append(block.key) or memory.store.delete(memory.small, block.key)
    assert memory.put(memory.store.register(layout(2 * PAGE, model="large")), key(1_000))
    assert deleted and not any(memory.store.present(memory.small, deleted))
    memory.store.check_integrity()


@pytest.mark.parametrize("seed", range(10))
def test_random_traffic_damages_no_retained_or_pinned_block(layout, key, seed):
    memory, rng = Memory(layout, key), random.Random(seed)
    store, kept = memory.store, [(memory.small, each) for each in memory.kept]
    spaces = [memory.small, *(store.register(layout(n * PAGE, model=str(n))) for n in (2, 5, 11))]
    pinned = store.pin(memory.small, rng.sample(memory.kept, 3), 30.0, 1e9, 1).blocks
    for i in range(1_000, 1_600):
        if i % 50 == 0:
            namespace, memory.now = rng.choice(spaces), memory.now + 1_000
        if memory.put(namespace, key(i)) and rng.random() < 0.1:
            store.core.retain(namespace, [key(i)], True)
            kept.append((namespace, key(i)))
            space, released = kept.pop(rng.randrange(len(kept)))
            assert memory.has(space, released)
            store.core.retain(space, [released], False)
        store.check_integrity()
    assert all(memory.has(*each) for each in kept) and store.stats().blocks_writing == 0
    assert all(memory.pages[memory.span(block)] == [block.key] for block in pinned)


def test_blocks_moved_on_a_disk_survive_a_crash(tmp_path, layout, key):
    small, large, kept = layout(MIB // 4, model="small"), layout(MIB, model="large"), range(0, 56, 8)
    with closing(DiskStore.open(tmp_path / "disk", 16 * MIB)) as disk:
        assert disk.register(small) and disk.register(large)
        assert all(put(disk, small.namespace, key(i), content(i, MIB // 4)) for i in range(56))
        assert all(disk.retain(small.namespace, [key(i) for i in kept], True))
        disk._core.touch(small.namespace, [key(i) for i in reversed(range(56))], -1e12)
        assert all(put(disk, large.namespace, key(i), bytes(MIB)) for i in range(10))
        shutil.copytree(tmp_path / "disk", tmp_path / "crashed")
    with closing(DiskStore.open(tmp_path / "crashed", 16 * MIB)) as disk:
        assert disk.count(large.namespace) == 10
        assert all(get(disk, small.namespace, key(i), MIB // 4) == content(i, MIB // 4) for i in kept)
