"""Paced engines with sliding windows or recurrent state: each cache's hits are right, and wrong ones are detected."""

import os

import pytest

from p2pkv.bench.fleet import client, kv
from p2pkv.bench.fleet.layouts import FULL_SIZE, Kind
from p2pkv.bench.fleet.names import Connector
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.paced import caches, engines
from tests.paced.single_node import OUTPUT_TOKENS, PROMPT_TOKENS, ask, count, evict_from_gpu, one_node, send

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(netns.unavailable_reason(rates=True)), reason="needs network namespaces"),
    pytest.mark.skipif(not os.path.exists(".venv-mooncake"), reason="needs make bench-setup"),
]

each_hybrid = pytest.mark.parametrize("kind", [Kind.WINDOW, Kind.STATE], ids=lambda kind: kind.value)


@pytest.fixture(scope="module")
def launcher(tmp_path_factory):
    log = tmp_path_factory.mktemp("launcher") / "fork-server.log"
    with engines.launcher(log, caches.environment_for(["mooncake"])) as started:
        yield started


def next_turn(prompt, response):
    return prompt + bytes(map(kv.WORDS.index, response.output)) + client.random_prompt("turn", 100)


@each_hybrid
@pytest.mark.parametrize(
    ("cache", "connector", "hosts"),
    [
        ("offload", Connector.PAGES, 1),
        ("lazy-offload", Connector.PAGES, 1),
        ("mooncake", Connector.PAGES, 1),
        ("p2pkv", Connector.PAGES, 1),
        ("p2pkv", Connector.TIER, 1),
        ("lazy-offload", Connector.PAGES, 2),
        ("mooncake", Connector.PAGES, 2),
        ("p2pkv", Connector.PAGES, 2),
    ],
)
def test_a_conversation_that_left_the_gpu_hits_in_host_memory(launcher, tmp_path, cache, connector, hosts, kind):
    prompt = client.random_prompt("first", PROMPT_TOKENS + 1)
    layout = FULL_SIZE[kind].scaled(1 / 8)
    with one_node(launcher, tmp_path, cache, layout, hosts=hosts, connector=connector) as nodes:
        first = ask(nodes, prompt)
        evict_from_gpu(nodes)
        assert ask(nodes, next_turn(prompt, first)).cached_tokens == PROMPT_TOKENS
        assert count(nodes, "vllm:external_prefix_cache_hits_total") == PROMPT_TOKENS


@each_hybrid
@pytest.mark.parametrize("scale", [1 / 8, 1])
def test_the_pages_of_an_answer_are_right(launcher, tmp_path, kind, scale):
    prompt = client.random_prompt("first", PROMPT_TOKENS - 70)
    # By default, vLLM keeps a state at the end of an answer, but no window.
    arguments = ["--prefix-cache-retention-interval", str(PROMPT_TOKENS)] if kind is Kind.WINDOW else []
    with one_node(launcher, tmp_path, "vllm", FULL_SIZE[kind].scaled(scale), arguments=arguments) as nodes:
        first = ask(nodes, prompt, 80)
        assert ask(nodes, next_turn(prompt, first)).cached_tokens == PROMPT_TOKENS


def test_a_hit_that_ends_inside_a_block_is_right(launcher, tmp_path):
    prompt = client.random_prompt("first", PROMPT_TOKENS + 200)
    with one_node(launcher, tmp_path, "vllm", FULL_SIZE[Kind.STATE], arguments=["--prefix-match-unit", "16"]) as nodes:
        first = ask(nodes, prompt)
        second_prompt = next_turn(prompt, first)
        second = ask(nodes, second_prompt)
        third = ask(nodes, next_turn(second_prompt, second))
    assert second.cached_tokens == PROMPT_TOKENS + 192
    assert third.cached_tokens == PROMPT_TOKENS + 304


@each_hybrid
def test_preempted_requests_resume_with_the_right_kv(launcher, tmp_path, kind):
    prompts = [client.random_prompt(str(number), 70) for number in range(32)]
    with one_node(launcher, tmp_path, "p2pkv", FULL_SIZE[kind].scaled(1 / 8), gpu_tokens=17_000) as nodes:
        responses = send(nodes, prompts, 400)
        assert count(nodes, "vllm:num_preemptions_total") > 0
    assert [response.output for response in responses] == [kv.right_output(prompt, 400) for prompt in prompts]


@each_hybrid
def test_a_flipped_byte_in_a_loaded_checkpoint_makes_the_output_wrong(tmp_path, kind):
    prompt = client.random_prompt("first", PROMPT_TOKENS + 1)
    with (
        engines.launcher(tmp_path / "fork-server.log", {}, modules=["tests.paced.flipped_loads"]) as faulty,
        one_node(faulty, tmp_path / "logs", "lazy-offload", FULL_SIZE[kind].scaled(1 / 8)) as nodes,
    ):
        ask(nodes, prompt)
        evict_from_gpu(nodes)
        (response,) = send(nodes, [prompt])
    assert response.cached_tokens == PROMPT_TOKENS
    assert response.output != kv.right_output(prompt, OUTPUT_TOKENS)
    engine_log = (tmp_path / "logs" / "engine-0.log").read_text()
    assert f"wrong KV: the checkpoint at token {PROMPT_TOKENS} is wrong in the groups [0]" in engine_log
