"""Tests of how shards are joined into caches, and of the prefix that is usable across them."""

from __future__ import annotations

import itertools

from hypothesis import given
from hypothesis import strategies as st

from p2pkv.index.hashing import pack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.query.coverage import Coverage
from p2pkv.query.kv_groups import Groups, PromptKeys, usable_tokens
from p2pkv.query.prompts import select
from p2pkv.query.shards import SHARDS_MAX, lookup_only, shard_positions
from p2pkv.query.types import PromptQuery
from p2pkv.types import Layout, Tier
from tests.cluster.shards import stages
from tests.unit.query.sglang_layouts import KV, MAMBA

STATE, FIRST, SECOND = STAGES = stages()


def caches(*nodes: list[Layout]) -> set[Groups]:
    """Return the caches that nodes with these layouts form, which must not depend on the order of the nodes."""
    [found] = {frozenset(select(each, PromptQuery(model="m"))[0]) for each in itertools.permutations(nodes)}
    return set(found)


def test_replicas_that_are_split_differently_are_separate_caches() -> None:
    halves = [each.replace(rank=rank, order=f"half/{each.order}") for rank in range(2) for each in (STATE, FIRST)]
    assert caches([*STAGES], [SECOND], halves, halves[2:], [FIRST]) == {STAGES, tuple(halves)}


def test_sglang_ranks_are_joined_across_nodes() -> None:
    by_layer = [KV.replace(rank=rank, world=4) for rank in range(4)]
    by_page = [each.replace(order="page-major") for each in by_layer]
    assert caches(by_layer[:2], by_layer[2:], by_page[:2], by_page[2:]) == {tuple(by_layer), tuple(by_page)}


def test_a_replicated_pool_belongs_to_every_rank() -> None:
    states = [MAMBA.replace(rank=rank, world=2) for rank in range(2)]
    [cache] = caches([KV, states[0]], [KV, states[1]])
    assert cache == (KV, *states) and shard_positions(cache) == [[0, 1], [0, 2]]


def test_a_shard_that_no_node_advertises_is_still_required() -> None:
    assert caches([SECOND]) == {(SECOND.replace(rank=0), SECOND)}
    assert [len(each) for each in caches([SECOND.replace(world=1 << 40)])] == [SHARDS_MAX]


def test_only_a_scheduler_opens_shards_of_other_nodes() -> None:
    assert lookup_only(STAGES, [STAGES, [SECOND]]) == {SECOND}
    assert lookup_only([SECOND], [STAGES, [SECOND]]) == set()
    assert lookup_only(STAGES, [STAGES]) == set(), "both stages run on one node"
    assert lookup_only(STAGES, [[FIRST, SECOND]]) == {SECOND}, "the peer also loads a group of the first shard"


def test_the_paged_connector_loads_whole_blocks_of_every_group() -> None:
    assert usable_tokens([FIRST, FIRST.replace(block_tokens=64)], [0b111111, 0b11], 128) == 64


BLOCKS = 4
TIERS = st.sampled_from([Tier.DRAM, Tier.DRAM, Tier.DRAM, Tier.HBM, Tier.SSD, Tier.SHARED, Tier.GONE])
PLACES = list(itertools.product(range(2), range(len(STAGES)), range(BLOCKS)))


@given(st.fixed_dictionaries(dict.fromkeys(PLACES, TIERS)))
def test_coverage_matches_brute_force(tiers: dict[tuple[int, int, int], Tier]) -> None:
    index = PrefixIndex()
    keys = [range(100 * at + 1, 100 * at + 1 + BLOCKS) for at in range(len(STAGES))]
    for (slot, at, block), tier in tiers.items():
        index.apply(slot, pack_keys([keys[at][block]]), tier)

    def longest(placement: dict[int, int]) -> int:
        def has(at: int, block: int) -> bool:
            if STAGES[at].rank in placement:
                return tiers[placement[STAGES[at].rank], at, block] not in (Tier.GONE, Tier.SHARED)
            return any(tiers[slot, at, block] for slot in range(2))

        ends = [n + 1 for n in range(BLOCKS) if has(0, n) and all(has(1, k) and has(2, k) for k in range(n + 1))]
        return max(ends, default=0)

    coverage = Coverage(index, PromptKeys(STAGES, tuple(map(pack_keys, keys))))
    assert coverage.tokens == 16 * longest({})
    for slots in itertools.product(range(2), repeat=2):
        depth, by_tier = coverage.held([*enumerate(slots)])
        assert depth == sum(by_tier) == longest(dict(enumerate(slots)))
    expected = {slot: depth for slot in range(2) if (depth := max(longest({0: slot}), longest({1: slot})))}
    assert {slot: depth for slot, (depth, _) in coverage.by_node().items()} == expected
