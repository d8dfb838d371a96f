"""Runs the prefix index beside its reference implementation."""

from __future__ import annotations

import numpy as np
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from p2pkv.index.hashing import pack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import MASK64, Tier
from p2pkv_benchmarks.index.reference import ReferenceIndex

NODES = st.sampled_from([0, 1, 2, 3, 4, 5, 255, 65_535])
# Few keys, so that nodes overlap. 0 and MASK64 are included because a hash table might use them as sentinels.
KEY_POOL = [0, MASK64, *range(1, 30)]
FEW = st.lists(st.sampled_from(KEY_POOL), max_size=24)
# Runs of one long chain, which fill pages of 64 keys, leave gaps in them, and trigger compaction.
LONG = [n << 32 for n in range(1, 401)]
RUNS = st.builds(lambda at, length: LONG[at : at + length], st.integers(0, 399), st.integers(1, 150))
KEYS = st.one_of(FEW, RUNS, st.lists(RUNS, max_size=3).map(lambda runs: [key for run in runs for key in run]))
TIERS = st.sampled_from(list(Tier))
PLACES = st.sampled_from([tier for tier in Tier if tier is not Tier.GONE])


def sets(index: PrefixIndex | ReferenceIndex, node: int) -> dict[Tier, bytes]:
    return {tier: np.sort(np.frombuffer(keys, np.uint64)).tobytes() for tier, keys in index.snapshot(node)}


class SideBySide(RuleBasedStateMachine):
    """Applies each operation to both indexes, and checks that all query results agree."""

    operations = 0
    """The number of operations across all instances. benchmarks/index_operations.py runs until it is a million."""

    def __init__(self) -> None:
        super().__init__()
        self.core: PrefixIndex | ReferenceIndex = PrefixIndex()
        self.oracle: PrefixIndex | ReferenceIndex = ReferenceIndex()
        self.nodes: set[int] = set()

    @rule(node=NODES, keys=KEYS, tier=TIERS)
    def apply(self, node: int, keys: list[int], tier: Tier) -> None:
        self.nodes.add(node)
        packed = pack_keys(keys)
        assert self.core.apply(node, packed, tier) == self.oracle.apply(node, packed, tier)

    @rule(node=NODES, groups=st.lists(st.tuples(PLACES, KEYS), max_size=3))
    def replace(self, node: int, groups: list[tuple[Tier, list[int]]]) -> None:
        self.nodes.add(node)
        packed = [(tier, pack_keys(keys)) for tier, keys in groups]
        assert self.core.replace(node, packed) == self.oracle.replace(node, packed)

    @rule(node=NODES)
    def remove(self, node: int) -> None:
        assert self.core.remove_node(node) == self.oracle.remove_node(node)

    @rule(node=NODES, hidden=st.booleans())
    def hide(self, node: int, hidden: bool) -> None:
        self.core.hide(node, hidden)
        self.oracle.hide(node, hidden)

    @rule(chain=KEYS, beyond=st.booleans(), limit=st.integers(1, 6), start=NODES)
    def query(self, chain: list[int], beyond: bool, limit: int, start: int) -> None:
        packed = pack_keys(chain)
        assert self.core.match(packed, beyond=beyond) == self.oracle.match(packed, beyond=beyond)
        assert self.core.holders(packed, limit=limit, start=start) == self.oracle.holders(
            packed, limit=limit, start=start
        )
        assert self.core.contains_any(packed) == self.oracle.contains_any(packed)
        assert self.core.reach(packed) == self.oracle.reach(packed)
        assert self.core.presence(packed) == self.oracle.presence(packed)

    @invariant()
    def same_sets(self) -> None:
        SideBySide.operations += 1
        for node in self.nodes:
            assert self.core.count(node) == self.oracle.count(node)
            assert self.core.checksum(node) == self.oracle.checksum(node)
            assert sets(self.core, node) == sets(self.oracle, node)

    @invariant()
    def same_matches(self) -> None:
        for chain in (pack_keys(KEY_POOL), pack_keys(LONG)):
            assert self.core.match(chain, beyond=True) == self.oracle.match(chain, beyond=True)
