"""Two real vLLM replicas with ``P2PKVConnector``, each on two nodes. Every node has its own agent, and the second node
of each replica has its own ``/dev/shm``. The model is the tiny Qwen3-Next, unless a test makes its own.
"""

import itertools
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.bench.fleet.names import Connector
from p2pkv.launch.ports import free_ports
from p2pkv.launch.queries import query_agent
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import complete, prompt_of
from p2pkv_benchmarks.replicas.engine import IN_PROCESS_WORKER
from p2pkv_benchmarks.replicas.model import make_model
from tests.cluster import agents, switched_agent
from tests.cluster.agents import eventually
from tests.e2e import one_head
from tests.e2e.hybrid_settings import FLAGS, PREFIX_TOKENS
from tests.e2e.pair import (
    agent_metric,
    complete_and_count,
    delete_blocks,
    engine_metric,
    matched_tokens,
    reset_caches,
    stored_blocks,
)

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(os.geteuid() != 0, reason="NOT ROOT: cannot mount a second /dev/shm"),
]

OWN_SHM = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs tmpfs /dev/shm && exec "$@"', "sh"]
PARALLELISM = {
    "tp": ["--tensor-parallel-size", "2"],
    # With --enforce-eager, vLLM's CPU build fails in the second pipeline stage.
    "pp": ["--pipeline-parallel-size", "2", "--no-enforce-eager", "-cc.mode=2", "-cc.backend=eager"],
}
_seeds = itertools.count(90_000)


class TwoNodeReplicas(Cluster):
    """Replica A runs beside agents 0 and 1, and replica B beside agents 2 and 3."""

    def start_on(self, first, second, name, flags):
        (port,) = free_ports(1)
        flags = [*flags, "--nnodes", "2", "--master-addr", "127.0.0.1", "--master-port", str(port)]
        self.start_replica(second, name=f"{name} node 1", flags=[*flags, "--node-rank", "1", "--headless"])
        return self.start_replica(first, name=f"{name} node 0", flags=flags)

    def _start(self, name, command, *arguments):
        if "--headless" in command:  # only `vllm serve` implements it
            command = [*OWN_SHM, str(self.python.with_name("vllm")), "serve", *command[command.index("--model") + 1 :]]
        return super()._start(name, command, *arguments)


def set_environment(patch, parallelism):
    patch.setenv("VLLM_SERVER_DEV_MODE", "1")
    patch.setenv("VLLM_HOST_IP", "127.0.0.1")
    patch.setenv("GLOO_SOCKET_IFNAME", "lo")
    if parallelism == "tp":
        patch.setenv("TORCHDYNAMO_DISABLE", "1")  # or the first request compiles the sharded embedding


@pytest.fixture(scope="module", params=["tp", "pp"])
def _fleet(request, vllm_python, hybrid_model):
    options = {"capacity": "256MiB", "threads": 1, "gpu": False, "connector": Connector.PAGES, "cost_aware": False}
    flags = [*FLAGS, *PARALLELISM[request.param], "--num-gpu-blocks-override", "64"]
    with pytest.MonkeyPatch.context() as patch, TwoNodeReplicas(vllm_python, hybrid_model, "tcp", **options) as cluster:
        set_environment(patch, request.param)
        cluster.start_agents(4)
        cluster.a = cluster.start_on(*cluster.agents[:2], "replica A", flags)
        cluster.b = cluster.start_on(*cluster.agents[2:], "replica B", flags)
        cluster.wait_for(cluster.a, cluster.b)
        yield cluster


@pytest.fixture
def fleet(_fleet, request):
    request.node.clusters = [_fleet]  # failure reports include its logs
    return _fleet


def wait_matched(fleet, prompt, tokens):
    for agent in fleet.agents[2:]:
        eventually(lambda agent=agent: matched_tokens(agent, "hybrid", prompt) == tokens, 30)


def compute_on_a(fleet):
    prompt = prompt_of(next(_seeds), PREFIX_TOKENS + 20)
    cold = complete(fleet.a.url, prompt)
    assert cold.cached_tokens == 0
    wait_matched(fleet, prompt, PREFIX_TOKENS)
    return prompt, cold.tokens


def pulled_blocks(*agents):
    return [agent_metric(agent, "p2pkv_pulled_blocks_total") for agent in agents]


@pytest.mark.parametrize(("parallelism", "stopped_hosts"), [("pp", 1), ("tp", 2)])
def test_late_saves_lose_no_shard_to_reuse_or_a_stop(
    vllm_python, tmp_path, monkeypatch, request, parallelism, stopped_hosts
):
    block_tokens = 128
    prompt_tokens = 4 * block_tokens
    shape = ["--layers=2", "--hidden=256", "--intermediate=512", "--heads=4", "--kv-heads=2"]
    flags = f"--block-size {block_tokens} --num-gpu-blocks-override 40 --max-model-len 1024 --shutdown-timeout 60"
    model = make_model(vllm_python, tmp_path / "model", arguments=shape)
    options = {"threads": 1, "gpu": False, "connector": Connector.PAGES, "cost_aware": False}
    set_environment(monkeypatch, parallelism)
    with agents.Cluster() as cell, TwoNodeReplicas(vllm_python, model, "tcp", **options) as cluster:
        request.node.clusters = [cell, cluster]
        nodes = cell.start(2, capacity="256MiB", program=switched_agent.PROGRAM)
        for agent in nodes:
            switched_agent.set_short(agent.socket, True)
        all_flags = [*flags.split(), "--max-num-batched-tokens", "256", *PARALLELISM[parallelism]]
        first_host = cluster.start_on(*nodes, "replica", all_flags)
        cluster.wait_for(first_host)
        prompts = [prompt_of(next(_seeds), prompt_tokens + 8) for _ in range(16)]
        cold = [complete(first_host.url, prompt) for prompt in prompts]
        assert all(0 < agent.metric("p2pkv_blocks") < 4 * len(prompts) - 16 for agent in nodes)
        answer = complete(first_host.url, prompts[2])
        assert (answer.tokens, answer.cached_tokens) == (cold[2].tokens, prompt_tokens)

        def cached_tokens(prompt):
            url = f"http://127.0.0.1:{nodes[0].http_port}"
            found = query_agent(url, "/query", {"model": model.name, "token_ids": prompt})
            return max((hit["longest_matched"] for hits in found.values() for hit in hits.values()), default=0)

        for replica in cluster.replicas[-stopped_hosts:]:
            replica.child.process.terminate()
        first_host.child.wait(120)
        second_host = cluster.replicas[0]
        if stopped_hosts == 2:
            second_host.child.wait(120)
        second_host.child.kill()
        eventually(lambda: not any(agent.metric("p2pkv_hbm_bytes") for agent in nodes), 60)
        assert [agent.metric("p2pkv_blocks") for agent in nodes] == [4 * len(prompts)] * 2
        eventually(lambda: all(cached_tokens(prompt) == prompt_tokens for prompt in prompts), 30)


def test_hosts_with_the_same_head_store_it_once_and_share_with_one_rank(vllm_python, tmp_path, monkeypatch, request):
    model = make_model(vllm_python, tmp_path / "model", arguments=one_head.SHAPE)
    options = {"threads": 1, "gpu": False, "connector": Connector.PAGES, "cost_aware": False}
    set_environment(monkeypatch, "tp")
    with TwoNodeReplicas(vllm_python, model, "tcp", "256MiB", **options) as cluster:
        request.node.clusters = [cluster]
        cluster.start_agents(2)
        two = cluster.start_on(*cluster.agents, "two hosts", PARALLELISM["tp"])
        one = cluster.start_replica(cluster.agents[0], name="one rank", variables=IN_PROCESS_WORKER)
        cluster.wait_for(one, two)

        def live_bytes():
            return [agent_metric(agent, "p2pkv_arena_used_bytes", use="live") for agent in cluster.agents]

        for count, (writer, reader) in enumerate([(two, one), (one, two)], 1):
            prompt = prompt_of(next(_seeds), one_head.TOKENS + 6)
            _, computed = one_head.answer(writer, prompt)
            eventually(lambda own=count * one_head.PROMPT_BYTES: live_bytes() == [own, 0], 60)
            reset_caches(writer)
            eventually(lambda own=prompt: matched_tokens(cluster.agents[1], model.name, own) == one_head.TOKENS, 30)
            cached_tokens, loaded = one_head.answer(reader, prompt)
            assert cached_tokens == one_head.TOKENS
            assert loaded == pytest.approx(computed, abs=one_head.ROUNDING)
        assert agent_metric(cluster.agents[1], "p2pkv_pool_borrowed_bytes") == one_head.PROMPT_BYTES


def test_each_node_loads_its_own_shard(fleet):
    prompt, tokens = compute_on_a(fleet)
    answer = complete_and_count(fleet.b, prompt, *fleet.agents[2:])
    assert (answer.tokens, answer.cached_tokens) == (tokens, PREFIX_TOKENS)
    for shard, agent in enumerate(fleet.agents[2:]):
        assert {layout.rank for layout, hashes in stored_blocks(agent).items() if hashes} == {shard}
        node = query_agent(agent.http, "/v1/nodes")["self"]["node"]
        assert engine_metric(fleet.b, "vllm:p2pkv_shard_node", shard=str(shard), node=node) == 1


def test_missing_shard_is_a_miss_that_pulls_nothing(fleet):
    prompt, tokens = compute_on_a(fleet)
    eventually(lambda: not any(agent_metric(agent, "p2pkv_hbm_save_backlog_blocks") for agent in fleet.agents[:2]))
    reset_caches(fleet.a)
    for layout, hashes in stored_blocks(fleet.agents[1]).items():
        delete_blocks(fleet.agents[1], layout, hashes)
    wait_matched(fleet, prompt, 0)
    before = pulled_blocks(*fleet.agents[2:])
    answer = complete_and_count(fleet.b, prompt, *fleet.agents[2:])
    assert (answer.tokens, answer.cached_tokens) == (tokens, 0)
    assert pulled_blocks(*fleet.agents[2:]) == before


def test_agent_killed_during_a_load_means_recompute_until_it_restarts(fleet):
    (prompt, tokens), (first, second) = compute_on_a(fleet), fleet.agents[2:]
    before = pulled_blocks(first)
    second.child.signal(signal.SIGSTOP)  # holds the load open on the second node
    with ThreadPoolExecutor(1) as threads:
        try:
            loading = threads.submit(complete_and_count, fleet.b, prompt, first)
            eventually(lambda: pulled_blocks(first) > before, 60, why="the first node loads its shard")
            assert not loading.done()
        finally:
            second.child.kill()
        assert (loading.result().tokens, loading.result().cached_tokens) == (tokens, 0)
    assert engine_metric(fleet.b, "vllm:p2pkv_load_failures_total") > 0
    assert engine_metric(fleet.b, "vllm:p2pkv_agent_connected") == 0

    fleet.restart_agent(second)
    eventually(lambda: agent_metric(second, "p2pkv_hbm_workers") and agent_metric(second, "p2pkv_hbm_bytes"), 60)
    prompt, tokens = compute_on_a(fleet)
    answer = complete_and_count(fleet.b, prompt, first, second)
    assert (answer.tokens, answer.cached_tokens) == (tokens, PREFIX_TOKENS)
