"""A run whose blocks are too many to copy in one call is withheld from allocation, and vacated over several calls."""

import itertools

from tests.unit.store.pages import PAGE, PAGES, Pages

BUDGET_PAGES = 2 * 8
RUN_PAGES = 5 * 8  # these hold eight large blocks
SMALL_BLOCKS = PAGES - RUN_PAGES


class Vacating(Pages):
    """A full store. Large blocks have one extent, and have begun to take a second one from small blocks."""

    def __init__(self, layout, key):
        super().__init__()
        self.keys = map(key, itertools.count())
        self.small = self.store.register(layout(PAGE, model="small"))
        self.large = self.store.register(layout(5 * PAGE, model="large"))
        self.moved = []
        self.after_copy = self.moved.append
        large_keys = self.add(self.large, 8)
        small_keys = self.add(self.small, SMALL_BLOCKS)
        self.store.delete_range(self.small, small_keys[::8] + small_keys[1::8])
        self.small_keys = self.store.keys(self.small, PAGES)
        self.store.core.choose(self.large, large_keys[:1])  # without a victim, it would take a shorter run
        self.add(self.large, 1)
        assert len(self.moved) == BUDGET_PAGES
        assert self.store.count(self.large) == 8

    def add(self, namespace, count):
        """Store new blocks one by one, and return their keys."""
        added = list(itertools.islice(self.keys, count))
        for each in added:
            self.moved.clear()
            assert self.put(namespace, each)
            self.store.check_integrity()
        return added

    def in_run(self):
        """Return the keys of the small blocks that are next to the last moved one, and are still to be moved."""
        last = self.moved[-1].offset
        blocks = [self.store.lookup(self.small, each) for each in self.small_keys]
        return [block.key for block in blocks if last < block.offset <= last + 8 * PAGE]


def test_later_calls_finish_the_run_although_the_other_size_allocates(layout, key):
    memory = Vacating(layout, key)
    added = memory.add(memory.small, 1)
    assert len(memory.moved) == 14
    added += memory.add(memory.small, 13)
    memory.add(memory.large, 1)
    assert not memory.moved
    assert memory.store.count(memory.large) == 9
    assert all(memory.has(memory.small, each) for each in memory.small_keys + added)


def test_queued_victims_in_the_run_are_not_copied(layout, key):
    memory = Vacating(layout, key)
    victims = memory.in_run()
    memory.store.core.choose(memory.small, victims)
    memory.add(memory.large, 1)
    assert len(memory.moved) == 14 - len(victims) < 14


def test_block_that_is_leased_meanwhile_stays_in_its_slot(layout, key):
    memory = Vacating(layout, key)
    leased = memory.in_run()[:1]
    memory.store.core.choose(memory.small, leased)
    [block] = memory.store.pin(memory.small, leased, 30.0, 1e9, 1).blocks
    memory.add(memory.large, 16)
    assert memory.store.lookup(memory.small, block.key).offset == block.offset
    assert memory.pages[memory.span(block)] == [block.key]
    assert memory.store.count(memory.large) > 8


def test_run_returns_when_its_size_stops_storing(layout, key):
    memory = Vacating(layout, key)
    memory.store.core.retain(memory.large, memory.store.keys(memory.large, PAGES), True)
    memory.add(memory.small, 2 * PAGES)
    assert memory.store.count(memory.small) == SMALL_BLOCKS


def test_run_returns_when_its_layout_is_dropped(layout, key):
    memory = Vacating(layout, key)
    memory.store.drop_namespace(memory.large)
    memory.add(memory.small, PAGES)
    assert memory.store.count(memory.small) == PAGES


def test_run_returns_before_a_reservation_fails(layout, key):
    memory = Vacating(layout, key)
    memory.store.core.retain(memory.large, memory.store.keys(memory.large, PAGES), True)
    memory.store.core.retain(memory.small, memory.small_keys, True)
    room = SMALL_BLOCKS - len(memory.small_keys)
    slots, _ = memory.store.reserve_range(memory.small, list(itertools.islice(memory.keys, room)), memory.now)
    assert slots.count == room


def test_retained_blocks_exceed_the_budget_only_if_a_reservation_would_fail(layout, key):
    memory = Pages()
    store = memory.store
    small = store.register(layout(PAGE, model="small"))
    large = store.register(layout(2 * PAGE, model="large"))
    assert all(memory.put(small, key(i)) for i in range(PAGES))
    store.core.retain(small, [key(i) for i in range(0, PAGES, 2)], True)
    moved = []
    memory.after_copy = moved.append
    memory.now = 1e6
    slots, _ = store.reserve_range(large, [key(i) for i in range(32)], memory.now)
    assert all(store.commit_range(slots, bytes(16 * 32), memory.now))
    assert len(moved) > BUDGET_PAGES
    moved.clear()
    slots, _ = store.reserve_range(large, [key(100 + i) for i in range(32)], memory.now)
    assert slots.count == 32
    assert 0 < len(moved) <= BUDGET_PAGES
