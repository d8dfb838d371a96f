"""Each cache's tiers on a paced engine: they hit, return the right KV, and are no faster than their devices."""

import asyncio
import contextlib
import os

import pytest

from p2pkv.bench.fleet import client, kv, pace
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.paced import caches, engines
from p2pkv_benchmarks.paced.nodes import Nodes, NodeSpec

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(netns.unavailable_reason(rates=True)), reason="needs network namespaces"),
    pytest.mark.skipif(not os.path.exists(".venv-mooncake"), reason="needs make bench-setup"),
]

PROMPT_TOKENS = 8_192
ENGINE = engines.EngineSizes(context_tokens=9_000, gpu_tokens=30_000)
HOST_TOKENS = 66_000
OUTPUT_TOKENS = 8


@pytest.fixture(scope="module")
def launcher(tmp_path_factory):
    log = tmp_path_factory.mktemp("launcher") / "fork-server.log"
    with engines.launcher(log, caches.environment_for(["mooncake"])) as started:
        yield started


@contextlib.contextmanager
def one_node(launcher, logs, cache, **fields):
    spec = NodeSpec(cache, ENGINE, HOST_TOKENS, to_scale=True, **fields)
    with (
        netns.Network(2) as network,
        netns.inside(network.names[-1]),
        contextlib.closing(Nodes(launcher, spec, network, [0], logs)) as nodes,
    ):
        nodes.start()
        yield nodes


def ask(nodes, number):
    frontend = client.Frontend([nodes.url(0)], engines.MODEL_NAME)
    prompt = client.random_prompt(str(number), PROMPT_TOKENS + 1)
    body = client.request_body(frontend, prompt, OUTPUT_TOKENS, stream=True)

    async def send():
        async with client.connect(frontend) as http:
            return await client.complete(http, nodes.url(0), body, OUTPUT_TOKENS, str(number))

    response = asyncio.run(send())
    assert response.output == kv.right_output(prompt, OUTPUT_TOKENS), response.error
    return response


def assert_hit(response, bytes_per_s):
    assert response.cached_tokens == PROMPT_TOKENS
    assert response.ttft_s >= PROMPT_TOKENS * pace.TOKEN_BYTES / bytes_per_s


@pytest.mark.parametrize("cache", ["offload", "lazy-offload", "mooncake", "p2pkv"])
def test_a_prompt_that_left_the_gpu_hits_in_host_memory(launcher, tmp_path, monkeypatch, cache):
    monkeypatch.setattr(pace, "HOST_COPY_BYTES_PER_S", 10e9)  # so that no other delay could explain the TTFT
    with one_node(launcher, tmp_path, cache) as nodes:
        for number in range(7):  # after fewer, lazy-offload still has part of the first prompt on the GPU
            ask(nodes, number)
        assert_hit(ask(nodes, 0), pace.HOST_COPY_BYTES_PER_S)


@pytest.mark.parametrize("cache", ["offload", "mooncake", "p2pkv"])
def test_a_prompt_that_left_host_memory_hits_on_the_ssd_also_after_a_restart(launcher, tmp_path, cache):
    with one_node(launcher, tmp_path, cache, ssd_tokens=500_000, keeper=True) as nodes:
        for number in range(12):
            ask(nodes, number)
        assert_hit(ask(nodes, 1), pace.SSD_READ_BYTES_PER_S)
        nodes.restart(0)
        assert_hit(ask(nodes, 2), pace.SSD_READ_BYTES_PER_S)
