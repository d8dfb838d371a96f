"""What the router knows of a prompt."""

from __future__ import annotations

import pytest

from p2pkv.agent.http_types import Asked
from p2pkv.bench.route_pick import BLOCK_TOKENS, ENGINES, Cell
from p2pkv.index.hashing import KEY_BYTES, hbm_keys
from p2pkv.index.vllm_hashes import pack_tokens
from p2pkv.scheduler.choice import ordered
from p2pkv.scheduler.endpoint import Endpoint
from p2pkv.scheduler.plugins import Request
from p2pkv.scheduler.policy import Policy
from p2pkv.types import Tier

TOKENS = list(range(64 * BLOCK_TOKENS))
ASKED = Asked(model="m")


@pytest.fixture
def cell() -> Cell:
    return Cell(TOKENS)


def test_nodes_come_with_what_they_have_the_longest_first(cell: Cell) -> None:
    keys = cell.prompt.keys[0]
    for slot in range(1, ENGINES + 1):
        cell.index.remove_node(slot)
    for slot, blocks in (1, 3), (2, 7), (3, 5):
        cell.index.apply(slot, keys[: KEY_BYTES * blocks], Tier.DRAM)
    cell.index.apply(3, keys[:KEY_BYTES], Tier.HBM)
    found = cell.look(ASKED, pack_tokens(TOKENS))
    assert (found.reach, len(found.keys), found.block_tokens) == (7, 64, BLOCK_TOKENS)
    assert list(found.nodes.items()) == [(3, (7, (0, 7, 0, 0))), (4, (5, (1, 4, 0, 0))), (2, (3, (0, 3, 0, 0)))]


def test_what_lies_in_shared_storage_is_no_nodes_own(cell: Cell) -> None:
    keys = cell.prompt.keys[0]
    for slot in range(1, ENGINES + 1):
        cell.index.remove_node(slot)
    cell.index.apply(1, keys[: KEY_BYTES * 4], Tier.DRAM)
    cell.index.apply(1, keys[KEY_BYTES * 4 :], Tier.SHARED)
    cell.index.apply(2, keys[: KEY_BYTES * 9], Tier.DRAM)
    found = cell.look(ASKED, pack_tokens(TOKENS))
    assert found.reach == 64
    assert list(found.nodes.items()) == [(3, (9, (0, 9, 0, 0))), (2, (4, (0, 4, 0, 0)))]


def test_requests_go_where_an_engine_has_them_in_hbm(cell: Cell) -> None:
    """What only HBM has is not to be pulled, so the others would have to compute it."""
    keys = cell.prompt.keys[0]
    for slot in range(1, ENGINES + 1):
        cell.index.remove_node(slot)
    cell.index.apply(7, hbm_keys(keys[: KEY_BYTES * 40]), Tier.HBM)
    cell.index.apply(7, keys[KEY_BYTES * 40 : KEY_BYTES * 50], Tier.DRAM)
    cell.index.apply(9, keys[: KEY_BYTES * 20], Tier.DRAM)
    found = cell.look(ASKED, pack_tokens(TOKENS))
    assert found.reach == 20
    assert list(found.nodes.items()) == [(8, (50, (40, 10, 0, 0))), (10, (20, (0, 20, 0, 0)))]
    engines = [Endpoint(f"http://engine-{node}:8000", node) for node in (8, 9, 10)]
    order = ordered(Policy(), engines, Request("m", len(TOKENS), len(found.keys)), found)
    assert order[0].endpoint.node == 8 and order[0].local == 50 * BLOCK_TOKENS


def test_of_an_unknown_model_nothing_is_known(cell: Cell) -> None:
    assert cell.look(Asked(model="other"), pack_tokens(TOKENS)).keys == ()
