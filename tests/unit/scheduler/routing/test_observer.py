"""Tests of the router's prefix lookups in its copy of the index."""

from __future__ import annotations

from collections import Counter

import pytest

from p2pkv.index.hashing import KEY_BYTES, hbm_keys
from p2pkv.index.vllm_hashes import pack_tokens
from p2pkv.query.types import PromptQuery
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.engines.load import EngineLoad
from p2pkv.scheduler.plugins import Request
from p2pkv.scheduler.policy.pipeline import RoutingPolicy
from p2pkv.scheduler.routing.placement import ordered
from p2pkv.types import Tier
from p2pkv_benchmarks.route.pick_cost import BLOCK_TOKENS, ENGINES, StubObserver

TOKENS = list(range(64 * BLOCK_TOKENS))
ASKED = PromptQuery(model="m")


@pytest.fixture
def cell() -> StubObserver:
    return StubObserver(TOKENS)


def test_match_lists_each_nodes_prefix(cell: StubObserver) -> None:
    keys = cell.prompt.keys[0]
    for slot in range(1, ENGINES + 1):
        cell.index.remove_node(slot)
    for slot, blocks in (1, 3), (2, 7), (3, 5):
        cell.index.apply(slot, keys[: KEY_BYTES * blocks], Tier.DRAM)
    cell.index.apply(3, keys[:KEY_BYTES], Tier.HBM)
    found = cell.lookup(ASKED, pack_tokens(TOKENS))
    assert (found.reach, len(found.keys), found.block_tokens) == (7, 64, BLOCK_TOKENS)
    assert found.nodes == {3: (7, (0, 7, 0, 0)), 4: (5, (1, 4, 0, 0)), 2: (3, (0, 3, 0, 0))}
    assert found.holder == 3


def test_shared_storage_is_not_credited_to_a_node(cell: StubObserver) -> None:
    keys = cell.prompt.keys[0]
    for slot in range(1, ENGINES + 1):
        cell.index.remove_node(slot)
    cell.index.apply(1, keys[: KEY_BYTES * 4], Tier.DRAM)
    cell.index.apply(1, keys[KEY_BYTES * 4 :], Tier.SHARED)
    cell.index.apply(2, keys[: KEY_BYTES * 9], Tier.DRAM)
    found = cell.lookup(ASKED, pack_tokens(TOKENS))
    assert found.reach == 64
    assert found.nodes == {3: (9, (0, 9, 0, 0)), 2: (4, (0, 4, 0, 0))}
    assert found.holder == 3


def test_requests_go_where_an_engine_has_them_in_hbm(cell: StubObserver) -> None:
    """Blocks that are only in HBM cannot be pulled, so the other engines would have to recompute them."""
    keys = cell.prompt.keys[0]
    for slot in range(1, ENGINES + 1):
        cell.index.remove_node(slot)
    cell.index.apply(7, hbm_keys(keys[: KEY_BYTES * 40]), Tier.HBM)
    cell.index.apply(7, keys[KEY_BYTES * 40 : KEY_BYTES * 50], Tier.DRAM)
    cell.index.apply(9, keys[: KEY_BYTES * 20], Tier.DRAM)
    found = cell.lookup(ASKED, pack_tokens(TOKENS))
    assert found.reach == 20
    assert found.nodes == {8: (50, (40, 10, 0, 0)), 10: (20, (0, 20, 0, 0))}
    engines = [Endpoint(f"http://engine-{node}:8000", node) for node in (8, 9, 10)]
    order = ordered(RoutingPolicy(), engines, Request("m", len(TOKENS), len(found.keys)), found)
    assert order[0].endpoint.node == 8 and order[0].local == 50 * BLOCK_TOKENS


def test_unknown_model_has_no_match(cell: StubObserver) -> None:
    assert cell.lookup(PromptQuery(model="other"), pack_tokens(TOKENS)).keys == ()


def held_by_all(cell: StubObserver, nodes: int) -> list[Endpoint]:
    """Return one engine with ten running requests on each of ``nodes`` nodes, which all hold the whole prompt."""
    for slot in range(1, nodes + 1):
        cell.index.apply(slot, cell.prompt.keys[0], Tier.DRAM)
    engines = [Endpoint(f"http://engine-{slot}:8000", slot + 1) for slot in range(1, nodes + 1)]
    for each in engines:
        each.load = EngineLoad(running=10)
    return engines


@pytest.mark.parametrize("in_hbm", [False, True])
def test_every_holder_of_a_common_prefix_is_priced_with_it(cell: StubObserver, in_hbm: bool) -> None:
    engines = held_by_all(cell, 640)
    if in_hbm:
        cell.index.apply(1, hbm_keys(cell.prompt.keys[0]), Tier.HBM)
    engines[-1].load = EngineLoad()
    order = ordered(RoutingPolicy(), engines, Request("m", len(TOKENS), 64), cell.lookup(ASKED, pack_tokens(TOKENS)))
    assert order[0].endpoint is engines[-1]
    assert {each.local for each in order} == {len(TOKENS)}


def test_equal_holders_share_the_requests(cell: StubObserver) -> None:
    engines, request = held_by_all(cell, 640), Request("m", len(TOKENS), 64)
    found = cell.lookup(ASKED, pack_tokens(TOKENS))
    went = Counter(ordered(RoutingPolicy(), engines, request, found)[0].endpoint for _ in range(200))
    assert len(went) > 100 and max(went.values()) < 10


def test_pulls_are_priced_at_any_of_the_equal_holders(cell: StubObserver) -> None:
    held_by_all(cell, 640)
    assert len({cell.lookup(ASKED, pack_tokens(TOKENS)).holder for _ in range(50)}) > 20
