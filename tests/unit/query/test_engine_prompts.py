"""Tests that queries by token ids find the blocks of SGLang and LMCache.

The vectors were made by the hash functions of SGLang 0.5.23 and LMCache 0.5.7, and the key functions of the connectors.
"""

from __future__ import annotations

import itertools
import json
from pathlib import Path
from typing import Any

import pytest

from p2pkv.errors import InvalidArgument
from p2pkv.gossip.mismatches import mismatches
from p2pkv.index.hashing import KEY_BYTES, index_keys
from p2pkv.index.key_recipe import LMCACHE, SGLANG, SGLANG_BIGRAMS, SGLANG_TOKENS, KeyRecipe
from p2pkv.index.prefix import PrefixIndex
from p2pkv.index.vllm_hashes import pack_tokens
from p2pkv.query import scoring
from p2pkv.query.engine_prompts import BLOCKS_MAX, RECIPES_MAX
from p2pkv.query.prompts import ResolvedQuery, resolve_hashes, resolve_tokens, select
from p2pkv.query.types import PromptQuery
from p2pkv.types import Layout, Tier
from tests.unit.query.holders import HOLDER, agent_with
from tests.unit.query.sglang_layouts import KV, MAMBA, PLAIN

VECTORS = json.loads((Path(__file__).parent / "vectors" / "engine_keys.json").read_text(encoding="utf-8"))
CASES = {case["name"]: case for case in VECTORS}
TOKENS = pack_tokens([(i * 2654435761 % 2**32) >> (i % 32) for i in range(2100)])

WINDOW = KV.replace(group=2, order="window")
INDEXER = KV.replace(group=4, order="indexer")
CHUNKS = PLAIN.replace(engine="lmcache/shapes", block_tokens=256)
KV_RECIPE = KeyRecipe(SGLANG, "served", 64, SGLANG_TOKENS).as_layout(KV)
CHUNKS_RECIPE = KeyRecipe(LMCACHE, "m", 256, "sha256", "00" * 8, dtype="bfloat16")


def ask(*layouts: Layout, model: str = "m", tokens: bytes = TOKENS, **fields: Any) -> ResolvedQuery:
    asked = PromptQuery(model=model, **fields)
    return resolve_tokens(select([layouts], asked)[0], tokens, asked)


def last_key(case: dict[str, Any], layout: Layout) -> bytes:
    return index_keys(layout.namespace, [bytes.fromhex(case["last_key"])])


@pytest.mark.parametrize("name", CASES)
def test_keys_equal_those_of_the_engines(name: str) -> None:
    case = CASES[name]
    recipe = KeyRecipe(**case["recipe"])
    layout = KV.replace(block_tokens=recipe.block_tokens) if recipe.scheme == SGLANG else CHUNKS
    [prompt] = ask(layout, recipe.as_layout(layout), **case["asked"]).prompts
    stored, keys = list(prompt.stored())[case["rank"]]
    assert (stored, len(keys) // KEY_BYTES, keys[-KEY_BYTES:]) == (layout, case["blocks"], last_key(case, layout))
    lead, lead_keys = prompt.lead
    assert (lead.namespace, lead.block_tokens) == (layout.namespace, recipe.block_tokens)
    assert (lead_keys == keys) == (case["rank"] == 0)


@pytest.mark.parametrize("name", ["sglang", "sglang bigram"])
def test_sglang_without_a_recipe_is_looked_up_with_both_algorithms(name: str) -> None:
    layout = KV.replace(block_tokens=CASES[name]["recipe"]["block_tokens"])
    assert last_key(CASES[name], layout) in [prompt.keys[0][-KEY_BYTES:] for prompt in ask(layout).prompts]


@pytest.mark.parametrize("count", [0, 1, 63])
def test_a_prompt_shorter_than_a_block_has_no_keys(count: int) -> None:
    question = ask(KV, CHUNKS, CHUNKS_RECIPE.as_layout(CHUNKS), tokens=pack_tokens([1] * count))
    assert [prompt.keys for prompt in question.prompts] == [(b"",)] * 3


@pytest.mark.parametrize(
    "pool", [MAMBA, WINDOW, MAMBA.replace(world=4, engine_format="sglang-0.5.23/(1, 1, 4)/arguments")]
)
def test_a_prefix_of_a_hybrid_model_ends_where_its_second_pool_has_a_page(pool: Layout) -> None:
    ranks = [pool.replace(rank=rank) for rank in range(pool.world)]
    agent = agent_with(KV, KV_RECIPE, *ranks, INDEXER)
    [prompt] = ask(KV, KV_RECIPE, *ranks, INDEXER).prompts
    stored = dict(prompt.stored())
    assert {layout: keys[-KEY_BYTES:] for layout, keys in stored.items()} == {
        layout: last_key(CASES["sglang"], layout) for layout in (KV, *ranks, INDEXER)
    }
    agent.index.apply(1, stored[KV], Tier.DRAM)
    for rank in ranks:
        assert not list(scoring.holdings(agent, prompt))
        agent.index.apply(1, stored[rank][9 * KEY_BYTES : 10 * KEY_BYTES], Tier.DRAM)
    assert list(scoring.holdings(agent, prompt)) == [(HOLDER, 10, (0, 10, 0, 0))]
    [candidate] = scoring.score(agent, [prompt], tokens=2100, candidates=None).candidates
    assert (candidate.fetch_blocks, candidate.compute_tokens) == (10 + pool.world, 2100 - 640)


@pytest.mark.parametrize("main", [KV, INDEXER], ids=["full attention", "only compressed pools"])
def test_a_prefix_needs_all_pages_of_its_window(main: Layout) -> None:
    window = WINDOW.replace(window_tokens=128)
    layouts = (main, window, window.replace(group=15), KeyRecipe(SGLANG, "served", 64, SGLANG_TOKENS).as_layout(window))
    agent = agent_with(*layouts)
    [prompt] = ask(*layouts, model="served").prompts
    stored = dict(prompt.stored())
    agent.index.apply(1, stored[main], Tier.DRAM)
    for page in (3, 4, 9):
        agent.index.apply(1, stored[window][page * KEY_BYTES : (page + 1) * KEY_BYTES], Tier.DRAM)
    assert list(scoring.holdings(agent, prompt)) == [(HOLDER, 5, (0, 5, 0, 0))]


def test_a_model_with_only_compressed_pools_uses_the_published_algorithm() -> None:
    page_tokens = CASES["sglang bigram"]["recipe"]["block_tokens"]
    window, compressed = (pool.replace(block_tokens=page_tokens) for pool in (WINDOW, INDEXER))
    recipe = KeyRecipe(SGLANG, "served", page_tokens, SGLANG_BIGRAMS).as_layout(window)
    [prompt] = ask(window, compressed, compressed.replace(group=13), recipe).prompts
    lead, keys = prompt.lead
    assert (lead, keys[-KEY_BYTES:]) == (compressed, last_key(CASES["sglang bigram"], compressed))


def test_hashes_are_looked_up_in_all_pools_of_sglang() -> None:
    asked = PromptQuery(model="m")
    caches, _ = select([[KV, MAMBA, INDEXER, KV_RECIPE]], asked)
    [prompt] = resolve_hashes(caches, [CASES["sglang"]["last_key"]], asked, PrefixIndex()).prompts
    assert prompt.keys == tuple(last_key(CASES["sglang"], pool) for pool in (KV, MAMBA))
    assert dict(prompt.stored())[INDEXER] == last_key(CASES["sglang"], INDEXER), "an eviction covers this pool too"


def test_engines_with_different_parallelism_keep_their_own_pools() -> None:
    engine_format = "sglang-0.5.23/(1, 1, 2)/arguments"
    wide = [pool.replace(world=2, engine_format=engine_format, block_bytes=4) for pool in (KV, WINDOW)]
    wide += [pool.replace(rank=1) for pool in wide]
    assert select([[KV, *wide, WINDOW]], PromptQuery(model="m"))[0] == [(KV, WINDOW), tuple(wide)]


ORDERS = {
    "linker": ("0a1b", "2c3d"),
    "layer_first": ("layer-major", "MambaPoolHost/layer_first/4e5f"),
    "page_first": ("MHATokenToKVPoolHost/page_first/6a7b", "MambaPoolHost/page_first/8c9d"),
}


@pytest.mark.parametrize("stages", [1, 2])
@pytest.mark.parametrize("names", list(itertools.combinations(ORDERS, 2)), ids="-".join)
def test_engines_that_differ_only_in_byte_order_keep_their_own_pools(names: tuple[str, str], stages: int) -> None:
    old, new = (
        tuple(
            pool.replace(order=f"{order}/from {16 * rank}", rank=rank, world=stages)
            for rank in range(stages)
            for pool, order in zip((KV, MAMBA), ORDERS[name], strict=True)
        )
        for name in names
    )
    assert select([[*old, *new]], PromptQuery(model="m"))[0] in ([old, new], [new, old])


def mamba_ranks(world: int) -> list[Layout]:
    engine_format = f"sglang-0.5.23/(1, 1, {world})/arguments"
    return [MAMBA.replace(engine_format=engine_format, world=world, rank=rank) for rank in range(world)]


@pytest.mark.parametrize(
    "states",
    [
        [[MAMBA.replace(order=f"MambaPoolHost/{name}/4e5f/from 0")] for name in ("layer_first", "page_first_direct")],
        [[MAMBA.replace(order=f"{shapes}/from 0")] for shapes in ("0a1b", "2c3d")],
        [mamba_ranks(2), mamba_ranks(4)],
    ],
    ids=["memory layout", "shapes", "tensor parallelism"],
)
def test_engines_that_share_their_main_pool_keep_their_own_state_pools(states: list[list[Layout]]) -> None:
    prompts = ask(KV, KV_RECIPE, INDEXER, *itertools.chain(*states)).prompts
    caches = {frozenset(dict(prompt.stored())) for prompt in prompts}
    assert caches == {frozenset((KV, INDEXER, *state)) for state in states}


def test_shared_heads_keep_their_state_pool_beside_an_engine_that_keeps_each_ranks_copy() -> None:
    states = mamba_ranks(2)
    copies = [KV.replace(engine_format=state.engine_format, world=2, rank=state.rank) for state in states]
    caches, _ = select([[KV, *states, *copies]], PromptQuery(model="m"))
    assert {frozenset(cache) for cache in caches} == {frozenset((KV, *states)), frozenset((*copies, *states))}


def test_a_replicated_main_pool_keeps_its_state_pool_beside_a_pipeline() -> None:
    stages = [KV.replace(engine_format="sglang-0.5.23/(2, 1, 1)/arguments", world=2, rank=rank) for rank in range(2)]
    assert (KV, *mamba_ranks(4)) in select([[KV, *mamba_ranks(4), *stages]], PromptQuery(model="m"))[0]


def test_the_served_name_selects_only_the_cache_that_is_served_under_it() -> None:
    known = [[KV, KV.replace(revision="other")], [KV_RECIPE]]
    assert select(known, PromptQuery(model="served")) == ([(KV,)], [])
    assert select(known, PromptQuery(model="served", tenant_id="other"))[0] == []
    assert select(known, PromptQuery(model="unknown"))[1][0].endswith("cached models: 'm'")


@pytest.mark.parametrize(
    ("layouts", "cause"),
    [
        ([PLAIN.replace(engine="sglang")], "cannot compute"),
        ([PLAIN.replace(engine="aibrix/id")], "cannot compute"),
        ([WINDOW, MAMBA], "only windows or states"),
        ([KV, KV_RECIPE.replace(hash_algo="sglang/future")], "algorithm is unknown"),
        ([CHUNKS], "has not published"),
        ([CHUNKS, CHUNKS_RECIPE._replace(problem="a random seed").as_layout(CHUNKS)], "a random seed"),
        ([CHUNKS, CHUNKS_RECIPE._replace(algorithm="md5").as_layout(CHUNKS)], "'md5' is not supported"),
        ([CHUNKS, CHUNKS_RECIPE._replace(scheme="future").as_layout(CHUNKS)], "format is unknown"),
        ([CHUNKS, CHUNKS_RECIPE._replace(seed="zz").as_layout(CHUNKS)], "not hexadecimal"),
        ([CHUNKS, CHUNKS_RECIPE._replace(seed="00").as_layout(CHUNKS)], "8 bytes"),
        (
            [CHUNKS, *(CHUNKS_RECIPE._replace(world=n + 1).as_layout(CHUNKS) for n in range(RECIPES_MAX + 1))],
            "different ways",
        ),
    ],
)
def test_unknown_keys_are_rejected_with_the_cause(layouts: list[Layout], cause: str) -> None:
    with pytest.raises(InvalidArgument, match=cause):
        ask(*layouts)


def test_the_work_for_one_token_pages_is_bounded() -> None:
    layout = KV.replace(block_tokens=1)
    question = ask(layout, KV_RECIPE.replace(cache_salt=f"{layout.namespace:016x}"), tokens=TOKENS * 40)
    assert len(question.prompts[0].keys[0]) == BLOCKS_MAX * KEY_BYTES
    assert "only the first" in question.notes[0]


def test_recipes_never_conflict_on_a_node_and_reveal_different_seeds_between_nodes() -> None:
    one, other = (CHUNKS_RECIPE._replace(seed=seed * 8).as_layout(CHUNKS) for seed in ("00", "01"))
    assert not one.problems()
    assert not one.conflicts(other)
    assert not one.conflicts(CHUNKS)
    assert not mismatches({"upgraded": [CHUNKS, one], "old": [CHUNKS]})
    [found] = mismatches({"a": [CHUNKS, one], "b": [CHUNKS, other]})
    assert "PYTHONHASHSEED" in found.advice


def test_a_recipe_with_a_problem_is_no_mismatch() -> None:
    unknown = CHUNKS_RECIPE._replace(algorithm="", seed="", problem="the adapter was added late")
    assert not mismatches({"a": [CHUNKS, CHUNKS_RECIPE.as_layout(CHUNKS)], "b": [CHUNKS, unknown.as_layout(CHUNKS)]})
