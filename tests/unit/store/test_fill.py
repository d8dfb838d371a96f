"""Several slot sizes fill a store as one does. The stores have their real sizes, but no memory behind them."""

import itertools
import random
from contextlib import closing

import pytest

from p2pkv.index.chain import Chain
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.pooled import PooledAdvisor
from tests.unit.store.kept_memory import PAGE, SMALL, Kept, content

MIB = 1 << 20
GIB = 1 << 30
GPT_OSS_MIB = 2.25
QWEN_MIB = 23.5


class Node:
    """A store to which models write prompts of similar size. A disk has no policy, and stores one block at a time."""

    def __init__(self, layout, capacity_bytes, sizes_mib, *, is_disk=False):
        self.capacity_bytes = capacity_bytes
        self.store = DramStore(capacity_bytes, copy=self._count_copy)
        self.copied_bytes = []  # per call
        self.models = [self.store.register(layout(int(size * MIB), model=str(size))) for size in sizes_mib]
        self.advisor = None if is_disk else PooledAdvisor(self.store, self.models[0], learns=False)
        if is_disk:
            self.store.core.resist_scans(capacity_bytes // 2)
        self.prompt_unit_bytes = max(map(self.store.block_bytes, self.models))
        self.keys = (number.to_bytes(16, "little") for number in itertools.count())
        self.rng = random.Random(0)
        self.now = 0.0

    def overwrite(self, models, times):
        """Store prompts of some models, ``times`` the capacity in all. Return the share that live blocks then fill."""
        stored_bytes = 0
        while stored_bytes < times * self.capacity_bytes:
            model = self.rng.choice(models)
            block_bytes = self.store.block_bytes(model)
            blocks = self.rng.randint(2, 10) * self.prompt_unit_bytes // block_bytes
            self._store(Chain.of(model, list(itertools.islice(self.keys, blocks))))
            stored_bytes += blocks * block_bytes
        self.store.check_integrity()
        return self.store.stats().live_bytes / self.capacity_bytes

    def _store(self, prompt):
        self.now += 0.1
        if self.advisor is None:
            for key in prompt.hashes:
                self._write(prompt.namespace, [key])
            return
        self.advisor.use(prompt, self.now)
        while self.advisor.select_victims(self.now):
            pass
        self._write(prompt.namespace, prompt.hashes)
        self.advisor.on_blocks_stored(prompt.unpacked)

    def _count_copy(self, block, slot):
        self.copied_bytes[-1] += block.length

    def _write(self, namespace, keys):
        self.copied_bytes.append(0)
        slots, _ = self.store.reserve_range(namespace, keys, self.now)
        assert all(self.store.commit_range(slots, bytes(16 * len(keys)), self.now))


@pytest.mark.parametrize("is_disk", [False, True], ids=["arena", "disk"])
@pytest.mark.parametrize(
    ("capacity_gib", "sizes_mib"),
    [
        (16, (GPT_OSS_MIB, QWEN_MIB)),
        (4, (GPT_OSS_MIB, 10.5)),
        (32, (20, QWEN_MIB)),
        (32, (13.25, 47)),
        (32, (16, 5, 40)),
        (64, (9, 70)),
    ],
    ids=str,
)
def test_models_that_join_and_leave_fill_the_store(layout, capacity_gib, sizes_mib, is_disk):
    node = Node(layout, capacity_gib * GIB, sizes_mib, is_disk=is_disk)
    first, *_, last = node.models
    assert node.overwrite([first], 1.2) > 0.96
    assert node.overwrite(node.models, 2) > 0.95
    assert node.store.count(last) * node.store.block_bytes(last) > node.capacity_bytes / 8
    assert node.overwrite([last], 3) > 0.94


@pytest.mark.parametrize("sizes_mib", [(GPT_OSS_MIB, QWEN_MIB), (33, 65), (9, 70), (QWEN_MIB, 150)], ids=str)
def test_one_call_copies_at_most_two_units_or_one_block(layout, sizes_mib):
    node = Node(layout, 32 * GIB, sizes_mib)
    first, last = node.models
    node.overwrite([first], 1.2)
    node.overwrite(node.models, 2)
    node.overwrite([last], 2)
    assert 0 < max(node.copied_bytes) <= max(128, *sizes_mib) * MIB


@pytest.mark.parametrize("size_mib", [59, 86, 110])
def test_large_blocks_fill_a_store_that_another_model_has_left(layout, size_mib):
    node = Node(layout, 64 * GIB, (QWEN_MIB, size_mib))
    first, last = node.models
    node.overwrite([first], 1.2)
    node.overwrite(node.models, 4)
    assert node.overwrite([last], 3) > 0.935


@pytest.mark.parametrize(("capacity_gib", "sizes_mib"), [(8, (3.75, 28)), (4, (11.75, 30.5))], ids=str)
def test_model_that_has_left_loses_its_last_extents(layout, capacity_gib, sizes_mib):
    node = Node(layout, capacity_gib * GIB, sizes_mib)
    gone, last = node.models
    node.overwrite([gone], 1.2)
    node.overwrite([gone, last], 1)
    node.overwrite([last], 3)
    assert node.store.count(gone) == 0


def test_kept_memory_with_short_extents_is_repacked_gradually():
    """Release 1.5.0 left such extents: a unit of eight pages holds two slots, where three units hold eight."""
    units = 60
    sizes = {"capacity_bytes": units * 8 * PAGE, "extent_bytes": 8 * PAGE}
    filler = SMALL.replace(model="filler", block_bytes=8 * PAGE)
    odd = SMALL.replace(model="odd", block_bytes=3 * PAGE)
    numbers = itertools.count()
    with closing(Kept()) as kept:
        kept.replace("slots", b"")
        kept.restart([filler, odd], directory=False, **sizes)
        for slot in [kept.reserve(next(numbers), filler) for _ in range(units)]:
            kept.store.abort(slot)
            kept.put(next(numbers), odd)
            kept.put(next(numbers), odd)
        counts = []
        for _ in range(10):
            kept.restart([odd], directory=False, **sizes)
            kept.verify()
            counts.append(kept.store.count(odd.namespace))
            for _ in range(2 * units):
                kept.put(next(numbers), odd)
            for key in kept.store.keys(odd.namespace, 3 * units):
                assert kept.view(kept.store.lookup(odd.namespace, key)) == content(key, odd.block_bytes)
        assert counts[0] == 2 * units
        assert counts[0] < counts[1] < 2.25 * units
        assert counts[-1] >= 0.95 * units * 8 / 3
