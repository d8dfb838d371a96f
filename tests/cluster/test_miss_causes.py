"""Provokes each cause of computed tokens alone on real agents. ``tests/vllm`` has those that only a connector sees."""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pkv import memfd
from p2pkv.types import Status
from p2pkv.wire.engine import Matched, MatchKeys, MissedBlocks, Ok, ReportPrefill
from p2pkv.wire.engine_types import PrefillRate
from p2pkv.wire.token_sources import SOURCE_BY_CODE
from tests.cluster.agents import FOREVER_MS, AgentProcess, Cluster, eventually, make_layout
from tests.cluster.blocks import new_keys

pytestmark = [pytest.mark.cluster]

LAYOUT = make_layout()
BLOCKS = 40
SETTINGS = {"pool.enabled": "false"}


class Engine:
    def __init__(self, agent: AgentProcess) -> None:
        self.agent = agent
        self.client = agent.client()
        self.cache = self.client.open(LAYOUT, deadline_ms=FOREVER_MS)

    def put(self, keys: list[bytes]) -> list[bytes]:
        assert all(self.cache.put(keys, [bytes(LAYOUT.block_bytes)] * len(keys), deadline_ms=FOREVER_MS))
        return keys

    def match(self, keys: list[bytes], **options) -> int:
        self.cache.submit_match(keys, deadline_ms=FOREVER_MS, **options)
        [result] = self.client.poll(FOREVER_MS)
        return result.ok.count(True)

    def wait_for(self, keys: list[bytes], cached: int) -> None:
        eventually(lambda: self.match(keys, counted=False) == cached, 60, why=f"the index has {cached} of the blocks")

    def get(self, keys: list[bytes]) -> list[Status]:
        return self.cache.get_statuses(keys, [bytearray(LAYOUT.block_bytes) for _ in keys], FOREVER_MS)

    def request(self, message, response):
        deadline = time.monotonic() + FOREVER_MS / 1000
        return self.client.connection(deadline).request(message, response, deadline=deadline)

    def totals(self) -> dict:
        return json.loads(self.agent.http("/v1/misses")[1])

    @contextlib.contextmanager
    def computes(self, prompt: int = BLOCKS, **blocks: int) -> Iterator[None]:
        """Assert that the agent counts exactly these numbers of blocks meanwhile."""
        before = self.totals()
        yield
        after = self.totals()
        added = {cause: tokens - before["computed"][cause] for cause, tokens in after["computed"].items()}
        assert {cause: tokens / LAYOUT.block_tokens for cause, tokens in added.items() if tokens} == blocks
        assert after["prompt_tokens"] - before["prompt_tokens"] == prompt * LAYOUT.block_tokens
        assert sum(after["evicted_by_age"]) == after["computed"]["evicted"]


@pytest.fixture(scope="module")
def cell() -> Iterator[Cluster]:
    with Cluster() as cluster:
        cluster.start(2, settings=SETTINGS | {"store.eviction": "lru", "pool.enabled": "false"})
        cluster.connected()
        yield cluster


@pytest.fixture
def engine(cell: Cluster) -> Engine:
    return Engine(cell.agents[0])


@pytest.fixture
def peer(cell: Cluster) -> Engine:
    return Engine(cell.agents[1])


def test_hit_has_no_cause(engine: Engine, peer: Engine) -> None:
    engine.wait_for(keys := peer.put(new_keys(BLOCKS)), BLOCKS)
    with engine.computes(), peer.computes(prompt=0):
        engine.match(keys)
        assert set(engine.get(keys)) == {Status.OK}


def test_new(engine: Engine) -> None:
    with engine.computes(new=BLOCKS):
        engine.match(keys := new_keys(BLOCKS))
        engine.get(keys)
        engine.put(keys)


def test_not_stored(engine: Engine) -> None:
    engine.match(keys := new_keys(BLOCKS + 1))
    with engine.computes(not_stored=BLOCKS):
        engine.match(keys[:BLOCKS])


def test_evicted_here_or_by_another_node(engine: Engine, peer: Engine) -> None:
    engine.wait_for(keys := peer.put(new_keys(BLOCKS)), BLOCKS)
    for _ in range(10):
        peer.put(new_keys(128))
    for each in engine, peer:
        each.wait_for(keys, 0)
        with each.computes(evicted=BLOCKS):
            each.match(keys)


@pytest.mark.parametrize("end", ["kill", "terminate"])
def test_node_lost(cell: Cluster, engine: Engine, end: str) -> None:
    [holder] = cell.start(seeds=(engine.agent.address,), http_on=False, settings=SETTINGS | {"peer.hand_over_s": 0})
    engine.wait_for(keys := Engine(holder).put(new_keys(BLOCKS)), BLOCKS)
    getattr(holder, end)()
    engine.wait_for(keys, 0)
    with engine.computes(node_lost=BLOCKS):
        engine.match(keys)


def test_gap(engine: Engine, peer: Engine) -> None:
    keys = new_keys(1) + peer.put(new_keys(BLOCKS - 1))
    engine.wait_for(keys, BLOCKS - 1)
    with engine.computes(new=1, gap=BLOCKS - 1):
        engine.match(keys)


def test_slow_fetch(engine: Engine, peer: Engine) -> None:
    engine.wait_for(keys := peer.put(new_keys(BLOCKS)), BLOCKS)
    with engine.computes(slow_fetch=BLOCKS):
        engine.match(keys, pace=PrefillRate(block_us=1))


def test_fetch_failed(cell: Cluster, engine: Engine) -> None:
    [holder] = cell.start(seeds=(engine.agent.address,), http_on=False, settings=SETTINGS)
    engine.wait_for(keys := Engine(holder).put(new_keys(BLOCKS)), BLOCKS)
    with engine.computes(fetch_failed=BLOCKS):
        engine.match(keys)
        holder.kill()
        for rank in Engine(engine.agent), Engine(engine.agent):
            assert Status.OK not in rank.get(keys)


def test_fetched_but_unused(engine: Engine, peer: Engine) -> None:
    engine.wait_for(keys := peer.put(new_keys(BLOCKS)), BLOCKS)
    with open(memfd.create("region"), "rb") as file:
        os.ftruncate(file.fileno(), BLOCKS * LAYOUT.block_bytes)
        region = engine.cache.map_region(file.fileno(), slots=BLOCKS, deadline_ms=FOREVER_MS)
    with engine.computes(fetch_failed=1, unused=BLOCKS - 1):
        engine.match(keys)
        peer.cache.delete(keys[:1], deadline_ms=FOREVER_MS)
        engine.wait_for(keys, BLOCKS - 1)
        engine.cache.load(keys, region, range(BLOCKS), FOREVER_MS)
        engine.client.poll(FOREVER_MS)


def test_ranks_and_groups_count_once(engine: Engine) -> None:
    full, keys = make_layout(model="hybrid", world=2, group=1), new_keys(BLOCKS)
    others = [{"rank": 1}, {"group": 0, "window_tokens": 64}, {"group": 2, "world": 1, "kv_dtype": "uint8"}]
    caches = [engine.agent.open(full.replace(**changes)) for changes in ({}, *others)]
    with engine.computes(new=BLOCKS):
        for cache in caches:
            cache.match(keys, deadline_ms=FOREVER_MS)
            cache.match(new_keys(1), before=None, deadline_ms=FOREVER_MS)  # checks only for existence


def test_report_replaces_the_inference(engine: Engine) -> None:
    keys = engine.put(new_keys(10)) + new_keys(20)
    missed = [MissedBlocks(LAYOUT.namespace, keys), MissedBlocks(make_layout(tenant="other").namespace, keys)]
    with engine.computes(evicted=10, new=20, no_checkpoint=4):
        engine.request(MatchKeys(LAYOUT.namespace, keys, False, reported=True), Matched)
        engine.cache.delete(keys[:10], deadline_ms=FOREVER_MS)
        engine.get(keys)
        engine.request(ReportPrefill(6 * 16, {"no_checkpoint": 4 * 16}, missed), Ok)


def test_hit_rate_omits_a_client_until_it_reports_sources(engine: Engine) -> None:
    before = engine.totals()
    engine.match(new_keys(2))
    engine.request(ReportPrefill(10, {"uncacheable": 5}, []), Ok)  # as a connector of 1.3.0 does
    engine.request(ReportPrefill(20, {}, [], sources={"peer": 7, "a newer source": 3}), Ok)
    engine.match(new_keys(2))
    after = engine.totals()
    assert after["unreported_tokens"] - before["unreported_tokens"] == 2 * LAYOUT.block_tokens + 15
    assert [after["sources"][name] - before["sources"][name] for name in ("peer", "other")] == [7, 3]


@pytest.mark.parametrize("tier", ["disk", "shared"])
def test_lookup_names_the_tier_of_each_block(cluster: Cluster, tmp_path: Path, tier: str) -> None:
    lower = {"disk.path": tmp_path, "disk.capacity": "64MiB"} if tier == "disk" else {"shared.url": tmp_path}
    settings = SETTINGS | lower | {f"{tier}.write": "through"}
    [agent] = cluster.start(settings=settings)
    keys = Engine(agent).put(new_keys(2))
    eventually(lambda: agent.metric(f"p2pkv_{tier}_written_blocks_total") == 2, 60)
    assert agent.terminate() == 0
    [agent] = cluster.start(settings=settings)
    [peer] = cluster.start(seeds=(agent.address,), settings=SETTINGS)
    engine = Engine(agent)
    keys += engine.put(new_keys(1)) + Engine(peer).put(new_keys(1))

    def sources() -> list[str]:
        found = engine.request(MatchKeys(LAYOUT.namespace, keys, False, reported=True, for_peer=True), Matched)
        return [SOURCE_BY_CODE[code] for code in found.sources]

    eventually(lambda: "any_tier" not in sources(), 60, why="the index has every block")
    assert sources() == [tier, tier, "memory", "peer"]
