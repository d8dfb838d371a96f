"""Tests of how the index budget is divided, what a sampling log announces, and what the index infers from it."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pkv.index._core import split_sample
from p2pkv.index.budget import ENTRY_BYTES, EXACT, SHARE_MAX, SHARE_MIN, PeerUsage, Sampling, fair_share, room
from p2pkv.index.hashing import KEY_BYTES, pack_keys, unpack_keys
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier, mix64

TIERS = [Tier.HBM, Tier.DRAM, Tier.SSD, Tier.SHARED]


def selects(stride: float, key: int) -> bool:
    """Apply the sampling rule as docs/protocol.md states it."""
    return mix64(key) >> 32 < int((1 << 32) / stride)


def entries_of(index: PrefixIndex, slot: int) -> dict[int, Tier]:
    return {key: tier for tier, keys in index.snapshot(slot) for key in unpack_keys(keys)}


class Owner:
    """A node's blocks in slot 0 of an index, its log, and a peer's replica of the log in slot 1."""

    def __init__(self) -> None:
        self.log, self.index = OwnershipLog(1, hold_ms=0), PrefixIndex()

    def record(self, keys: range, tier: Tier) -> None:
        self.log.record(keys, tier, 0.0)
        self.index.apply(0, pack_keys(keys), tier)

    def fit(self, share: int) -> None:
        self.log.fit(share, self.index, 0.0)

    def publish(self, deltas_max: int = 1_000) -> None:
        for delta in self.log.poll(0.0, deltas_max=deltas_max):
            for tier, keys in enumerate(delta.keys_by_tier):
                self.index.apply(1, keys, tier)


def test_equal_nodes_get_equal_shares() -> None:
    assert fair_share(10_000, [PeerUsage(5, 10_000, samples=True)] * 9) == 1_000


def test_small_nodes_and_routers_leave_their_share_to_large_ones() -> None:
    peers = [PeerUsage(0, 10_000, False), PeerUsage(1_000, 10_000, False), PeerUsage(8_000, 10_000, False)]
    assert fair_share(10_000, peers) == 4_500


def test_smallest_room_applies() -> None:
    assert fair_share(10_000, [PeerUsage(0, 2_000, samples=False)]) == 2_000


def test_share_stays_within_its_limits() -> None:
    assert fair_share(1 << 40, []) == SHARE_MAX
    assert fair_share(10, [PeerUsage(5, 10, samples=True)] * 100) == SHARE_MIN


def test_own_entries_take_at_most_half_of_the_budget() -> None:
    budget = 6_400 * ENTRY_BYTES
    assert [room(budget, own) for own in (0, 99, 1_000, 1 << 30)] == [6_300, 6_300, 5_300, 3_200]


def test_node_that_fills_its_share_stays_exact() -> None:
    owner = Owner()
    owner.record(range(1_000), Tier.SSD)
    owner.fit(1_000)
    owner.publish()
    assert (owner.log.sampling, len(owner.log)) == (EXACT, 1_000)


@pytest.mark.parametrize(("in_memory", "sampled"), [(200, False), (300, True)])
def test_memory_stays_exact_while_it_fits_in_a_quarter_of_the_share(in_memory: int, sampled: bool) -> None:
    owner = Owner()
    owner.record(range(in_memory), Tier.DRAM)
    owner.record(range(1_000, 11_000), Tier.SSD)
    owner.fit(1_000)
    owner.publish()
    assert owner.log.sampling.memory == sampled
    assert (owner.index.count_by_tier(1)[Tier.DRAM - 1] < in_memory) == sampled
    assert 800 < len(owner.log) <= 1_000


def test_node_returns_to_exact_once_its_blocks_fit() -> None:
    owner = Owner()
    owner.record(range(5_000), Tier.SSD)
    owner.fit(500)
    owner.publish()
    owner.fit(6_000)
    assert owner.log.sampling == EXACT and not owner.log.is_settled
    owner.publish()
    assert owner.log.is_settled and entries_of(owner.index, 1) == entries_of(owner.index, 0)


@settings(deadline=None)
@given(
    st.lists(
        st.tuples(
            st.integers(0, 2_000), st.integers(0, 1_500), st.sampled_from(Tier), st.integers(SHARE_MIN, 3_000),
            st.integers(0, 4), st.booleans(),
        ),
        max_size=12,
    )
)  # fmt: skip
def test_log_converges_to_the_sample_of_its_blocks(steps: list[tuple[int, int, Tier, int, int, bool]]) -> None:
    owner = Owner()
    for first, count, tier, share, deltas, restart in steps:
        owner.record(range(first, first + count), tier)
        owner.fit(share)
        if restart:
            owner.log.restart(owner.log.epoch + 1)
            owner.index.remove_node(1)
        before = len(owner.log)
        owner.publish(deltas)
        assert len(owner.log) <= max(before, share)
    owner.publish()
    held, sampling = entries_of(owner.index, 0), owner.log.sampling
    assert entries_of(owner.index, 1) == {key: at for key, at in held.items() if selects(sampling.stride_of(at), key)}
    assert len(owner.log) <= owner.log.share
    assert owner.index.count_by_tier(0) == [list(held.values()).count(tier) for tier in TIERS]


def inferred_tiers(announced: dict[int, Tier], sampling: Sampling, chain: list[int]) -> list[int]:
    """Return a node's tier for each key of a chain, by searching for the next key that decides about it."""
    tiers = []
    for at, key in enumerate(chain):
        decisive = next((each for each in chain[at:] if each in announced or selects(sampling.stride, each)), -1)
        tier = announced.get(decisive, Tier.GONE)
        tiers.append(int(max(tier, sampling.fastest_tier) if tier and decisive != key else tier))
    return tiers


@pytest.mark.parametrize("seed", range(20))
def test_inferring_queries_equal_exact_queries_of_the_implied_entries(seed: int) -> None:
    rng = random.Random(seed)
    chain = [rng.getrandbits(64) for _ in range(300)]
    keys, index, implied = pack_keys(chain), PrefixIndex(), PrefixIndex()
    for slot in range(1, 7):
        sampling = EXACT if slot == 1 else Sampling(rng.uniform(1.1, 12), rng.random() < 0.5)
        held: dict[int, Tier] = {}
        for first in (0, rng.randrange(300), rng.randrange(300)):
            held |= dict.fromkeys(chain[first : first + rng.randrange(150)], rng.choice(TIERS))
        announced = {key: tier for key, tier in held.items() if selects(sampling.stride_of(tier), key)}
        index.set_sampling(slot, sampling.stride, sampling.fastest_tier)
        for key, tier in zip(chain, inferred_tiers(announced, sampling, chain), strict=True):
            index.apply(slot, pack_keys([key]), announced.get(key, Tier.GONE))
            implied.apply(slot, pack_keys([key]), tier)
        assert index.tiers(slot, keys) == bytes(announced.get(key, Tier.GONE) for key in chain), "exact by default"
    for each in index, implied:
        each.hide(3, True)
    for beyond in (False, True):
        assert index.match(keys, beyond=beyond, infer=True) == implied.match(keys, beyond=beyond)
    for slot in range(8):
        assert index.tiers(slot, keys, infer=True) == implied.tiers(slot, keys)
        assert index.holders(keys, limit=2, start=slot, infer=True) == implied.holders(keys, limit=2, start=slot)
    assert index.presence(keys, infer=True) == implied.presence(keys)
    assert index.contains_any(keys, infer=True) == implied.contains_any(keys)
    assert index.reach(keys, infer=True) == implied.reach(keys)


def test_reused_slot_does_not_inherit_a_sampling() -> None:
    index = PrefixIndex()
    index.set_sampling(1, 1_000, Tier.HBM)
    assert index.sampled_nodes == 1
    index.remove_node(1)
    index.apply(1, pack_keys([9]), Tier.DRAM)
    assert (index.sampled_nodes, index.reach(pack_keys(range(10)), infer=True)) == (0, 0)


def test_thinned_entries_stay_within_the_planned_memory() -> None:
    """Each peer thins its entries to a quarter when the next ones join, which leaves pages with 16 of 64 keys."""
    budget, rng = 8 << 20, random.Random(1)
    index = PrefixIndex(budget_bytes=budget)
    for slot in range(1, 1_000):
        if (index.stats().entries + 4_000) * ENTRY_BYTES > budget:
            return
        index.apply(slot, keys := rng.randbytes(4_000 * KEY_BYTES), Tier.SSD)
        assert index.stats().memory_bytes <= budget
        index.apply(slot, split_sample(keys, 4)[1], Tier.GONE)
    pytest.fail("the index never filled up")
