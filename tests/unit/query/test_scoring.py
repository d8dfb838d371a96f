"""Tests that nodes are credited with their own blocks, but not with blocks in shared storage."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from p2pkv.index.hashing import hbm_keys, pack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.query.prompts import PromptKeys
from p2pkv.query.scoring import holdings, query_prompts, score, weighted_scores
from p2pkv.query.types import ConductorHit
from p2pkv.types import Layout, NodeId, Tier

LAYOUT = Layout(model="m", revision="r", kv_dtype="f", block_tokens=16, block_bytes=100)
KEYS = pack_keys(range(1, 11))
ME, KEEPER = 5, 6


def cell(index: PrefixIndex) -> Any:
    nodes = {0: NodeId(ME), 1: NodeId(KEEPER)}
    card = SimpleNamespace(address=SimpleNamespace(host="10.0.0.5", port=1), layouts=[LAYOUT])
    peer = SimpleNamespace(
        node=NodeId(KEEPER), address=SimpleNamespace(host="10.0.0.6", port=1), age_ms=1.0, alive=True, card=card
    )
    return SimpleNamespace(
        node=ME,
        index=index,
        network=SimpleNamespace(slot_node=nodes.get, card=card, peers=lambda: [peer]),
        store=SimpleNamespace(layouts=lambda: [LAYOUT]),
    )


def test_shared_storage_is_not_credited_to_its_publisher() -> None:
    index = PrefixIndex()
    index.apply(0, KEYS[:24], Tier.DRAM)
    index.apply(1, KEYS[:8], Tier.DRAM)
    index.apply(1, KEYS[8:], Tier.SHARED)
    prompt = PromptKeys([LAYOUT], [KEYS])
    assert list(holdings(cell(index), prompt)) == [(KEEPER, 1, (0, 1, 0, 0)), (ME, 3, (0, 3, 0, 0))]
    assert weighted_scores(cell(index), [prompt]) == {"10.0.0.5:1": 2.4, "10.0.0.6:1": 0.8}
    first, second = score(cell(index), [prompt], tokens=None, candidates=None).candidates
    assert (first.node, first.depth, first.fetch_blocks, first.compute_tokens) == (str(NodeId(ME)), 3, 7, 0)
    assert (second.depth, second.fetch_blocks, second.compute_tokens) == (1, 9, 0)


def test_node_with_only_shared_blocks_is_not_a_holder() -> None:
    index = PrefixIndex()
    index.apply(1, KEYS, Tier.SHARED)
    prompt = PromptKeys([LAYOUT], [KEYS])
    assert list(holdings(cell(index), prompt)) == []
    assert [each.fetch_blocks for each in score(cell(index), [prompt], tokens=None, candidates=None).candidates] == [
        10,
        10,
    ]


def test_hbm_prefix_is_extended_by_the_agents_blocks() -> None:
    """Of ten blocks, 3 are in HBM, 2 to 5 in DRAM and the sixth on disk. Block 8 is in HBM, but after a gap."""
    index = PrefixIndex()
    in_hbm = hbm_keys(KEYS)
    index.apply(0, in_hbm[:24] + in_hbm[56:64], Tier.HBM)
    index.apply(0, KEYS[8:40], Tier.DRAM)
    index.apply(0, KEYS[40:48], Tier.SSD)
    index.apply(1, KEYS, Tier.DRAM)
    prompt = PromptKeys([LAYOUT], [KEYS])
    assert sorted(holdings(cell(index), prompt)) == [(ME, 6, (3, 2, 1, 0)), (KEEPER, 10, (0, 10, 0, 0))]
    assert query_prompts(cell(index), [prompt])["default"][str(NodeId(ME))] == ConductorHit(96, 48, {"0": 48}, 32, 16)
    found = {each.node: each for each in score(cell(index), [prompt], tokens=None, candidates=None).candidates}
    assert (found[str(NodeId(ME))].fetch_blocks, found[str(NodeId(ME))].compute_tokens) == (4, 0)


def test_blocks_only_in_hbm_cannot_be_fetched() -> None:
    index = PrefixIndex()
    index.apply(1, hbm_keys(KEYS), Tier.HBM)
    prompt = PromptKeys([LAYOUT], [KEYS])
    assert list(holdings(cell(index), prompt)) == [(KEEPER, 10, (10, 0, 0, 0))]
    mine, theirs = sorted(
        score(cell(index), [prompt], tokens=None, candidates=None).candidates, key=lambda each: each.node
    )
    assert (mine.fetch_blocks, mine.compute_tokens, theirs.compute_tokens) == (0, 160, 0)
    assert index.reach(KEYS) == 0 and not any(index.holders(KEYS)) and 1 not in index.contains_any(KEYS)
