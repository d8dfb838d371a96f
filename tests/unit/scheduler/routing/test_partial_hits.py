"""Routers and the query API count a hit that ends inside a block as its engine does."""

from __future__ import annotations

from typing import cast

import pytest

from p2pkv.index import _core
from p2pkv.index.hashing import KEY_BYTES, unpack_keys
from p2pkv.index.vllm_hashes import pack_tokens
from p2pkv.query.kv_groups import PAGED_ENGINE, PromptKeys
from p2pkv.query.prompts import resolve_tokens
from p2pkv.query.scoring import IndexedCell, query_prompts
from p2pkv.query.types import PromptQuery
from p2pkv.scheduler.routing.continuation import _is_intact
from p2pkv.types import Layout, Tier
from p2pkv_benchmarks.route.pick_cost import ENGINES, StubObserver

UNIT, BLOCK = 128, 12_288
ATTENTION = Layout(
    model="m",
    revision="r",
    kv_dtype="fp8",
    block_tokens=BLOCK,
    block_bytes=BLOCK * 64,
    hash_algo="sha256",
    hash_block_tokens=UNIT,
    engine=PAGED_ENGINE,
)
STATE = ATTENTION.replace(group=1, block_tokens=BLOCK // 8, window_tokens=1)
TOKENS = 3 * BLOCK + 5_000
LAST_TURN = 3 * BLOCK + 30 * UNIT
WHOLE_BLOCKS = (BLOCK, 2 * BLOCK, 3 * BLOCK)


def keys_of(tokens: int, groups: tuple[Layout, ...] = (ATTENTION, STATE)) -> PromptKeys:
    [prompt] = resolve_tokens([groups], pack_tokens(list(range(tokens))), PromptQuery(model="m")).prompts
    return prompt


PROMPT = keys_of(TOKENS)


@pytest.fixture
def cell() -> StubObserver:
    observer = StubObserver([])
    for slot in range(1, ENGINES + 1):
        observer.index.remove_node(slot)
    return observer


def page_keys(group: int, ends: tuple[int, ...]) -> bytes:
    return b"".join(PROMPT.unit_keys[group][: end // UNIT * KEY_BYTES][-KEY_BYTES:] for end in ends)


def store(cell: StubObserver, slot: int, pages: tuple[int, ...], states: tuple[int, ...], tier: Tier) -> None:
    cell.index.apply(slot, page_keys(0, pages) + page_keys(1, states), tier)


def test_each_node_is_credited_up_to_its_last_state_that_a_page_covers(cell: StubObserver) -> None:
    store(cell, 1, (*WHOLE_BLOCKS, LAST_TURN), (3 * BLOCK, LAST_TURN), Tier.HBM)
    store(cell, 2, WHOLE_BLOCKS, (3 * BLOCK, LAST_TURN), Tier.DRAM)
    store(cell, 3, WHOLE_BLOCKS, (2 * BLOCK + UNIT,), Tier.DRAM)
    store(cell, 4, (*WHOLE_BLOCKS[1:], LAST_TURN), (LAST_TURN,), Tier.DRAM)
    match = cell.match([PROMPT])
    assert match.reach * match.block_tokens == LAST_TURN
    assert match.nodes == {2: (318, (318, 0, 0, 0)), 3: (288, (0, 288, 0, 0)), 4: (193, (0, 193, 0, 0))}
    assert match.token_bytes == 64
    assert match.checkpoint == 3 * BLOCK // UNIT  # prompts that differ only in their last block share that state
    [hits] = query_prompts(cast(IndexedCell, cell), [PROMPT]).values()
    assert [hit.longest_matched for hit in hits.values()] == [LAST_TURN, 3 * BLOCK, 2 * BLOCK + UNIT]


def test_last_page_counts_for_its_own_tier(cell: StubObserver) -> None:
    store(cell, 1, WHOLE_BLOCKS, (), Tier.DRAM)
    store(cell, 1, (LAST_TURN + UNIT,), (LAST_TURN,), Tier.SSD)
    assert cell.match([PROMPT]).nodes == {2: (318, (0, 288, 30, 0))}


def test_hit_leaves_the_last_token_to_compute(cell: StubObserver) -> None:
    store(cell, 1, (*WHOLE_BLOCKS, LAST_TURN), (3 * BLOCK, LAST_TURN), Tier.DRAM)
    assert cell.match([keys_of(LAST_TURN)]).reach * UNIT == 3 * BLOCK
    assert cell.match([keys_of(LAST_TURN + 1)]).reach * UNIT == LAST_TURN


def test_continued_prompt_is_intact_without_its_superseded_last_page(cell: StubObserver) -> None:
    store(cell, 1, WHOLE_BLOCKS[:2], (), Tier.DRAM)
    assert not _is_intact(cell.match([PROMPT.prefix(LAST_TURN)], continued=True))
    store(cell, 1, WHOLE_BLOCKS, (), Tier.DRAM)
    assert _is_intact(cell.match([PROMPT.prefix(LAST_TURN)], continued=True))


def test_whole_blocks_of_a_sampled_node_are_still_inferred(cell: StubObserver) -> None:
    prompt = keys_of(40 * BLOCK + 1)
    announced, _ = _core.split_sample(prompt.keys[0], 4.0)
    cell.index.set_sampling(1, 4.0, Tier.DRAM)
    cell.index.apply(1, announced, Tier.DRAM)
    blocks = cell.index.reach(prompt.keys[0], infer=True)
    assert blocks > len(announced) // KEY_BYTES
    assert cell.match([prompt], continued=True).nodes[2][0] * UNIT == blocks * BLOCK


def test_evicting_a_prompt_names_its_partial_blocks() -> None:
    for group, (layout, keys) in enumerate(PROMPT.stored()):
        assert layout == PROMPT.groups[group]
        assert set(unpack_keys(keys)) >= set(unpack_keys(page_keys(group, (*WHOLE_BLOCKS, LAST_TURN))))


@pytest.mark.parametrize(
    "groups",
    [
        (ATTENTION,),
        (ATTENTION, STATE.replace(window_tokens=4_096)),
        (ATTENTION.replace(engine="vllm"), STATE.replace(engine="vllm")),
        (ATTENTION.replace(block_tokens=UNIT), STATE.replace(block_tokens=UNIT)),
    ],
    ids=["dense", "window", "offloading connector", "no smaller unit"],
)
def test_other_caches_are_counted_in_blocks(groups: tuple[Layout, ...]) -> None:
    prompt = keys_of(1_000, groups)
    assert prompt.in_units() is prompt
