"""A real vLLM replica whose prompts fit only into its pages and the arena together.

``tests/vllm/test_late_saves.py`` is the quick twin.
"""

from __future__ import annotations

import json
import subprocess

import pytest

from p2pkv.bench.fleet.names import Connector
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import complete, prompt_of
from tests.cluster.agents import eventually
from tests.e2e.pair import agent_metric, matched_tokens

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

BLOCK_TOKENS = 32
PAGES = 128
PROMPT_TOKENS = 10 * BLOCK_TOKENS
PROMPTS = 16
FLAGS = (
    f"--block-size {BLOCK_TOKENS} --num-gpu-blocks-override {PAGES} --max-model-len 512 --max-num-batched-tokens 256 "
    "--shutdown-timeout 30"
)


def block_bytes(model):
    config = json.loads((model / "config.json").read_text())
    values_per_token = 2 * config["num_hidden_layers"] * config["num_key_value_heads"] * config["head_dim"]
    return 4 * values_per_token * BLOCK_TOKENS


def test_pages_add_to_the_arena_and_are_saved_on_sigterm(vllm_python, tmp_path, request):
    model = tmp_path / "model"
    shape = ["--hidden", "512", "--intermediate", "1024", "--heads", "8"]
    subprocess.run([vllm_python, "-m", "p2pkv.demo.tiny_model", model, *shape], check=True)
    capacity = str(PAGES * block_bytes(model))
    with Cluster(
        vllm_python, model, "tcp", capacity, threads=1, gpu=False, connector=Connector.PAGES, cost_aware=False
    ) as cluster:
        request.node.clusters = [cluster]
        cluster.start_agents(1)
        (agent,) = cluster.agents
        replica = cluster.start_replica(agent, name="replica", flags=FLAGS.split())
        cluster.wait_for(replica)
        prompts = [prompt_of(90_000 + number, PROMPT_TOKENS + 8) for number in range(PROMPTS)]
        computed = [complete(replica.url, prompt).tokens for prompt in prompts]
        assert not agent_metric(agent, "p2pkv_memory_short")

        def all_hit():
            answers = [complete(replica.url, prompt) for prompt in prompts]
            assert [answer.tokens for answer in answers] == computed
            return all(answer.cached_tokens == PROMPT_TOKENS for answer in answers)

        assert not all_hit()
        eventually(lambda: agent_metric(agent, "p2pkv_memory_short"))
        eventually(all_hit, 120)

        newest = prompt_of(90_000 + PROMPTS, PROMPT_TOKENS + 8)
        complete(replica.url, newest)
        replica.child.stop(60)
        assert matched_tokens(agent, model.name, newest) == PROMPT_TOKENS
