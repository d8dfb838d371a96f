"""Differential tests: the C++ index and the reference must give the same results after any operations."""

from __future__ import annotations

import random

import pytest
from hypothesis import settings

from p2pkv.index.hashing import pack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier
from p2pkv_benchmarks.index.reference import ReferenceIndex
from tests.unit.index.side_by_side import SideBySide, sets

pytestmark = pytest.mark.deep


TestSideBySide = SideBySide.TestCase
TestSideBySide.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)


@pytest.mark.parametrize("seed", range(4))
def test_core_matches_reference_while_growing_and_shrinking(seed: int) -> None:
    """Exercise bucket splits and merges, and pages that are filled, emptied, compacted and reused."""
    rng = random.Random(seed)
    core, oracle = PrefixIndex(), ReferenceIndex()
    chains = [[rng.getrandbits(64) for _ in range(200)] for _ in range(12)]
    for phase in range(3):
        for _ in range(120):
            node = rng.randrange(12)
            chain = rng.choice(chains)
            at = rng.randrange(200)
            run = pack_keys(chain[at : at + rng.choice((1, 16, 200))] if rng.random() < 0.5 else chain[: at + 1])
            # Phases 0 and 2 mostly store, phase 1 mostly drops: the table grows, shrinks and grows again.
            tier = Tier.GONE if rng.random() < (0.8 if phase == 1 else 0.2) else Tier(rng.randint(1, 4))
            assert core.apply(node, run, tier) == oracle.apply(node, run, tier)
            if rng.random() < 0.05:
                removed = rng.randrange(12)
                assert core.remove_node(removed) == oracle.remove_node(removed)
            if rng.random() < 0.1:
                prefix = pack_keys(rng.choice(chains)[: rng.choice((1, 50, 200))])
                assert core.match(prefix) == oracle.match(prefix)
        for chain in chains:
            packed = pack_keys(chain)
            assert core.match(packed, beyond=True) == oracle.match(packed, beyond=True)
            assert core.holders(packed, start=5) == oracle.holders(packed, start=5)
            assert core.reach(packed) == oracle.reach(packed)
            assert core.presence(packed) == oracle.presence(packed)
        for node in range(12):
            assert sets(core, node) == sets(oracle, node)
            assert core.checksum(node) == oracle.checksum(node)
