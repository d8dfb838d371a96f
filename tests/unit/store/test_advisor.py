"""Tests that eviction policies change which blocks the store evicts, and nothing else."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from p2pkv.agent.placement.copies import Reason
from p2pkv.bench.sim.store_replay import StoreReplay
from p2pkv.bench.trace import Request
from p2pkv.index.chain import Chain
from p2pkv.store.base import Reservation
from p2pkv.store.eviction.advisor import EvictionAdvisor
from p2pkv.store.eviction.lru import Lru
from p2pkv.store.eviction.policy import POLICIES, Key, Policy, policy_class
from p2pkv.store.eviction.reuse import ReuseAware
from p2pkv.types import Layout
from tests.unit.store.dram_world import KEY, World, run
from tests.unit.store.single_blocks import SingleBlockStore, put_unwritten

PAGE = 4096


def keys_of(name: str, count: int) -> list[bytes]:
    return [f"{name}-{i:08}".encode() for i in range(count)]


class SmallStore:
    """A store of ten blocks."""

    def __init__(self, layout: Callable[..., Layout], blocks: int = 10) -> None:
        self.store = SingleBlockStore(blocks * PAGE, extent_bytes=blocks * PAGE)
        self.core = self.store.core
        self.namespace = self.store.register(layout(PAGE))

    def put(self, keys: Sequence[bytes], now: float = 0.0) -> None:
        for key in keys:
            place = self.store.reserve(self.namespace, key, now)
            assert isinstance(place, Reservation)
            self.store.commit(place, bytes(16), now)

    def places(self, keys: Sequence[bytes]) -> list[bytes]:
        return [SingleBlockStore.place_of(self.namespace, key) for key in keys]

    def here(self, keys: Sequence[bytes]) -> list[bytes]:
        return [key for key, here in zip(keys, self.store.present(self.namespace, keys), strict=True) if here]


@pytest.fixture
def small(layout: Callable[..., Layout]) -> SmallStore:
    return SmallStore(layout)


def test_chosen_blocks_are_evicted_first_despite_use(small: SmallStore) -> None:
    small.put(old := keys_of("old", 10))
    chosen = [old[7], old[3], old[5]]
    assert small.core.choose(small.namespace, [*chosen, b"not here"]) == b"\1\1\1\0"
    small.store.touch(small.namespace, old, 1.0)
    assert small.core.room(small.namespace) == (10, 0, 3)
    for number, gone in enumerate(chosen):
        small.put(keys_of(f"new{number}", 1))
        assert gone not in small.here(old) and len(small.here(old)) == 9 - number
    small.store.check_integrity()


def test_blocks_chosen_ahead_pass_the_other_chosen_ones(small: SmallStore) -> None:
    small.put(old := keys_of("old", 10))
    small.core.choose(small.namespace, old[4:7])
    small.core.choose_ahead(small.namespace, [old[6], old[8], b"not here"])
    small.core.choose(small.namespace, old[9:])
    _, places = small.core.next(small.namespace, 6, True)
    assert places == small.places([old[number] for number in (8, 6, 4, 5, 9, 0)])
    small.store.check_integrity()


def test_spared_blocks_are_evicted_last_tail_first(small: SmallStore) -> None:
    small.put(old := keys_of("old", 10))
    small.core.choose(small.namespace, old[:2])
    assert small.core.spare_needed(small.namespace, [*old[:4], b"not here"]) == b"\1\1\1\1\0"
    _, places = small.core.next(small.namespace, 100)
    assert places == small.places([*old[4:], *old[3::-1]])


def test_leased_blocks_cannot_be_chosen(small: SmallStore) -> None:
    small.put(old := keys_of("old", 10))
    small.core.choose(small.namespace, old[:4])
    pinned = small.store.pin(small.namespace, old[:5], 10.0, 0.0, 1)
    assert small.core.choose(small.namespace, [old[4]]) == b"\0"
    small.put(keys_of("new", 5))
    assert small.here(old) == old[:5]
    small.store.release(pinned.lease_id, 0.0)


def test_chosen_blocks_are_reported_for_demotion_once(small: SmallStore) -> None:
    small.put(old := keys_of("old", 10))
    assert small.core.cool_ranges(0.3)[0].hashes() == old[:3]
    small.core.choose(small.namespace, [old[9], old[1], old[8]])
    assert small.core.cool_ranges(0.5)[0].hashes() == [old[9], old[8]]
    small.core.spare_needed(small.namespace, [old[9]])
    small.core.choose(small.namespace, [old[9], old[7]])
    small.store.delete(small.namespace, old[7])
    assert small.core.cool_ranges(0.5)[0].hashes() == [old[9]]
    small.store.check_integrity()


def test_hints_never_share_a_slot(layout: Callable[..., Layout]) -> None:
    class Advised(SingleBlockStore):
        """A store that constantly receives eviction hints."""

        random = random.Random(3)

        def reserve(self, namespace: int, key: bytes, now: float) -> Any:
            keys, core = self.random.choices(KEY, k=4), self.core
            hints = [core.choose, core.choose_ahead, core.spare_needed, lambda *_: core.cool_ranges(0.4)]
            self.random.choice(hints)(namespace, keys)
            return super().reserve(namespace, key, now)

    for seed in range(3):
        run(World(layout, Advised), seed, 5_000, check_every=50)


# ---- advisors


def test_scan_barely_affects_hot_set() -> None:
    """One-shot prompts totalling ten times the cache size arrive alongside ongoing conversations."""

    def hits(policy: type[Policy] | None, *, scan: bool) -> int:
        rng, replay, now, found = random.Random(7), StoreReplay(policy, 2_000), 0.0, 0
        for number in range(2_000):
            now += 1.0
            talk = rng.randrange(50)
            here = replay.serve(Request(now, [100 * talk + place for place in range(20)]))
            replay.serve(Request(now, [1_000_000 + 100 * number + place for place in range(10)]))  # background traffic
            if scan and number >= 1_000:
                replay.serve(Request(now, [2_000_000 + 100 * number + place for place in range(20)]))
            found += here if number >= 1_000 else 0
        replay.store.check_integrity()
        return found

    quiet = hits(ReuseAware, scan=False)
    assert quiet > 0.95 * 1_000 * 20
    assert hits(ReuseAware, scan=True) >= 0.95 * quiet
    assert hits(None, scan=True) < 0.95 * quiet


@pytest.mark.parametrize("name", POLICIES)
def test_advised_store_stays_full_and_consistent(name: str) -> None:
    rng, replay = random.Random(2), StoreReplay(policy_class(name), 300)
    for number in range(1_500):
        talk, length = rng.randrange(40), rng.randrange(1, 60)
        replay.serve(Request(float(number), [100 * talk + place for place in range(length)]))
    replay.store.check_integrity()
    assert replay.store.stats().blocks_live == 300


def test_untracked_blocks_are_evicted_in_lru_order(layout: Callable[..., Layout]) -> None:
    small = SmallStore(layout, 1_000)
    advisor = EvictionAdvisor(small.store, small.namespace, ReuseAware)
    small.put(keys := keys_of("of a peer", 500))
    known = keys_of("asked for", 500)
    for now in (1.0, 2.0):
        advisor.use(Chain.of(small.namespace, known), now)
        if now == 1.0:
            small.put(known, now)
    small.store.touch(small.namespace, keys[:100], 3.0)
    for number in range(200):
        advisor.select_victims(4.0)
        small.put(keys_of(f"new {number}", 1), 4.0)
    assert small.here(keys[:100]) == keys[:100] and len(small.here(known)) == 500


def test_old_untracked_blocks_of_another_size_go_before_its_prompts(layout: Callable[..., Layout]) -> None:
    store = SingleBlockStore(2048 * PAGE, extent_bytes=32 * PAGE, copy=lambda block, slot: None)
    small = store.register(layout(PAGE, model="small"))
    large = store.register(layout(8 * PAGE, model="large"))
    advisor = EvictionAdvisor(store, small, ReuseAware)
    untracked = keys_of("never looked up", 1536)
    prompt = keys_of("looked up", 512)
    put_unwritten(store, small, untracked + prompt, 1.0)
    advisor.use(Chain.of(small, prompt), 100.0)
    for number in range(16):
        keys = keys_of(f"other model {number}", 4)
        advisor.use(Chain.of(large, keys), 101.0 + number)
        while advisor.select_victims(101.0 + number):
            pass
        put_unwritten(store, large, keys, 101.0 + number)
        advisor.on_blocks_stored(store.take_changes().dram)
    assert all(store.present(small, prompt))
    assert store.count(large) == 16 * 4


class Newest(Lru):
    """Evicts the newest blocks."""

    def evict(self, count: int, now: float) -> list[Key]:
        return [self._order.popitem(last=True)[0] for _ in range(count)]


def test_old_blocks_that_the_policy_keeps_outlast_another_sizes_victims(layout: Callable[..., Layout]) -> None:
    store = SingleBlockStore(2048 * PAGE, extent_bytes=32 * PAGE, copy=lambda block, slot: None)
    small = store.register(layout(PAGE, model="small"))
    large = store.register(layout(2 * PAGE, model="large"))
    advisor = EvictionAdvisor(store, small, Newest)

    def serve(namespace: int, keys: list[bytes], now: float) -> None:
        advisor.use(Chain.of(namespace, keys), now)
        while advisor.select_victims(now):
            pass
        put_unwritten(store, namespace, keys, now)
        advisor.on_blocks_stored(store.take_changes().dram)

    serve(small, old := keys_of("old", 512), 1.0)
    for number in range(128):
        serve(large, keys_of(f"new {number}", 16), 1000.0 + number)
    assert store.count(large) < 128 * 16
    assert all(store.present(small, old))


def test_rejected_block_is_queued_on_arrival(layout: Callable[..., Layout]) -> None:
    small = SmallStore(layout, 100)
    advisor = EvictionAdvisor(small.store, small.namespace, Newest)
    advisor.use(Chain.of(small.namespace, old := keys_of("old", 100)), 0.0)
    small.put(old)
    changes = small.store.take_changes()
    assert changes is not None
    advisor.on_blocks_stored(changes.dram)
    advisor.use(Chain.of(small.namespace, new := keys_of("new", 10)), 1.0)
    advisor.select_victims(1.0)
    small.put(new, 1.0)
    changes = small.store.take_changes()
    assert changes is not None
    advisor.on_blocks_stored(changes.dram)
    before = small.core.room(small.namespace)[2]
    assert before >= 10
    small.put(keys_of("more", before), 1.0)
    assert not small.here(new)


@pytest.mark.parametrize(("has_lower_tier", "queued"), [(False, 256), (True, 1_000)])
def test_rejected_prompt_displaces_others_only_for_a_lower_tier(
    layout: Callable[..., Layout], has_lower_tier: bool, queued: int
) -> None:
    small = SmallStore(layout, 2_000)
    advisor = EvictionAdvisor(small.store, small.namespace, Newest, has_lower_tier=has_lower_tier)
    small.put(old := keys_of("old", 2_000))
    for keys in (old, keys_of("new", 1_000)):
        advisor.use(Chain.of(small.namespace, keys), 0.0)
        while advisor.select_victims(0.0):
            pass
    assert advisor.room(small.namespace).queued == queued


def test_kv_groups_of_different_sizes_keep_a_prompt_equally_long(layout: Callable[..., Layout]) -> None:
    """Half of the prompts come again long before the store has been refilled, and need all three groups."""
    sizes, rng = [16 * PAGE, 8 * PAGE, PAGE], random.Random(1)
    store = SingleBlockStore(128 * 256 * PAGE // 2, extent_bytes=128 * PAGE, copy=lambda block, slot: None)
    namespaces = [store.register(layout(size).replace(group=group)) for group, size in enumerate(sizes)]
    advisor, fit = EvictionAdvisor(store, namespaces[0], ReuseAware), store.stats().capacity_bytes // (4 * sum(sizes))
    again = [(n + rng.uniform(0.05, 0.5) * fit, n) for n in range(4 * fit) if rng.random() < 0.5]
    hits = []
    for at, n in sorted([(n, n) for n in range(4 * fit)] + again):
        keys, now = keys_of(f"prompt {n}", 4), 10 * at / fit
        if at != n and at > 2 * fit:
            hits.append(all(all(store.present(namespace, keys)) for namespace in namespaces))
        for namespace in namespaces:
            advisor.use(Chain.of(namespace, keys), now)
        while advisor.select_victims(now):
            pass
        for namespace in namespaces:
            for key in keys:
                if isinstance(place := store.reserve(namespace, key, now), Reservation):
                    store.commit(place, bytes(16), now)
        if (changes := store.take_changes()) is not None:
            advisor.on_blocks_stored(changes.dram)
    store.check_integrity()
    assert sum(hits) >= 0.9 * len(hits)


def test_borrowed_blocks_are_evicted_first_and_never_demoted(layout: Callable[..., Layout]) -> None:
    small = SmallStore(layout)
    small.put(keys := keys_of("old", 10))
    small.core.add_reasons(small.namespace, keys[7:], Reason.PEER)
    assert small.core.owned(small.namespace, keys) == b"\1" * 7 + bytes(3)
    assert set(small.core.cool_ranges(1.0)[0].hashes()) == set(keys[:7])
    small.put(keys_of("new", 2))
    assert small.here(keys) == keys[:8]
    small.store.check_integrity()
