"""Questions about prompts find what vLLM's engines have stored under their own keys, for each kind of layout."""

from __future__ import annotations

import json
import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pkv.agent import query
from p2pkv.agent.http_types import Asked
from p2pkv.agent.prompts import KnownLayouts, Question, adapter_paths, of_hashes, of_tokens, select
from p2pkv.errors import InvalidArgument
from p2pkv.index.hashing import index_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.index.vllm_hashes import VllmHasher, pack_tokens
from p2pkv.types import Layout, NodeId, Tier

VECTORS = json.loads((Path(__file__).parent / "vectors" / "vllm_layouts.json").read_text(encoding="utf-8"))
TOKENS = pack_tokens(VECTORS["tokens"])
CASES = {case["name"]: case for case in VECTORS["cases"]}
FOUND = dict(zip(CASES, [592, 512, 592, 576, 512, 576, 576, 592, 576], strict=True))
"""Of 600 tokens: full chunks, where every group has one that ends."""
HOLDER = NodeId(7)


def layouts_of(case: dict[str, Any], **changes: Any) -> list[Layout]:
    """As the connector tells them."""
    none_hash = VllmHasher(case["algorithm"], case["seed"]).none_hash.hex()
    common = {"model": "m", "revision": "r", "kv_dtype": "f", "block_bytes": 8, "engine": "vllm"} | changes
    return [
        Layout(
            block_tokens=tokens, window_tokens=window, group=group, hash_block_tokens=case["hash_block_tokens"],
            hash_algo=case["algorithm"], hash_seed=none_hash, hash_lookahead_tokens=case["lookahead_tokens"], **common,
        )
        for group, (tokens, window) in enumerate(zip(case["block_tokens"], case["window_tokens"], strict=True))
    ]  # fmt: skip


def agent_with(*layouts: Layout) -> Any:
    """What questions need of an agent; node 1 of its index is HOLDER."""
    return SimpleNamespace(
        index=PrefixIndex(),
        node=1,
        store=SimpleNamespace(layouts=lambda: list(layouts)),
        network=SimpleNamespace(slot_node={0: NodeId(1), 1: HOLDER}.get, peers=tuple, changes=0),
    )


def holding(case: dict[str, Any], *others: Layout, last_window_only: bool = False) -> Any:
    """An agent that knows a holder of all that vLLM has stored."""
    layouts = layouts_of(case)
    agent = agent_with(*layouts, *others)
    for layout, keys in zip(layouts, case["keys"], strict=True):
        end = FOUND[case["name"]] // layout.block_tokens
        first = max(0, end - -(-layout.window_tokens // layout.block_tokens)) if layout.window_tokens else 0
        kept = keys[first:end] if last_window_only else keys
        agent.index.apply(1, index_keys(layout.namespace, [bytes.fromhex(key) for key in kept]), Tier.DRAM)
    return agent


def asked_of(case: dict[str, Any], **changes: Any) -> Asked:
    lora = case["lora"] or {"name": None, "path": None}
    fields = {"model": "m", "lora_name": lora["name"], "lora_path": lora["path"], "cache_salt": case["cache_salt"]}
    return Asked(**(fields | changes))


def by_tokens(agent: Any, asked: Asked) -> Question:
    return of_tokens(select(KnownLayouts(agent.store, agent.network).now(), asked)[0], TOKENS, asked)


def found(agent: Any, question: Question) -> int:
    """Tokens, by the answer of ``/query``."""
    answer = query.query_prompts(agent, question.prompts)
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
    question = by_tokens(agent, asked_of(case))
    assert (found(agent, question), question.notes) == (FOUND[name], [])
    [row] = query.score(agent, question.prompts, tokens=600, candidates=None).candidates
    assert (row.depth, row.compute_tokens) == (0, 600 - FOUND[name]), "this node can get them from the holder"
    kept = sum(row.bit_count() for row in _needed(question, FOUND[name]))
    assert row.fetch_blocks == kept and row.fetch_bytes == 8 * kept


def _needed(question: Question, tokens: int) -> list[int]:
    from p2pkv.agent.hybrid import needed

    return [needed(layout, tokens) for layout in question.prompts[0].groups]


@pytest.mark.parametrize("name", [name for name, case in CASES.items() if not case["lookahead_tokens"]])
def test_an_engines_own_block_hashes_find_it_too(name: str) -> None:
    case = CASES[name]
    agent = holding(case)
    asked = asked_of(case)
    hasher = VllmHasher(case["algorithm"], case["seed"])
    lora = case["lora"] and SimpleNamespace(**case["lora"])
    hashes = hasher.block_hashes(VECTORS["tokens"], 16, lora=lora, cache_salt=case["cache_salt"])
    caches, _ = select(KnownLayouts(agent.store, agent.network).now(), asked)
    for block_size in (None, 16):
        asked.block_size = block_size
        question = of_hashes(caches, [each.hex() for each in hashes], asked, agent.index)
        assert found(agent, question) == FOUND[name]


def test_hashes_of_whole_chunks_are_taken_for_what_they_are() -> None:
    case = CASES["chunks of 256 tokens, hashed by 16"]
    agent = holding(case)
    asked = asked_of(case)
    caches, _ = select(KnownLayouts(agent.store, agent.network).now(), asked)
    assert found(agent, of_hashes(caches, case["keys"][0], asked, agent.index)) == 512


def test_the_integers_of_vllms_events_find_what_its_hashes_find() -> None:
    case = CASES["plain"]
    agent, asked = holding(case), asked_of(case)
    [layout] = layouts_of(case)
    numbers = [int(key[-16:], 16) for key in case["keys"][0]]
    question = of_hashes([(layout,)], numbers, asked, agent.index)
    assert (found(agent, question), question.notes) == (592, [])
    other = layout.replace(engine="mine", hash_algo="")
    [note] = of_hashes([(other,)], numbers, asked, agent.index).notes
    assert "hexadecimal" in note


def test_a_group_without_its_window_is_no_hit() -> None:
    case = CASES["the first group is a sliding window, as in gpt-oss and Gemma 3"]
    agent = holding(case)
    window = layouts_of(case)[0]
    gone = [bytes.fromhex(key) for key in case["keys"][0][30:]]
    agent.index.apply(1, index_keys(window.namespace, gone), Tier.GONE)
    assert found(agent, by_tokens(agent, asked_of(case))) == 480


def test_an_adapter_whose_path_is_not_known_is_refused_and_not_answered_with_nothing() -> None:
    case = CASES["an adapter"]
    with pytest.raises(InvalidArgument, match="path of an adapter") as refused:
        by_tokens(holding(case), asked_of(case, lora_path=None))
    assert "lora_path" in refused.value.hint


def test_an_adapters_path_may_be_known_to_the_agent() -> None:
    case = CASES["an adapter"]
    agent, asked = holding(case), asked_of(case, lora_path=None)
    paths = adapter_paths(["sql=/old/sql", "sql=/adapters/sql", "other=/x"])
    question = of_tokens(select(KnownLayouts(agent.store, agent.network).now(), asked)[0], TOKENS, asked, paths=paths)
    assert found(agent, question) == FOUND["an adapter"]


def test_what_cannot_be_hashed_is_left_out_and_named() -> None:
    case = CASES["plain"]
    [layout] = layouts_of(case)
    sglang = layout.replace(engine="sglang", hash_algo="sglang", hash_seed="")
    agent = holding(case, sglang)
    question = by_tokens(agent, asked_of(case))
    assert found(agent, question) == FOUND["plain"]
    [note] = question.notes
    assert "sglang" in note
    with pytest.raises(InvalidArgument, match="sglang"):
        by_tokens(agent_with(sglang), asked_of(case))


def test_a_misspelt_model_is_told_which_there_are() -> None:
    caches, [note] = select([layouts_of(CASES["plain"])], Asked(model="mm"))
    assert caches == [] and "'m'" in note


@pytest.mark.parametrize(
    ("path", "name"),
    [("/models/m", "m"), ("./m/", "m"), ("/home/u/.cache/huggingface/hub/models--org--m/snapshots/0a1b/", "org/m")],
)
def test_a_model_may_be_named_by_its_path_as_its_engine_was(path: str, name: str) -> None:
    [layout] = layouts_of(CASES["plain"], model=name)
    assert select([[layout]], Asked(model=path)) == ([(layout,)], [])


def test_engines_that_differ_in_their_blocks_are_not_groups_of_one() -> None:
    [small] = layouts_of(CASES["plain"])
    large = small.replace(block_tokens=64)
    caches, _ = select([[small, large]], Asked(model="m"))
    assert caches == [(small,), (large,)]


def test_layouts_of_peers_are_gathered_again_only_when_a_peer_has_changed() -> None:
    [layout] = layouts_of(CASES["plain"])
    agent, asked = agent_with(), 0

    def peers() -> list[Any]:
        nonlocal asked
        asked += 1
        return [SimpleNamespace(alive=True, card=SimpleNamespace(layouts=[layout]))] * 1_000

    agent.network.peers = peers
    known = KnownLayouts(agent.store, agent.network)
    assert known.now() == known.now() == [[], (layout,)]
    agent.network.changes += 1
    known.now()
    assert asked == 2


@pytest.mark.parametrize("kept", [8, 40], ids=["in other orders", "in other combinations"])
def test_layouts_that_many_peers_keep_are_listed_once(kept: int) -> None:
    layouts = [layouts_of(CASES["plain"], tenant=f"team-{number}")[0] for number in range(kept)]
    agent, rng = agent_with(), random.Random(1)
    cards = [SimpleNamespace(layouts=rng.sample(layouts, 8)) for _ in range(1_000)]
    agent.network.peers = lambda: [SimpleNamespace(alive=True, card=card) for card in cards]
    known = KnownLayouts(agent.store, agent.network).now()
    assert sum(map(len, known)) == kept
    assert select(known, Asked(model="m", tenant_id="team-3")) == ([(layouts[3],)], [])


def test_groups_of_one_engine_stay_together_in_whatever_order_peers_tell_them() -> None:
    groups = next(layouts_of(case) for case in CASES.values() if len(case["block_tokens"]) > 1)
    agent, cards = agent_with(), [SimpleNamespace(layouts=each) for each in (groups, groups[::-1])]
    agent.network.peers = lambda: [SimpleNamespace(alive=True, card=card) for card in cards]
    known = KnownLayouts(agent.store, agent.network).now()
    assert sum(map(len, known)) == len(groups)
    assert select(known, Asked(model="m")) == ([tuple(groups)], [])
