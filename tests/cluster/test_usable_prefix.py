"""Tests that real agents answer with the prefix that is usable across all KV cache groups and shards."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.cluster.admin_api import ask as ask_as
from tests.cluster.agents import AgentProcess, Cluster, eventually
from tests.cluster.queries import ask
from tests.cluster.shards import HASHER, Stages, stages, store

pytestmark = [pytest.mark.cluster]

PROMPT = list(range(8 * 16 + 5))


def hits(agent: AgentProcess, model: str, tokens: list[int] = PROMPT) -> dict[str, int]:
    answer = ask(agent, "/query", model=model, token_ids=tokens).get("default", {})
    return {node: hit["longest_matched"] for node, hit in answer.items()}


def prefill(leader: AgentProcess, worker: AgentProcess, model: str, second_blocks: int = 8) -> Stages:
    """Store a prompt with state checkpoints after 3 and 8 blocks, and wait until both agents have indexed it."""
    layouts = stages(model)
    leader.open(layouts.second)  # as the scheduler does
    store(leader, layouts.first, PROMPT, range(8))
    store(leader, layouts.state, PROMPT, [2, 7])
    store(worker, layouts.second, PROMPT, range(second_blocks))
    expected = dict.fromkeys((leader.node, worker.node), 128 if second_blocks == 8 else 48)
    eventually(lambda: hits(leader, model) == hits(worker, model) == expected)
    return layouts


def test_a_short_shard_limits_all_answers_to_an_earlier_checkpoint(pair: list[AgentProcess]) -> None:
    leader, worker = pair
    layouts = prefill(leader, worker, "short", second_blocks=6)
    hashes = [each.hex() for each in HASHER.block_hashes(PROMPT, 16)]
    by_hash = ask(worker, "/query_by_hash", model="short", seq_hashes=hashes)
    assert by_hash == ask(worker, "/query", model="short", token_ids=PROMPT)
    rows = ask(leader, "/v1/score", model="short", token_ids=PROMPT)["candidates"]
    assert [(row["depth"], row["fetch_bytes"], row["compute_tokens"]) for row in rows] == [(3, 0, 133 - 48)] * 2
    for agent, own in ((leader, layouts.first), (worker, layouts.second)):
        [plan] = ask(agent, "/v1/plan", model="short", token_ids=PROMPT)
        assert (plan["namespace"], plan["stop"], plan["pull_ms"]) == (f"{own.namespace:016x}", 3, 0)
        assert plan["why_text"] == "no node has the next block in KV cache group 2 of shard 1"
    command = ["explain", "--model=short", f"--agent=127.0.0.1:{leader.http_port}", f"--tokens={PROMPT}"]
    text = subprocess.check_output([sys.executable, "-m", "p2pkv.cli", *command], text=True, timeout=60)
    assert ["1", "2", "0", "96", "0"] in [line.split() for line in text.splitlines()]


def test_a_checkpoint_at_the_end_of_the_prompt_is_not_a_hit(pair: list[AgentProcess]) -> None:
    prefill(*pair, "end")
    assert set(hits(pair[0], "end", PROMPT[:129]).values()) == {128}
    assert set(hits(pair[0], "end", PROMPT[:128]).values()) == {48}
    [plan] = ask(pair[0], "/v1/plan", model="end", token_ids=PROMPT[:128])
    assert plan["stop"] == 3 and "state checkpoint" in plan["why_text"]


def test_attention_blocks_are_planned_only_with_their_state(pair: list[AgentProcess]) -> None:
    holder, reader = pair
    state, attention = (each.replace(world=1) for each in stages("state")[:2])
    reader.open(state)
    reader.open(attention)

    def planned(**fields: float) -> tuple[int, list[tuple[int, int]]]:
        [plan] = ask(reader, "/v1/plan", model="state", token_ids=PROMPT, **fields)
        return plan["stop"], [(part["cached_tokens"], part["fetch_blocks"]) for part in plan["parts"]]

    store(holder, attention, PROMPT, range(8))
    eventually(lambda: planned() == (0, [(0, 0), (128, 0)]))
    assert hits(reader, "state") == {}
    store(holder, state, PROMPT, [1, 4])
    eventually(lambda: planned() == (5, [(80, 1), (128, 5)]))
    assert planned(prefill_ms=1e-6) == (0, [(80, 0), (128, 0)])
    [row] = ask(reader, "/v1/score", model="state", token_ids=PROMPT, candidates=[reader.node])["candidates"]
    assert row["fetch_bytes"] == state.block_bytes + 5 * attention.block_bytes


def test_shards_are_not_reported_as_differing_layouts(pair: list[AgentProcess]) -> None:
    prefill(*pair, "healthy")
    for agent in pair:
        assert "layouts-differ" not in [each["name"] for each in json.loads(agent.http("/v1/status")[1])["findings"]]


def test_a_drained_shard_stays_usable_until_it_is_evicted(cluster: Cluster) -> None:
    token, tokens = 40 * "t", cluster.directory / "tokens"
    tokens.write_text(f"operator test {token}\n")
    tokens.chmod(0o600)
    leader, worker = cluster.start(2, settings={"http.tokens": tokens})
    cluster.connected()
    prefill(leader, worker, "m")
    eventually(lambda: ask_as(worker, "/v1/drain", token)[1]["can_go"], 30.0)
    assert ask_as(worker, "/v1/evict", token, model="m", token_ids=PROMPT)[1]["blocks"] == 8
    eventually(lambda: hits(leader, "m") == {leader.node: 128})
    assert ask_as(leader, "/v1/evict", token, model="m", token_ids=PROMPT)[1]["blocks"] == 8 + 2 + 8


def test_warm_up_fetches_all_groups_of_the_nodes_own_shard(cluster: Cluster) -> None:
    leader, worker, new_leader = cluster.start(3)
    cluster.connected()
    layouts = prefill(leader, worker, "m")
    for layout in layouts:
        new_leader.open(layout)
    eventually(lambda: hits(new_leader, "m") == {leader.node: 128, worker.node: 128})
    client = new_leader.client()

    def warmed(top_bytes: int) -> list[int]:
        client.warm(top_bytes)
        eventually(lambda: not client.warm().running, 30.0)
        counts = {row["namespace"]: row["count"] for row in json.loads(new_leader.http("/v1/blocks")[1])["namespaces"]}
        return [counts[f"{layout.namespace:016x}"] for layout in layouts]

    assert warmed(8 * layouts.first.block_bytes) == [1, 4, 0]
    assert warmed(1 << 20) == [2, 8, 0]
