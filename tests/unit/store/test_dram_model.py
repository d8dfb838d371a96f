"""Model-based tests of the store, with simulated writers, late transfers and leased readers.

The model knows nothing about slots, extents or policies. It records the last writer of each arena page, and lets every
permitted writer write at any time. If the store ever gives one slot to two users, a leased reader finds the wrong tag.
The same driver serves Hypothesis (which shrinks failures), long seeded runs (which are fast), and runs with a guard
removed (which must fail).
"""

from __future__ import annotations

import random
from array import array
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from p2pkv.store.base import LeaseLimits
from p2pkv.types import Layout, Status
from tests.unit.index.keys_oracle import index_key
from tests.unit.store.dram_world import (
    BLOCK_BYTES,
    EXTENT,
    EXTENTS,
    HOLDERS,
    KEY,
    PAGE,
    Damage,
    World,
    run,
)
from tests.unit.store.single_blocks import SingleBlockStore

pytestmark = pytest.mark.deep


@pytest.mark.parametrize("seed", range(4))
def test_no_event_sequence_shares_a_slot(seed: int, layout: Callable[..., Layout]) -> None:
    """4 x 30,000 events, each checked, with periodic full integrity checks."""
    world = run(World(layout), seed, 30_000, check_every=250)
    world.check()
    stats = world.store.stats()
    assert min(stats.evictions_total, stats.extents_reclaimed_total, stats.quarantines_total) > 50  # it did happen
    assert min(stats.leases_expired_total, stats.no_space_total) > 50


def test_releasing_everything_frees_all_memory(layout: Callable[..., Layout]) -> None:
    world = run(World(layout), 99, 5_000)
    for token in (1, 2):
        world.clear(token)
    for holder in HOLDERS:
        world.disconnect(holder)
    for reservation in world.writing + world.orphans:
        world.store.abort(reservation)
    for i in range(len(BLOCK_BYTES)):
        world.store.drop_namespace(world.layouts[i].namespace)
    world.store.check_integrity()
    stats = world.store.stats()
    assert stats.free_bytes == EXTENTS * EXTENT
    assert stats.live_bytes == stats.pinned_bytes == stats.quarantined_bytes == stats.leases == 0


# ---- the same runs with a guard taken out: each must be caught


def damage(layout: Callable[..., Layout], make: Callable[..., Any]) -> str:
    with pytest.raises(Damage) as caught:
        run(World(layout, make), 7, 20_000)
    return str(caught.value)


def test_model_detects_missing_lease_guard(layout: Callable[..., Layout]) -> None:
    """``Store::held`` is the one guard between leases and reuse."""

    def make(*args: Any, **options: Any) -> SingleBlockStore:
        store = SingleBlockStore(*args, **options)
        store.core.ignore_leases_for_tests(True)
        return store

    assert "somebody else's hands" in damage(layout, make)


def test_model_detects_missing_quarantine(layout: Callable[..., Layout], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SingleBlockStore, "quarantine", lambda store, reservation, token: store.abort(reservation))
    assert "somebody else's hands" in damage(layout, SingleBlockStore)


# ---- hypothesis: shorter sequences, but it looks for the nasty ones and shrinks them

layouts = st.integers(0, len(BLOCK_BYTES) - 1)
keys = st.sampled_from(KEY[:8])
numbers = st.integers(0, 20)
tokens = st.sampled_from([1, 2])
holders = st.sampled_from(HOLDERS)


def small_layout(block_bytes: int, model: str) -> Layout:
    return Layout(model=model, revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=block_bytes)


class DramMachine(RuleBasedStateMachine):
    """The world's events as rules."""

    def __init__(self) -> None:
        super().__init__()
        self.world = World(small_layout)

    @rule(i=layouts)
    def register(self, i: int) -> None:
        self.world.register(i)

    @rule(i=layouts, key=keys)
    def reserve(self, i: int, key: bytes) -> None:
        self.world.reserve(i, key)

    @rule(i=layouts, chain=st.lists(keys, max_size=8))
    def put(self, i: int, chain: list[bytes]) -> None:
        for key in chain:
            self.world.reserve(i, key)
            self.world.commit(len(self.world.writing) - 1)

    @rule(n=numbers)
    def commit(self, n: int) -> None:
        self.world.commit(n)

    @rule(n=numbers, token=st.none() | tokens)
    def give_up(self, n: int, token: int | None) -> None:
        self.world.give_up(n, token)

    @rule(token=tokens)
    def clear(self, token: int) -> None:
        self.world.late_write()
        self.world.clear(token)

    @rule(i=layouts, chain=st.lists(keys, min_size=1, max_size=5), ttl_s=st.floats(0, 6), holder=holders)
    def pin(self, i: int, chain: list[bytes], ttl_s: float, holder: int) -> None:
        self.world.pin(i, chain, ttl_s, holder)

    @rule(n=numbers)
    def release(self, n: int) -> None:
        self.world.release(n)

    @rule(seconds=st.floats(0, 5))
    def wait(self, seconds: float) -> None:
        self.world.wait(seconds)

    @rule(holder=holders)
    def disconnect(self, holder: int) -> None:
        self.world.disconnect(holder)

    @rule()
    def expire(self) -> None:
        self.world.expire()

    @rule(i=layouts, chain=st.lists(keys, max_size=5))
    def touch(self, i: int, chain: list[bytes]) -> None:
        self.world.touch(i, chain)

    @rule(i=layouts, key=keys)
    def delete(self, i: int, key: bytes) -> None:
        self.world.delete(i, key)

    @rule(i=layouts)
    def drop(self, i: int) -> None:
        self.world.drop(i)

    @invariant()
    def all_is_well(self) -> None:
        self.world.late_write()
        self.world.check()


DramMachine.TestCase.settings = settings(max_examples=60, stateful_step_count=60, deadline=None)
TestDramMachine = DramMachine.TestCase


# ---- the exact order of eviction


@pytest.mark.parametrize("seed", range(2))
def test_with_one_layout_and_no_leases_the_store_is_exactly_an_lru_cache(
    seed: int, layout: Callable[..., Layout]
) -> None:
    rng, slots = random.Random(seed), 40
    store = SingleBlockStore(slots * PAGE, extent_bytes=8 * PAGE)
    namespace = store.register(layout(PAGE))
    model: OrderedDict[bytes, None] = OrderedDict()

    def use(used: Iterable[bytes]) -> None:
        for key in reversed([key for key in used if key in model]):
            model.move_to_end(key)

    for step in range(20_000):
        key = min(int(rng.expovariate(0.03)), 255).to_bytes(8, "little")
        if rng.random() < 0.5:
            got = store.reserve(namespace, key, step)
            assert (got is Status.EXISTS) == (key in model)
            if not isinstance(got, Status):
                store.commit(got, bytes(16), step)
                if len(model) == slots:
                    model.popitem(last=False)
                model[key] = None
            use([key])
        else:
            chain = [key, *(min(int(rng.expovariate(0.03)), 255).to_bytes(8, "little") for _ in range(2))]
            chain = list(dict.fromkeys(chain))
            pinned = store.pin(namespace, chain, 1.0, step, 1)
            assert [block is not None for block in pinned.blocks] == [key in model for key in chain]
            store.release(pinned.lease_id, step)
            use(chain)
    assert store.hot(namespace, slots) == list(reversed(model))
    assert {key for key in model if store.lookup(namespace, key)} == set(model)
    store.check_integrity()


@pytest.mark.parametrize("seed", range(2))
def test_eviction_skips_leased_blocks_and_takes_protected_ones_last(seed: int, layout: Callable[..., Layout]) -> None:
    slots = 8
    rng = random.Random(seed)
    store = SingleBlockStore(slots * PAGE, extent_bytes=4 * PAGE, leases=LeaseLimits(), pinned_bytes_max=slots * PAGE)
    namespace = store.register(layout(PAGE))
    used_at: dict[bytes, float] = {}
    leased_until = dict.fromkeys(KEY, 0.0)
    protected_until = dict.fromkeys(KEY, 0.0)
    skipped: set[bytes] = set()  # a block that an eviction has skipped may keep a later place until its next use
    outcomes: Counter[str] = Counter()

    def use(key: bytes, now: float) -> None:
        used_at[key] = now
        skipped.discard(key)

    def put(key: bytes, now: float) -> str:
        unleased = {each for each in used_at if leased_until[each] <= now}
        unprotected = {each for each in unleased if protected_until[each] <= now}
        slot = store.reserve(namespace, key, now)
        evicted = {each for each in used_at if not store.lookup(namespace, each)}
        if len(used_at) < slots:
            assert not evicted
            outcome = "free slot"
        elif not unleased:
            assert slot is Status.NO_SPACE
            assert not evicted
            skipped.update(used_at)
            return "no space"
        else:
            (victim,) = evicted
            assert victim in (unprotected or unleased)
            assert all(used_at[victim] <= used_at[each] for each in unprotected - skipped)
            skipped.update(used_at.keys() - unprotected)
            del used_at[victim]
            outcome = "unprotected victim" if unprotected else "protected victim"
        assert store.commit(slot, bytes(16), now)
        use(key, now)
        return outcome

    for step in range(10_000):
        now = step / 16
        key = rng.choice(KEY)
        ttl_s = rng.choice((0.25, 2.0, 8.0))
        if rng.random() < 0.25:
            assert store.core.protect(array("Q", [index_key(namespace, key)]), ttl_s, now) == 1
            protected_until[key] = max(protected_until[key], now + ttl_s)
        elif key not in used_at:
            outcomes[put(key, now)] += 1
        elif rng.random() < 0.7:
            lease = store.pin(namespace, [key], ttl_s, now, HOLDERS[0])
            leased_until[key] = max(leased_until[key], lease.expires_at)
            use(key, now)
        else:
            assert store.touch(namespace, [key], now) == 1
            use(key, now)
    assert min(outcomes[each] for each in ("no space", "unprotected victim", "protected victim")) > 50
    store.check_integrity()
