"""Tests for the HTTP query API of real agents: lookups, conductor queries and scores."""

from __future__ import annotations

import http.client
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from p2pkv.index.vllm_hashes import VllmHasher
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout, visible, wait_for_holder
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.queries import ask

pytestmark = [pytest.mark.cluster]

BLOCK = 4_096
TOKENS = 16


def nodes(pair: list[AgentProcess]) -> list[str]:
    return [agent.node for agent in pair]


def stored(pair: list[AgentProcess], model: str, *held: range, count: int = 8, hash_algo: str = "") -> list[bytes]:
    """Create a prefix chain, store the given range of it on each agent, and wait until both have indexed it."""
    layout = make_layout(BLOCK, model=model, hash_algo=hash_algo)
    keys = new_keys(count)
    caches = [agent.open(layout) for agent in pair]
    for cache, mine in zip(caches, held, strict=True):
        some = [keys[i] for i in mine]
        assert all(cache.put(some, blocks_of(some, BLOCK), deadline_ms=30_000))
    for cache in caches:
        for agent, mine in zip(pair, held, strict=True):
            wait_for_holder(cache, [keys[n] for n in mine], agent)
    return keys


def test_score_reports_local_fetchable_and_missing_blocks(pair: list[AgentProcess]) -> None:
    keys = stored(pair, "score", range(3), range(1, 6))
    answer = ask(pair[0], "/v1/score", model="score", hashes=[key.hex() for key in keys])
    assert answer["tokens"] == 8 * TOKENS
    rows = {row["node"]: row for row in answer["candidates"]}
    assert set(rows) == set(nodes(pair))
    first, second = (rows[node] for node in nodes(pair))
    assert (first["self"], first["depth"], first["fetch_blocks"], first["compute_tokens"]) == (True, 3, 3, 2 * TOKENS)
    # The second node lacks only the first cached block, so it has depth 0 and one block to fetch.
    assert (second["self"], second["depth"], second["fetch_blocks"], second["compute_tokens"]) == (False, 0, 1, 32)
    assert first["fetch_bytes"] == 3 * BLOCK and first["tiers"] == {"hbm": 0, "dram": 3, "ssd": 0, "shared": 0}
    assert first["age_ms"] == 0 and second["age_ms"] >= 0
    assert [row["node"] for row in answer["candidates"]] == nodes(pair)[::-1], "ordered by fewest blocks to fetch"


def test_score_covers_only_requested_candidates_with_the_layout(pair: list[AgentProcess]) -> None:
    pair[0].open(make_layout(BLOCK, model="alone"))
    keys = [key.hex() for key in new_keys(4)]
    found = ask(pair[0], "/v1/score", model="alone", hashes=keys)["candidates"]
    assert [(row["node"], row["depth"], row["compute_tokens"]) for row in found] == [(pair[0].node, 0, 4 * TOKENS)]
    assert ask(pair[0], "/v1/score", model="alone", hashes=keys, candidates=["0" * 16])["candidates"] == []
    assert ask(pair[0], "/v1/score", model="nobody's", hashes=keys) == {"tokens": 0, "candidates": []}


def test_tokens_are_hashed_as_the_engines_do(pair: list[AgentProcess]) -> None:
    hasher = VllmHasher("sha256", "7")
    layout = make_layout(BLOCK, model="tokens", hash_algo="sha256", hash_seed=hasher.none_hash.hex())
    tokens = list(range(100))
    keys = hasher.block_hashes(tokens, TOKENS)
    assert all(pair[0].open(layout).put(keys[:4], blocks_of(keys[:4], BLOCK), deadline_ms=30_000))
    answer = ask(pair[0], "/v1/score", model="tokens", token_ids=tokens)
    [row] = answer["candidates"]
    assert (answer["tokens"], row["blocks"], row["depth"], row["compute_tokens"]) == (100, 6, 4, 100 - 4 * TOKENS)
    by_tokens = ask(pair[0], "/query", model="tokens", token_ids=tokens)
    by_hash = ask(pair[0], "/query_by_hash", model="tokens", seq_hashes=[key.hex() for key in keys])
    cpu = 4 * TOKENS
    hit = {"longest_matched": cpu, "GPU": 0, "DP": {"0": 0}, "CPU": cpu, "DISK": 0}
    assert by_tokens == by_hash == {"default": {pair[0].node: hit}}


def test_text_is_scored_by_tier_with_the_tokenizer_of_its_model(tmp_path: Path) -> None:
    """Check llm-d's request and response format: scores by node address, with blocks weighted by tier."""
    made = pytest.importorskip("tokenizers", reason="the tokenizers extra is not installed here")
    words = {f"w{i}": i for i in range(200)}
    tokenizer = made.Tokenizer(made.models.WordLevel(words, unk_token="w0"))
    tokenizer.pre_tokenizer = made.pre_tokenizers.Whitespace()
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    hasher = VllmHasher("sha256", "7")
    layout = make_layout(BLOCK, model="text", hash_algo="sha256", hash_seed=hasher.none_hash.hex())
    keys = hasher.block_hashes(list(range(100)), TOKENS)
    prompt = " ".join(f"w{i}" for i in range(100))
    with Cluster() as cluster:
        first, second = cluster.start(2, settings={"http.tokenizers": f"text={tmp_path}"})
        cluster.connected()
        assert all(first.open(layout).put(keys[:4], blocks_of(keys[:4], BLOCK), deadline_ms=30_000))
        visible(second.open(layout), keys[:4])
        for agent in (first, second):
            assert ask(agent, "/score_completions", model="text", prompt=prompt) == {first.address: pytest.approx(3.2)}
        assert ask(first, "/score_completions", model="text", prompt="w5 w6") == {}
        status, answer = first.http("/score_completions", body=b'{"model": "other", "prompt": "w1"}')
        assert status == 404 and "http.tokenizers" in json.loads(answer)["hint"]


def test_hashes_may_be_the_numbers_of_vllms_kv_events(pair: list[AgentProcess]) -> None:
    keys = stored(pair, "numbers", range(2), range(3), hash_algo="sha256")
    numbers = [int.from_bytes(key[-8:], "big") for key in keys]
    assert ask(pair[0], "/query_by_hash", model="numbers", seq_hashes=numbers) == ask(
        pair[1], "/query_by_hash", model="numbers", seq_hashes=[key.hex() for key in keys]
    )


def test_query_filters_by_instance_id(pair: list[AgentProcess]) -> None:
    keys = [key.hex() for key in stored(pair, "one", range(2), range(3))]
    answer = ask(pair[0], "/query_by_hash", model="one", seq_hashes=keys, instance_id=pair[1].node)
    assert {name: hit["longest_matched"] for name, hit in answer["default"].items()} == {pair[1].node: 3 * TOKENS}


def test_prompt_is_tokens_or_hashes_and_not_both(pair: list[AgentProcess]) -> None:
    for body in ({"model": "m"}, {"model": "m", "token_ids": [1], "hashes": []}):
        status, answer = pair[0].http("/v1/score", body=json.dumps(body).encode())
        assert status == 400 and "exactly one of" in json.loads(answer)["error"]


def test_fast_path_and_framework_route_agree(pair: list[AgentProcess]) -> None:
    """An integer written as a float is valid, but makes the request take the framework's route."""
    keys = [key.hex() for key in stored(pair, "ways", range(2), range(3))]
    short = pair[0].http("/query_by_hash", body=json.dumps({"model": "ways", "seq_hashes": keys}).encode())
    body = {"model": "ways", "seq_hashes": keys, "block_size": 16.0}
    assert pair[0].http("/query_by_hash", body=json.dumps(body).encode()) == short
    assert short[0] == 200 and len(json.loads(short[1])["default"]) == 2


def test_openapi_says_that_operator_routes_reject_unknown_fields(pair: list[AgentProcess]) -> None:
    api = json.loads(pair[0].http("/openapi.json")[1])
    # A lookup's first security requirement is empty, because loopback needs no token.
    posts = [path["post"] for path in api["paths"].values() if path.get("post", {}).get("security", [{}])[0]]
    names = [post["requestBody"]["content"]["application/json"]["schema"]["$ref"].rpartition("/")[2] for post in posts]
    assert "RetainRequest" in names
    assert [name for name in names if api["components"]["schemas"][name].get("additionalProperties", True)] == []


def test_openapi_lists_every_query_endpoint(pair: list[AgentProcess]) -> None:
    status, answer = pair[0].http("/openapi.json")
    described = json.loads(answer)
    assert status == 200
    assert {
        "/v1/score",
        "/v1/lookup",
        "/query",
        "/query_by_hash",
        "/score_completions",
        "/v1/nodes",
        "/v1/blocks",
    } <= set(described["paths"])
    missing = [ref for ref in refs_of(described) if ref.rpartition("/")[2] not in described["components"]["schemas"]]
    assert missing == []


def refs_of(value: Any) -> list[str]:
    if isinstance(value, dict):
        own = [value["$ref"]] if "$ref" in value else []
        return own + [ref for each in value.values() for ref in refs_of(each)]
    return [ref for each in value for ref in refs_of(each)] if isinstance(value, list) else []


def whole_answer(
    agent: AgentProcess, path: str, method: str = "GET", body: bytes | None = None
) -> tuple[int, Any, bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", agent.http_port, timeout=10)
    try:
        connection.request(method, path, body)
        answer = connection.getresponse()
        return answer.status, answer.headers, answer.read()
    finally:
        connection.close()


def test_probes_answer_head(pair: list[AgentProcess]) -> None:
    for path in ("/healthz", "/readyz", "/metrics"):
        status, headers, body = whole_answer(pair[0], path, "HEAD")
        assert (status, body) == (200, b"") and int(headers["content-length"]) > 0


def test_wrong_path_or_method_returns_hint(pair: list[AgentProcess]) -> None:
    status, _, body = whole_answer(pair[0], "/v1/scores")
    assert status == 404 and "/v1/score?" in json.loads(body)["hint"] and json.loads(body)["error"]
    status, headers, body = whole_answer(pair[0], "/query")
    assert (status, headers["allow"]) == (405, "POST")
    assert "POST" in json.loads(body)["hint"] and json.loads(body)["error"]


def test_null_fields_are_treated_as_absent(pair: list[AgentProcess]) -> None:
    keys = [key.hex() for key in stored(pair, "null", range(2), range(3))]
    with_null = {"token_ids": None, "hashes": keys, "candidates": None, "lora_name": None, "block_size": None}
    assert len(ask(pair[0], "/v1/score", model="null", **with_null)["candidates"]) == 2
    assert ask(pair[0], "/v1/plan", model="null", token_ids=None, hashes=keys)


def test_tenant_is_another_name_for_tenant_id(pair: list[AgentProcess]) -> None:
    layout = make_layout(BLOCK, model="tenants", tenant="acme")
    [key] = new_keys(1)
    assert pair[0].open(layout).put([key], blocks_of([key], BLOCK)) == [True]
    pair[0].open(layout.replace(tenant=""))
    query = {"model": "tenants", "seq_hashes": [key.hex()]}
    eventually(lambda: ask(pair[0], "/query_by_hash", **query, tenant_id="acme")["acme"])
    assert list(ask(pair[0], "/query_by_hash", **query, tenant="acme")["acme"]) == [pair[0].node]
    assert ask(pair[0], "/query_by_hash", **query) == {"default": {}}
    status, _ = pair[0].http("/query_by_hash", body=json.dumps({**query, "tenant": "a", "tenant_id": "b"}).encode())
    assert status == 422


def test_unknown_fields_are_reported_in_response_header(pair: list[AgentProcess]) -> None:
    keys = [key.hex() for key in stored(pair, "unread", range(2), range(3))]
    query = {"model": "unread", "seq_hashes": keys}
    plain = pair[0].http("/query_by_hash", body=json.dumps(query).encode())
    body = json.dumps(query | {"tenantid": "x", "dp_rank": 0}).encode()
    status, headers, answer = whole_answer(pair[0], "/query_by_hash", "POST", body)
    assert (status, answer) == plain
    assert "'tenantid'" in headers["p2pkv-note"] and "'tenant_id'" in headers["p2pkv-note"]
    assert "'dp_rank'" in headers["p2pkv-note"]


def test_lookup_of_a_misspelt_model_names_the_models(pair: list[AgentProcess]) -> None:
    pair[0].open(make_layout(BLOCK, model="llama"))
    command = [sys.executable, "-m", "p2pkv.cli", "lookup", "--agent", f"http://127.0.0.1:{pair[0].http_port}/"]
    result = subprocess.run([*command, "--model", "lama", "--tokens", "[1, 2, 3]"], capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (0, "")
    assert "'llama'" in result.stdout and "no node holds" not in result.stdout
