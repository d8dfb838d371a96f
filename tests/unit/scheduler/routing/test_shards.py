"""Tests of the router's predictions for hybrid models and for replicas with several shards."""

from __future__ import annotations

import json
import time

import pytest

from p2pkv.index.hashing import index_keys
from p2pkv.index.vllm_hashes import pack_tokens
from p2pkv.query.types import PromptQuery
from p2pkv.scheduler.engines.client import EngineClient
from p2pkv.scheduler.engines.endpoint import GAUGES_STALE_S, TRIAL_S, Endpoint
from p2pkv.scheduler.engines.fleet import Fleet
from p2pkv.scheduler.engines.load import EngineLoad, read_load
from p2pkv.scheduler.plugins import Request
from p2pkv.scheduler.policy.pipeline import RoutingPolicy
from p2pkv.scheduler.requests.body import RequestBody
from p2pkv.scheduler.requests.tokens import RequestTokenizer
from p2pkv.scheduler.routing.placement import Engines, ordered
from p2pkv.scheduler.routing.predict import PrefixMatch, predict
from p2pkv.scheduler.routing.ranking import EngineRanker, RoutingDecision
from p2pkv.types import Tier
from p2pkv_benchmarks.route.pick_cost import StubObserver
from tests.cluster.shards import HASHER, stages

STATE, FIRST, SECOND = STAGES = stages()
TOKENS = list(range(100 * 16 + 1))
REQUEST = Request("m", len(TOKENS), 100, "", 0.0, {})


def looked_up(second_blocks: int = 100) -> PrefixMatch:
    """Look up a prompt with shard 0 on node 2, shard 1 on node 3, and checkpoints after 40 and 80 blocks."""
    cell, hashes = StubObserver(TOKENS), HASHER.block_hashes(TOKENS, 16)
    cell.network.peers()[0].card.layouts[:] = STAGES
    for slot, layout, some in ((1, STATE, hashes[39::40]), (1, FIRST, hashes), (2, SECOND, hashes[:second_blocks])):
        cell.index.apply(slot, index_keys(layout.namespace, some), Tier.DRAM)
    return cell.lookup(PromptQuery(model="m"), pack_tokens(TOKENS))


def replica(*nodes: int, running: int = 0) -> Endpoint:
    endpoint = Endpoint("http://engine:8000")
    endpoint.take(EngineLoad(running=running, node=nodes[0], shard_nodes=nodes if len(nodes) > 1 else ()), 0.0)
    return endpoint


@pytest.mark.parametrize(("second_blocks", "reach"), [(100, 80), (79, 40), (0, 0)])
def test_the_prefix_ends_at_a_checkpoint_that_all_shards_reach(second_blocks: int, reach: int) -> None:
    assert looked_up(second_blocks).reach == reach


@pytest.mark.parametrize(
    ("nodes", "local", "pulled"), [((2, 3), 80, 0), ((3, 2), 0, 80), ((2, 2), 0, 80), ((2, 0), 0, 0), ((2,), 0, 0)]
)
def test_a_prefix_is_local_only_with_each_shard_on_its_node(nodes: tuple[int, ...], local: int, pulled: int) -> None:
    [candidate] = predict([replica(*nodes)], REQUEST, looked_up())
    assert (candidate.local, candidate.pulled) == (16 * local, 16 * pulled)


def test_a_state_is_read_once_and_nodes_read_in_parallel() -> None:
    size = STATE.block_bytes + 80 * (FIRST.block_bytes + SECOND.block_bytes)
    assert [looked_up().read_bytes(replica(5, second), 80) for second in (5, 6)] == [size, size / 2]


def test_the_shortlist_tells_apart_replicas_that_share_a_node() -> None:
    holder = replica(2, 3, running=1)
    engines = [*(replica(2, node) for node in range(4, 40)), holder]
    assert holder in [each.endpoint for each in ordered(RoutingPolicy(), engines, REQUEST, looked_up())]


@pytest.mark.parametrize(
    ("samples", "nodes"),
    [
        ([(0, 0, "a", 1), (0, 1, "b", 0), (0, 1, "c", 1), (0, 1, "d", 0)], (0xA, 0xC)),
        ([(0, 0, "a", 1), (0, 1, "b", 0), (0, 3, "a", 1)], (0xA, 0, 0, 0xA)),
        ([(1, 0, "c", 1), (0, 0, "a", 1), (0, 1, "b", 1), (1, 1, "d", 1)], (0xA, 0xB)),
        ([(0, "x", "a", 1), (0, -1, "a", 1), (0, 9_999, "a", 1)], ()),
    ],
    ids=["previous agents", "no agent", "data parallel", "malformed"],
)
def test_shard_nodes_are_read_from_the_metrics(samples: list[tuple[object, ...]], nodes: tuple[int, ...]) -> None:
    lines = ['vllm:p2pkv_shard_node{{engine="{}",shard="{}",node="{}"}} {}'.format(*each) for each in samples]
    assert read_load("\n".join([*lines, 'vllm:p2pkv_agent_node{engine="0",node="a"} 1'])).shard_nodes == nodes


@pytest.mark.parametrize(
    ("gauge", "running", "alive", "second"),
    [(0, 0, {2, 3}, 3), (0, 1, {2, 3}, 0), (0, 0, {2}, 0), (1, 0, {2}, 0)],
    ids=["restarted", "busy and disconnected", "still dead", "died"],
)
def test_gossip_corrects_the_gauges_of_an_idle_engine(gauge: int, running: int, alive: set[int], second: int) -> None:
    text = f'vllm:p2pkv_shard_node{{shard="0",node="2"}} 1\nvllm:p2pkv_shard_node{{shard="1",node="3"}} {gauge}'
    endpoint = replica(2, 3)
    for now in (0.0, GAUGES_STALE_S):
        endpoint.take(read_load(text)._replace(running=running), now)
        endpoint.check_agents(alive.__contains__, now)
    assert endpoint.shard_nodes == (2, second)


def test_an_unsharded_engine_pulls_only_while_its_agent_is_alive() -> None:
    endpoint = replica(2)
    for alive in (set(), {2}):
        endpoint.check_agents(alive.__contains__, 0.0)
        assert bool(predict([endpoint], REQUEST, PrefixMatch(100, (), 16, 1.0, {}))[0].pulled) == bool(alive)


@pytest.fixture
def ranker() -> EngineRanker:
    cell, client = StubObserver(TOKENS), EngineClient()
    cell.network.peers()[0].card.layouts[:] = STAGES
    return EngineRanker(cell, Fleet(["a:1", "b:1"], client), RoutingPolicy(), RequestTokenizer(client))


async def choose(ranker: EngineRanker, tokens: list[int]) -> RoutingDecision:
    body = RequestBody("/v1/completions", "", json.dumps({"model": "m", "prompt": tokens}).encode())
    return await ranker.choose(body, {}, Engines(ranker.fleet.all))


async def test_an_idle_engine_without_an_agent_gets_one_trial_request(ranker: EngineRanker) -> None:
    holder, idle = ranker.fleet.all[:] = replica(2, 3), replica(4, 0)
    chosen = await choose(ranker, TOKENS)
    ranker.picked(chosen, next(each for each in chosen.order if each.endpoint is holder))
    idle.check_agents(lambda node: True, time.monotonic() - TRIAL_S)
    assert [(await choose(ranker, TOKENS)).order[0].endpoint for _ in range(2)] == [idle, holder]


@pytest.mark.parametrize(
    ("sent", "shared", "new", "local"),
    [(840, 700, 140, 0), (640, 640, 0, 624), (641, 641, 0, 640), (650, 640, 99, 640), (650, 640, 0, 0)],
)
async def test_a_prompt_in_flight_counts_only_at_its_checkpoint(
    ranker: EngineRanker, sent: int, shared: int, new: int, local: int
) -> None:
    chosen = await choose(ranker, TOKENS[:sent])
    ranker.picked(chosen, chosen.order[0])
    assert max(each.local for each in (await choose(ranker, TOKENS[:shared] + new * [7])).order) == local


async def test_a_scrape_after_the_decision_gives_no_negative_age(ranker: EngineRanker) -> None:
    chosen = await choose(ranker, TOKENS)
    chosen.order[0].endpoint.take(EngineLoad(), chosen.request.now + 1)
    assert ranker.why(chosen, chosen.order[0]).endswith("age_ms=0")
