"""Real vLLM replicas of two layouts share one agent."""

import pytest

from p2pkv.bench.fleet.names import Connector
from p2pkv.connectors.link.agent_metric import reported_layout
from p2pkv.launch.queries import query_agent
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import SUFFIX_TOKENS, complete, prompt_of
from p2pkv_benchmarks.replicas.engine import IN_PROCESS_WORKER
from p2pkv_benchmarks.replicas.model import make_model
from tests.cluster.agents import eventually
from tests.e2e.pair import engine_metric, stored_blocks

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

SHAPE = ["--layers", "2", "--hidden", "256", "--intermediate", "512", "--heads", "4"]
TOKENS = 1024


def test_replicas_get_hits_only_within_their_layout(vllm_python, tmp_path, request):
    model = make_model(vllm_python, tmp_path / "model", arguments=SHAPE)
    options = {"threads": 1, "gpu": False, "connector": Connector.PAGES, "cost_aware": False}
    with Cluster(vllm_python, model, "tcp", "256MiB", **options) as cluster:
        request.node.clusters = [cluster]
        cluster.start_agents(1)
        [agent] = cluster.agents
        # The two layouts have equal hashes and block sizes but other KV, so a hit across them would be wrong.
        overrides = [[], ["--hf-overrides", '{"rms_norm_eps": 0.1}']]
        pairs = [
            [
                cluster.start_replica(agent, name=f"replica {n}{x}", flags=flags, variables=IN_PROCESS_WORKER)
                for x in "ab"
            ]
            for n, flags in enumerate(overrides)
        ]
        cluster.wait_for(*cluster.replicas)
        prompt = prompt_of(1, TOKENS + SUFFIX_TOKENS)

        def saved_layouts():
            return {each for each, keys in stored_blocks(agent).items() if len(keys) * each.block_tokens >= TOKENS}

        outputs = []
        for first, second in pairs:
            before = saved_layouts()
            computed = complete(first.url, prompt)
            [layout] = eventually(lambda before=before: saved_layouts() - before, 60)
            loaded = complete(second.url, prompt)
            assert (computed.cached_tokens, loaded.cached_tokens) == (0, TOKENS) and loaded.tokens == computed.tokens
            assert {engine_metric(each, "vllm:p2pkv_layout_id") for each in (first, second)} == {
                reported_layout([layout])
            }
            outputs.append(computed.tokens)
        assert outputs[0] != outputs[1]
        [found] = [each for each in query_agent(agent.http, "/v1/status")["findings"] if each["level"] != "note"]
        assert (found["name"], found["level"]) == ("layouts-differ", "warning") and "engine_format." in found["text"]
