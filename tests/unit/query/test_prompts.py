"""Tests that prompt queries find the blocks that vLLM stored under its own keys, for each kind of layout."""

from __future__ import annotations

import json
import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pkv.errors import InvalidArgument
from p2pkv.index.hashing import index_keys
from p2pkv.index.vllm_hashes import VllmHasher, pack_tokens
from p2pkv.query import scoring
from p2pkv.query.prompts import KnownLayouts, ResolvedQuery, adapter_paths, resolve_hashes, resolve_tokens, select
from p2pkv.query.types import PromptQuery
from p2pkv.types import Layout, Tier
from tests.unit.query.holders import HOLDER, agent_with

VECTORS = json.loads((Path(__file__).parent / "vectors" / "vllm_layouts.json").read_text(encoding="utf-8"))
TOKENS = pack_tokens(VECTORS["tokens"])
CASES = {case["name"]: case for case in VECTORS["cases"]}
FOUND = dict(zip(CASES, [592, 512, 592, 576, 512, 576, 576, 592, 576], strict=True))
"""The expected hit for a 600-token prompt: the longest prefix that ends at a chunk boundary in every group."""


def layouts_of(case: dict[str, Any], **changes: Any) -> list[Layout]:
    """Return a test vector's layouts as the connector would register them."""
    none_hash = VllmHasher(case["algorithm"], case["seed"]).none_hash.hex()
    common = {"model": "m", "revision": "r", "kv_dtype": "f", "block_bytes": 8, "engine": "vllm"} | changes
    return [
        Layout(
            block_tokens=tokens, window_tokens=window, group=group, hash_block_tokens=case["hash_block_tokens"],
            hash_algo=case["algorithm"], hash_seed=none_hash, hash_lookahead_tokens=case["lookahead_tokens"], **common,
        )
        for group, (tokens, window) in enumerate(zip(case["block_tokens"], case["window_tokens"], strict=True))
    ]  # fmt: skip


def holding(case: dict[str, Any], *others: Layout, last_window_only: bool = False) -> Any:
    """Return a fake agent whose index lists a holder of all blocks that vLLM stored."""
    layouts = layouts_of(case)
    agent = agent_with(*layouts, *others)
    for layout, keys in zip(layouts, case["keys"], strict=True):
        end = FOUND[case["name"]] // layout.block_tokens
        first = max(0, end - -(-layout.window_tokens // layout.block_tokens)) if layout.window_tokens else 0
        kept = keys[first:end] if last_window_only else keys
        agent.index.apply(1, index_keys(layout.namespace, [bytes.fromhex(key) for key in kept]), Tier.DRAM)
    return agent


def query_of(case: dict[str, Any], **changes: Any) -> PromptQuery:
    lora = case["lora"] or {"name": None, "path": None}
    fields = {"model": "m", "lora_name": lora["name"], "lora_path": lora["path"], "cache_salt": case["cache_salt"]}
    return PromptQuery(**(fields | changes))


def by_tokens(agent: Any, query: PromptQuery) -> ResolvedQuery:
    return resolve_tokens(select(KnownLayouts(agent.store, agent.network).current(), query)[0], TOKENS, query)


def found(agent: Any, question: ResolvedQuery) -> int:
    """Return the number of matched tokens in the response of ``/query``."""
    answer = scoring.query_prompts(agent, question.prompts)
    hits = answer.get("default", {})
    assert set(hits) <= {str(HOLDER)}
    if not hits:
        return 0
    hit = hits[str(HOLDER)]
    assert hit.longest_matched == hit.CPU, "all of it is in DRAM"
    return hit.longest_matched


@pytest.mark.parametrize("last_window_only", [False, True])
@pytest.mark.parametrize("name", CASES)
def test_tokens_find_all_that_vllm_has_stored(name: str, last_window_only: bool) -> None:
    case = CASES[name]
    agent = holding(case, last_window_only=last_window_only)
    question = by_tokens(agent, query_of(case))
    assert (found(agent, question), question.notes) == (FOUND[name], [])
    [row] = scoring.score(agent, question.prompts, tokens=600, candidates=None).candidates
    assert (row.depth, row.compute_tokens) == (0, 600 - FOUND[name]), "this node can get them from the holder"
    kept = sum(row.bit_count() for row in _needed(question, FOUND[name]))
    assert row.fetch_blocks == kept and row.fetch_bytes == 8 * kept


def _needed(question: ResolvedQuery, tokens: int) -> list[int]:
    from p2pkv.query.kv_groups import needed

    return [needed(layout, tokens) for layout in question.prompts[0].groups]


@pytest.mark.parametrize("name", [name for name, case in CASES.items() if not case["lookahead_tokens"]])
def test_an_engines_own_block_hashes_find_it_too(name: str) -> None:
    case = CASES[name]
    agent = holding(case)
    query = query_of(case)
    hasher = VllmHasher(case["algorithm"], case["seed"])
    lora = case["lora"] and SimpleNamespace(**case["lora"])
    hashes = hasher.block_hashes(VECTORS["tokens"], 16, lora=lora, cache_salt=case["cache_salt"])
    caches, _ = select(KnownLayouts(agent.store, agent.network).current(), query)
    for block_size in (None, 16):
        query.block_size = block_size
        question = resolve_hashes(caches, [each.hex() for each in hashes], query, agent.index)
        assert found(agent, question) == FOUND[name]


def test_chunk_hashes_are_recognized() -> None:
    case = CASES["chunks of 256 tokens, hashed by 16"]
    agent = holding(case)
    query = query_of(case)
    caches, _ = select(KnownLayouts(agent.store, agent.network).current(), query)
    assert found(agent, resolve_hashes(caches, case["keys"][0], query, agent.index)) == 512


def test_kv_event_integers_match_the_same_blocks_as_hashes() -> None:
    case = CASES["plain"]
    agent, query = holding(case), query_of(case)
    [layout] = layouts_of(case)
    numbers = [int(key[-16:], 16) for key in case["keys"][0]]
    question = resolve_hashes([(layout,)], numbers, query, agent.index)
    assert (found(agent, question), question.notes) == (592, [])
    other = layout.replace(engine="mine", hash_algo="")
    [note] = resolve_hashes([(other,)], numbers, query, agent.index).notes
    assert "hexadecimal" in note


def test_a_group_without_its_window_is_no_hit() -> None:
    case = CASES["the first group is a sliding window, as in gpt-oss and Gemma 3"]
    agent = holding(case)
    window = layouts_of(case)[0]
    gone = [bytes.fromhex(key) for key in case["keys"][0][30:]]
    agent.index.apply(1, index_keys(window.namespace, gone), Tier.GONE)
    assert found(agent, by_tokens(agent, query_of(case))) == 480


def test_adapter_with_unknown_path_is_rejected() -> None:
    case = CASES["an adapter"]
    with pytest.raises(InvalidArgument, match="path of the LoRA adapter") as refused:
        by_tokens(holding(case), query_of(case, lora_path=None))
    assert "lora_path" in refused.value.hint


def test_adapter_path_can_come_from_the_settings() -> None:
    case = CASES["an adapter"]
    agent, query = holding(case), query_of(case, lora_path=None)
    paths = adapter_paths(["sql=/old/sql", "sql=/adapters/sql", "other=/x"])
    question = resolve_tokens(
        select(KnownLayouts(agent.store, agent.network).current(), query)[0], TOKENS, query, paths=paths
    )
    assert found(agent, question) == FOUND["an adapter"]


def test_unhashable_cache_is_skipped_with_a_note() -> None:
    case = CASES["plain"]
    [layout] = layouts_of(case)
    sglang = layout.replace(engine="sglang", hash_algo="sglang", hash_seed="")
    agent = holding(case, sglang)
    question = by_tokens(agent, query_of(case))
    assert found(agent, question) == FOUND["plain"]
    [note] = question.notes
    assert "sglang" in note
    with pytest.raises(InvalidArgument, match="sglang"):
        by_tokens(agent_with(sglang), query_of(case))


def test_unknown_model_note_lists_the_cached_models() -> None:
    caches, [note] = select([layouts_of(CASES["plain"])], PromptQuery(model="mm"))
    assert caches == [] and "'m'" in note


@pytest.mark.parametrize(
    ("path", "name"),
    [("/models/m", "m"), ("./m/", "m"), ("/home/u/.cache/huggingface/hub/models--org--m/snapshots/0a1b/", "org/m")],
)
def test_a_model_may_be_named_by_its_path_as_its_engine_was(path: str, name: str) -> None:
    [layout] = layouts_of(CASES["plain"], model=name)
    assert select([[layout]], PromptQuery(model=path)) == ([(layout,)], [])


def test_engines_with_different_blocks_are_separate_caches() -> None:
    [small] = layouts_of(CASES["plain"])
    large = small.replace(block_tokens=64)
    caches, _ = select([[small, large]], PromptQuery(model="m"))
    assert caches == [(small,), (large,)]


def test_peer_layouts_are_cached_until_a_peer_changes() -> None:
    [layout] = layouts_of(CASES["plain"])
    agent, query = agent_with(), 0

    def peers() -> list[Any]:
        nonlocal query
        query += 1
        return [SimpleNamespace(alive=True, card=SimpleNamespace(layouts=[layout]))] * 1_000

    agent.network.peers = peers
    known = KnownLayouts(agent.store, agent.network)
    assert known.current() == known.current() == [[], (layout,)]
    agent.network.changes += 1
    known.current()
    assert query == 2


@pytest.mark.parametrize("kept", [8, 40], ids=["in other orders", "in other combinations"])
def test_layouts_that_many_peers_keep_are_listed_once(kept: int) -> None:
    layouts = [layouts_of(CASES["plain"], tenant=f"team-{number}")[0] for number in range(kept)]
    agent, rng = agent_with(), random.Random(1)
    cards = [SimpleNamespace(layouts=rng.sample(layouts, 8)) for _ in range(1_000)]
    agent.network.peers = lambda: [SimpleNamespace(alive=True, card=card) for card in cards]
    known = KnownLayouts(agent.store, agent.network).current()
    assert sum(map(len, known)) == kept
    assert select(known, PromptQuery(model="m", tenant_id="team-3")) == ([(layouts[3],)], [])


def test_groups_of_one_engine_stay_together_in_any_order() -> None:
    groups = next(layouts_of(case) for case in CASES.values() if len(case["block_tokens"]) > 1)
    agent, cards = agent_with(), [SimpleNamespace(layouts=each) for each in (groups, groups[::-1])]
    agent.network.peers = lambda: [SimpleNamespace(alive=True, card=card) for card in cards]
    known = KnownLayouts(agent.store, agent.network).current()
    assert sum(map(len, known)) == len(groups)
    assert select(known, PromptQuery(model="m")) == ([tuple(groups)], [])
