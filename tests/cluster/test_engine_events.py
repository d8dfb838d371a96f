"""Tests that an engine's KV events about HBM blocks reach the whole cell and the agent's own event consumers."""

from __future__ import annotations

import json
from typing import Any

import pytest

from p2pkv.client import Cache
from p2pkv.types import Status
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout
from tests.cluster.blocks import blocks_of
from tests.cluster.kv_consumer import Consumer
from tests.cluster.kv_engine import SIZE, Engine

pytestmark = [pytest.mark.cluster]

BLOCK, CHUNK = 65_536, 64
LAYOUT = make_layout(BLOCK, model="m", hash_algo="sha256", block_tokens=CHUNK, hash_block_tokens=SIZE)


def prompt(number: int, blocks: int) -> list[int]:
    return [1000 * number + i for i in range(blocks * SIZE)]


def start(cluster: Cluster, *engines: Engine, **settings: object) -> AgentProcess:
    events = {
        "events.subscribe": ",".join(engine.endpoint for engine in engines),
        "events.subscribe_replay": ",".join(engine.replay for engine in engines),
    }
    return cluster.launch(settings=events | settings).ready()


def in_hbm(agent: AgentProcess, tokens: list[int]) -> dict[str, int]:
    """Return each node's number of prompt tokens in HBM, using the query that routers use."""
    status, body = agent.http("/query", body=json.dumps({"model": "m", "token_ids": tokens}).encode())
    assert status == 200, body
    answer: dict[str, dict[str, Any]] = json.loads(body)
    return {node: each["GPU"] for node, each in answer.get("default", {}).items()}


def wait_for_hbm_blocks(agent: AgentProcess, tokens: list[int], blocks: int) -> None:
    """Wait until the agent reports exactly ``blocks`` of the prompt's blocks in HBM across the cell."""
    eventually(lambda: sum(in_hbm(agent, tokens).values()) == blocks * SIZE, why=f"{blocks} blocks in HBM")


@pytest.mark.parametrize("arrays", [False, True], ids=["maps", "arrays"])
def test_hbm_blocks_count_for_routing_but_are_not_fetched(cluster: Cluster, arrays: bool) -> None:
    with Engine(arrays=arrays) as engine:
        holder = start(cluster, engine)
        other = cluster.launch(seeds=(holder.address,)).ready()
        cluster.connected()
        caches = [agent.open(LAYOUT) for agent in (holder, other)]
        one, two = prompt(1, 15), prompt(1, 6) + prompt(2, 6)
        engine.compute(one)
        engine.compute(two, 6)
        for agent in (holder, other):
            wait_for_hbm_blocks(agent, one, 12)  # the last three blocks do not fill a chunk
            wait_for_hbm_blocks(agent, two, 12)
            assert in_hbm(agent, one) == {holder.node: 12 * SIZE}
        keys = engine.hasher.block_hashes(one, SIZE)[CHUNK // SIZE - 1 :: CHUNK // SIZE]
        for cache in caches:
            found = cache.match(keys)
            assert (found.local, found.anywhere) == (0, 0)
            assert {*cache.get_statuses(keys, [bytearray(BLOCK) for _ in keys], 2_000)} == {Status.MISS}
        assert other.metric('p2pkv_pulls_total{result="incomplete"}') == 0
        engine.evict(*engine.hashes(one)[:6:-1])  # evict from the last block back to the eighth
        wait_for_hbm_blocks(other, one, 4)
        wait_for_hbm_blocks(other, two, 12)
        engine.clear()
        wait_for_hbm_blocks(other, two, 0)
        assert holder.metric("p2pkv_hbm_blocks") == 0


def test_missed_events_are_replayed_and_engine_restart_resets_state(cluster: Cluster) -> None:
    with Engine() as engine:
        agent, tokens = start(cluster, engine), [prompt(i, 8) for i in range(4)]
        agent.open(LAYOUT)
        engine.compute(tokens[0])
        wait_for_hbm_blocks(agent, tokens[0], 8)
        engine.compute(tokens[1], lost=True)
        engine.evict(*engine.hashes(tokens[0])[:3:-1], lost=True)
        engine.compute(tokens[2])
        for each, blocks in zip(tokens, (4, 8, 8, 0), strict=True):
            wait_for_hbm_blocks(agent, each, blocks)
        assert agent.metric("p2pkv_events_gaps_total") == 1
    eventually(
        lambda: not any(map(bool, (in_hbm(agent, each) for each in tokens))), why="the engine's blocks are dropped"
    )
    with Engine(engine.endpoint, engine.replay) as engine:
        engine.compute(tokens[3])  # before the agent has resubscribed
        wait_for_hbm_blocks(agent, tokens[3], 8)
        engine.send(b"\x93garbage")
        eventually(lambda: agent.metric("p2pkv_events_malformed_total") == 1)
        wait_for_hbm_blocks(agent, tokens[3], 0)
        engine.compute(tokens[1])
        wait_for_hbm_blocks(agent, tokens[1], 8)


def test_unrecoverable_gap_clears_known_blocks(cluster: Cluster) -> None:
    with Engine(kept=1) as engine:
        agent, tokens = start(cluster, engine), [prompt(i, 8) for i in range(3)]
        agent.open(LAYOUT)
        engine.compute(tokens[0])
        wait_for_hbm_blocks(agent, tokens[0], 8)
        engine.evict(*engine.hashes(tokens[0])[::-1], lost=True)
        engine.compute(tokens[1], lost=True)
        engine.compute(tokens[2])
        wait_for_hbm_blocks(agent, tokens[2], 8)
        wait_for_hbm_blocks(agent, tokens[0], 0)


def test_status_explains_ignored_engine_events(cluster: Cluster) -> None:
    def findings() -> str:
        return " ".join(each["text"] for each in json.loads(agent.http("/v1/status")[1])["findings"])

    with Engine() as engine:
        agent = start(cluster, engine)
        agent.open(LAYOUT)
        agent.open(make_layout(BLOCK, model="other", hash_algo="sha256"))
        eventually(lambda: "several models" in findings())
    eventually(lambda: f"no KV events are received from {engine.endpoint}" in findings())


def test_block_counts_only_if_all_engines_have_it(cluster: Cluster) -> None:
    """A request that is routed to the node may reach either engine."""
    with Engine() as one, Engine() as two:
        agent, tokens = start(cluster, one, two), prompt(1, 8)
        agent.open(LAYOUT)
        one.compute(tokens)
        two.compute(tokens[: 4 * SIZE])
        wait_for_hbm_blocks(agent, tokens, 4)
        one.evict(*one.hashes(tokens)[::-1])
        wait_for_hbm_blocks(agent, tokens, 0)


def put(cache: Cache, keys: list[bytes]) -> None:
    assert all(cache.put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))


def test_consumer_receives_all_tiers_with_tokens(cluster: Cluster) -> None:
    """An agent's block is published as its constituent engine blocks, whichever side reports it first."""
    publish, replay = f"ipc://{cluster.directory}/events", f"ipc://{cluster.directory}/replay"
    with Engine() as engine, Consumer(publish, replay) as consumer:
        agent = start(cluster, engine, **{"events.publish": publish, "events.replay": replay})
        cache, one, two = agent.open(LAYOUT), prompt(1, 9), prompt(1, 6) + prompt(2, 6)
        keys = {name: engine.hasher.block_hashes(each, SIZE)[3::4] for name, each in (("one", one), ("two", two))}
        put(cache, keys["two"])
        hashes = set(engine.hashes(two)[3::4])
        eventually(lambda: consumer.replay(consumer.last + 1) or consumer.blocks["CPU"] == hashes)
        assert not consumer.tokens

        engine.compute(one)
        engine.compute(two, 6)
        put(cache, keys["one"])
        everything = {*engine.hashes(one), *engine.hashes(two)}

        def wait_for_events(gpu: set[int], cpu: set[int]) -> None:
            eventually(
                lambda: (
                    consumer.replay(consumer.last + 1) or (consumer.blocks["GPU"], consumer.blocks["CPU"]) == (gpu, cpu)
                )
            )

        wait_for_events(everything, {*engine.hashes(one)[:8], *engine.hashes(two)})
        for tokens in (one, two):
            hashed = engine.hashes(tokens)
            assert [consumer.parents[each] for each in hashed] == [None, *hashed[:-1]]
            assert [token for each in hashed for token in consumer.tokens[each]] == tokens

        engine.clear()
        wait_for_events(set(), {*engine.hashes(one)[:8], *engine.hashes(two)})
