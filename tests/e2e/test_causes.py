"""The causes of computed tokens add up to the count of two real vLLM engines, whose nodes evict."""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.bench.fleet.names import Connector
from p2pkv.wire.causes import Cause
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import complete, prompt_of
from p2pkv_benchmarks.replicas.model import make_model
from tests.cluster.agents import eventually
from tests.e2e.pair import agent_metric, engine_metric, say

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

SHAPE = ["--hidden", "256", "--intermediate", "256", "--heads", "4", "--kv-heads", "2", "--layers", "2"]
ARENA = "8MiB"  # 4,096 tokens, and each engine has pages for 2,048. The chats grow to about 25,000.
FLAGS = [
    "--block-size", "32", "--num-gpu-blocks-override", "64",
    "--max-model-len", "1792", "--max-num-batched-tokens", "300",
]  # fmt: skip
CHATS, TURNS = 24, 120


def mixed_traffic() -> list[tuple[int, list[int]]]:
    """Return replica numbers and prompts: growing chats with a common system prompt, branches and short prompts."""
    rng, traffic = random.Random(0), []
    chats = [prompt_of(0, 100) + prompt_of(1 + chat, 600) for chat in range(CHATS)]
    for turn in range(TURNS):
        chat, new = rng.choice(chats), prompt_of(1000 + turn, rng.randrange(5, 150))
        chat += new
        prompt = rng.choice([chat, chat, chat, chat[:400] + new, new])
        traffic.append((rng.randrange(2), prompt[:1700]))
    return traffic


def test_causes_add_up_to_what_the_engines_computed(vllm_python, tmp_path, request):
    model = make_model(vllm_python, tmp_path / "model", arguments=SHAPE)
    with Cluster(vllm_python, model, "tcp", ARENA, threads=1, gpu=False, connector=Connector.PAGES) as cluster:
        request.node.clusters = [cluster]  # failure reports include its logs
        cluster.start_agents(2)
        for agent, name in zip(cluster.agents, "AB", strict=True):
            cluster.start_replica(agent, name=f"replica {name}", flags=FLAGS, variables={"TORCHDYNAMO_DISABLE": "1"})
        cluster.wait_for(*cluster.replicas)

        def of_agents(name, **labels):
            return sum(agent_metric(agent, name, **labels) for agent in cluster.agents)

        def of_engines(**labels):
            name = "vllm:prompt_tokens_by_source_total"
            return sum(engine_metric(replica, name, **labels) for replica in cluster.replicas)

        traffic = mixed_traffic()
        with ThreadPoolExecutor(4) as clients:
            list(clients.map(lambda each: complete(cluster.replicas[each[0]].url, each[1], max_tokens=4), traffic))
        sent = sum(len(prompt) for _, prompt in traffic)
        eventually(lambda: of_engines() == sent and of_agents("p2pkv_prompt_tokens_total") >= sent, 60)

        causes = {cause.value: of_agents("p2pkv_computed_tokens_total", cause=cause) for cause in Cause}
        computed, attributed = of_engines(source="local_compute"), sum(causes.values())
        say(f"of {sent} prompt tokens, vLLM computed {computed:.0f}, and the causes add up to {attributed}: {causes}")
        assert attributed == pytest.approx(computed, rel=0.05)
        saved, external = of_agents("p2pkv_saved_prompt_tokens_total"), of_engines(source="external_kv_transfer")
        say(f"p2pkv saved {saved}; vLLM had {external:.0f} external and {sent - computed - external:.0f} own hits")
        assert saved == pytest.approx(external, rel=0.02)
        assert external > 0 and of_engines(source="local_cache_hit") > 0
        assert causes["evicted"] > 0.05 * computed
        blocks = {hash(tuple(prompt[:end])) for _, prompt in traffic for end in range(32, len(prompt), 32)}
        assert causes["new"] == pytest.approx(32 * len(blocks), rel=0.2)  # both engines may compute a block at once
