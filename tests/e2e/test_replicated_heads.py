"""Real vLLM replicas of a model with one KV head, at tensor-parallel sizes 1 and 2."""

import pytest

from p2pkv.bench.fleet.names import Connector
from p2pkv.launch.queries import query_agent
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import SUFFIX_TOKENS, prompt_of
from p2pkv_benchmarks.replicas.engine import IN_PROCESS_WORKER
from p2pkv_benchmarks.replicas.model import make_model
from tests.cluster.agents import eventually
from tests.e2e.one_head import PROMPT_BYTES, ROUNDING, SHAPE, TOKENS, answer
from tests.e2e.pair import agent_metric, engine_metric, reset_caches

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]


def test_head_is_stored_once_and_shared_between_sizes(vllm_python, tmp_path, monkeypatch, request):
    monkeypatch.setenv("VLLM_SERVER_DEV_MODE", "1")
    monkeypatch.setenv("TORCHDYNAMO_DISABLE", "1")  # or the first request compiles the sharded embedding
    model = make_model(vllm_python, tmp_path / "model", arguments=SHAPE)
    options = {"threads": 1, "gpu": False, "connector": Connector.PAGES, "cost_aware": False}
    with Cluster(vllm_python, model, "tcp", "256MiB", **options) as cluster:
        request.node.clusters = [cluster]
        cluster.start_agents(1)
        [agent] = cluster.agents
        one = cluster.start_replica(agent, name="one rank", variables=IN_PROCESS_WORKER)
        two = cluster.start_replica(agent, name="two ranks", flags=["--tensor-parallel-size", "2"])
        cluster.wait_for(one, two)
        assert engine_metric(two, "vllm:prompt_tokens_total") == 0  # the trial request is not counted

        for count, (writer, reader) in enumerate([(one, two), (two, one)], 1):
            prompt = prompt_of(count, TOKENS + SUFFIX_TOKENS)
            cold_tokens, computed = answer(writer, prompt)
            stored_bytes = count * PROMPT_BYTES
            eventually(lambda own=stored_bytes: agent_metric(agent, "p2pkv_arena_used_bytes", use="live") == own, 60)
            reset_caches(writer)
            cached_tokens, loaded = answer(reader, prompt)
            assert (cold_tokens, cached_tokens) == (0, TOKENS)
            assert loaded == pytest.approx(computed, abs=ROUNDING)

            # The suffix alone does not explain that agreement.
            _, other = answer(writer, [*prompt_of(0, 16), *prompt[TOKENS:]])
            assert other != pytest.approx(computed, abs=10 * ROUNDING)

        findings = query_agent(agent.http, "/v1/status")["findings"]
        assert [each for each in findings if each["level"] != "note"] == []
