"""Tests of the eviction policies' choices, including that the reuse-aware policy never breaks a chain in the middle."""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pkv.errors import InvalidArgument
from p2pkv.store.eviction.lru import Lru
from p2pkv.store.eviction.policy import POLICIES, Key, Policy, policy_class
from p2pkv.store.eviction.reuse import ReuseAware


def chain(path: Sequence[int]) -> list[Key]:
    """Return a prefix chain for a path of digits. Each key is a 1 followed by the digits so far."""
    return [int("1" + "".join(map(str, path[: size + 1]))) for size in range(len(path))]


PATHS = st.lists(st.integers(0, 2), min_size=1, max_size=7)


@pytest.mark.parametrize("name", ["ours", "lru"])
@settings(max_examples=200, deadline=None)
@given(uses=st.lists(st.tuples(PATHS, st.floats(0, 1_000)), max_size=60), size=st.integers(0, 9))
def test_block_with_cached_child_is_never_evicted(name: str, uses: list[tuple[list[int], float]], size: int) -> None:
    policy, cached, now = policy_class(name)(size), set[Key](), 0.0
    for path, wait_s in uses:
        now += wait_s
        cached.update(chain(path))
        policy.use(chain(path), now)
        for victim in policy.evict(max(0, len(cached) - size), now):
            cached.remove(victim)
            assert not any(10 * victim + child in cached for child in range(3))
        assert len(cached) <= size


def test_reuse_policy_evicts_only_leaves_while_learning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.store.eviction.reuse.KNOWN_MIN", 200)
    monkeypatch.setattr("p2pkv.store.eviction.reuse.KNOWN", 2)
    rng, policy, cached = random.Random(5), ReuseAware(60), set[Key]()
    for number in range(3_000):
        keys = chain([rng.randrange(4) for _ in range(rng.randrange(1, 12))])
        cached.update(keys)
        policy.use(keys, 0.7 * number)
        victims = policy.evict(max(0, len(cached) - 60), 0.7 * number)
        cached.difference_update(victims)
        assert len(cached) <= 60 and len(set(victims)) == len(victims)
        assert all(key // 10 in cached for key in cached if key >= 100)
        assert policy.leaves.known <= 200


def test_lru_equals_a_plain_list() -> None:
    rng, policy, order = random.Random(3), Lru(40), list[Key]()
    for number in range(2_000):
        keys = chain([rng.randrange(3) for _ in range(rng.randrange(1, 9))])
        order = [key for key in order if key not in keys] + keys[::-1]
        policy.use(keys, float(number))
        over = max(0, len(order) - 40)
        assert policy.evict(over, float(number)) == order[:over]
        del order[:over]


def test_scan_does_not_evict_reused_blocks() -> None:
    def hits_through_a_scan(policy: Policy) -> int:
        rng, cached, now = random.Random(7), set[Key](), 0.0

        def ask(name: int, blocks: int) -> int:
            nonlocal now
            now += 1.0
            keys = [1_000 * name + place for place in range(blocks)]
            found = sum(key in cached for key in keys)
            cached.update(keys)
            policy.use(keys, now)
            cached.difference_update(policy.evict(max(0, len(cached) - 200), now))
            return found

        for number in range(300):
            ask(rng.randrange(10), 10)
            ask(100 + number, 10)
        return sum(ask(1_000 + number, 300) + ask(rng.randrange(10), 10) for number in range(50))

    assert hits_through_a_scan(Lru(200)) == 0
    assert hits_through_a_scan(ReuseAware(200)) >= 475  # of 500


def test_policy_follows_lru_while_lru_hits_more() -> None:
    """The model learns that young blocks are worthless. Then the traffic changes, and only young blocks are reused."""
    policy, cached, hits = ReuseAware(50), set[Key](), []

    def ask(key: Key, now: float) -> bool:
        found = key in cached
        cached.add(key)
        policy.use([key], now)
        cached.difference_update(policy.evict(max(0, len(cached) - 50), now))
        return found

    for now in range(20_000):
        ask(now, now)
        ask(max(0, now - 200), now)
    for now in range(20_000, 20_500):
        ask(now, now)
        hits.append(ask(now - 10, now))
    assert policy.shadows.lead < 0 and sum(hits[100:]) >= 0.95 * 400


def test_untrained_policy_evicts_oldest_first() -> None:
    policy = ReuseAware(9)
    for number in range(9):
        policy.use([number], 10.0 * number)
    assert list(policy.evict(9, 100.0)) == list(range(9))


def test_a_block_is_worth_most_just_before_its_reuse() -> None:
    """Each prompt is asked for once more, 60 s later."""
    policy = ReuseAware(10_000)
    for now in range(4_000):
        policy.use([now], float(now))
        if now >= 60:
            policy.use([now - 60], float(now))
    victims = policy.evict(3_940 + 60, 4_000.0)
    assert set(victims[:3_940]) == set(range(3_940)), "what has had its second use does not come again"
    waited = [4_000 - key for key in victims[3_940:]]
    assert sum(waited[:20]) < 20 * 30 < sum(waited[-20:])


def test_one_shot_blocks_are_evicted_before_reused_kinds() -> None:
    policy = ReuseAware(100_000)
    for number in range(3_000):
        policy.use([10 * number], float(number))  # once
        policy.use([10 * (number // 20) + 1, 10 * number + 2], float(number))  # behind a prefix of twenty prompts
    victims = policy.evict(3_000, 3_000.0)
    assert not any(key % 10 == 1 for key in victims)


def test_policies_resolve_by_name_or_import_path() -> None:
    assert all(issubclass(policy_class(name), Policy) for name in POLICIES)
    assert policy_class("p2pkv.store.eviction.lru:Lru") is Lru


@pytest.mark.parametrize("name", ["reuse", "ours"])
def test_reuse_policy_has_two_names(name: str) -> None:
    assert policy_class(name) is ReuseAware


@pytest.mark.parametrize("name", ["", "belady", "lru:", ":Lru", "no_such_module:Lru", "random:NoSuch", "random:Random"])
def test_unknown_policy_is_rejected(name: str) -> None:
    with pytest.raises(InvalidArgument) as refused:
        policy_class(name)
    assert refused.value.hint


def test_the_same_uses_give_the_same_victims() -> None:
    def victims(name: str) -> list[Key]:
        rng, policy, found, cached = random.Random(9), policy_class(name)(30), list[Key](), set[Key]()
        for number in range(400):
            keys = chain([rng.randrange(3) for _ in range(6)])
            cached.update(keys)
            policy.use(keys, float(number))
            gone = policy.evict(max(0, len(cached) - 30), float(number))
            cached.difference_update(gone)
            found += gone
        return found

    assert all(victims(name) == victims(name) for name in POLICIES)


def test_incomplete_policy_is_rejected_with_its_missing_methods() -> None:
    with pytest.raises(InvalidArgument, match="does not define __init__, evict, use"):
        policy_class("p2pkv.store.eviction.policy:Policy")


@pytest.mark.parametrize("interval_s", [0.001, 0.04, 0.3, 10.0])
def test_untrained_policy_is_lru_at_any_request_rate(interval_s: float) -> None:
    policy = ReuseAware(30)
    for key in range(30):
        policy.use([key], key * interval_s)
    assert list(policy.evict(30, 30 * interval_s)) == list(range(30))
