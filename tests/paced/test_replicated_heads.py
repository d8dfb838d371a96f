"""Paced replicas with two ranks per KV head: the bytes that each cache stores, and that its hits are right."""

import os

import pytest

from p2pkv.bench.fleet import client
from p2pkv.bench.fleet.layouts import FULL_SIZE, Kind
from p2pkv.launch import metrics
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.paced import caches, census, engines
from tests.cluster.agents import eventually
from tests.paced.single_node import (
    GPU_TOKENS,
    HOST_TOKENS,
    PROMPT_TOKENS,
    ask,
    count,
    evict_from_gpu,
    one_node,
)

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(netns.unavailable_reason(rates=True)), reason="needs network namespaces"),
    pytest.mark.skipif(not os.path.exists(".venv-mooncake"), reason="needs make bench-setup"),
]

LAYOUT = FULL_SIZE[Kind.REPLICATED]
PROMPT = client.random_prompt("first", PROMPT_TOKENS + 1)
MOONCAKE_METRICS_URL = "http://127.0.0.1:9003"


@pytest.fixture(scope="module")
def launcher(tmp_path_factory):
    log = tmp_path_factory.mktemp("launcher") / "fork-server.log"
    with engines.launcher(log, caches.environment_for(["mooncake"])) as started:
        yield started


def stored_token_bytes(nodes):
    """Return the host memory that a token takes, once only PROMPT has been saved."""
    spec = nodes.spec
    if spec.cache == "mooncake":
        return sum(metrics.scrape(MOONCAKE_METRICS_URL, "master_allocated_bytes").values()) / PROMPT_TOKENS
    if spec.cache == "p2pkv":
        namespaces = nodes.query_agent(0, "blocks")["namespaces"]
        return sum(each["count"] * each["layout"]["block_bytes"] for each in namespaces) / PROMPT_TOKENS
    pool_tokens = census.read(nodes.directory(0)).host.slots * spec.engine.block_tokens
    return round(HOST_TOKENS * spec.engine.token_bytes / pool_tokens)


@pytest.mark.parametrize(("cache", "copies"), [("offload", 1), ("lazy-offload", 2), ("mooncake", 1), ("p2pkv", 1)])
def test_a_cache_stores_as_few_copies_as_it_can_and_loads_them_on_both_ranks(launcher, tmp_path, cache, copies):
    with one_node(launcher, tmp_path, cache, LAYOUT) as nodes:
        engine = nodes.spec.engine
        pages = census.read(nodes.directory(0)).gpu.slots + 1  # vLLM reserves one
        assert pages * engine.block_tokens == GPU_TOKENS
        ask(nodes, PROMPT)
        eventually(lambda: stored_token_bytes(nodes) == copies * engine.token_bytes)
        evict_from_gpu(nodes)
        assert ask(nodes, PROMPT).cached_tokens == PROMPT_TOKENS
        assert count(nodes, "vllm:external_prefix_cache_hits_total") == PROMPT_TOKENS
