"""Two real vLLM replicas with ``P2PKVConnector``, each on two nodes. Every node has its own agent, and the second node
of each replica has its own ``/dev/shm``. The model is the tiny Qwen3-Next.
"""

import itertools
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.launch.cluster import Cluster
from p2pkv.launch.completions import complete, prompt_of
from p2pkv.launch.engine import Connector
from p2pkv.launch.ports import free_ports
from p2pkv.launch.queries import query_agent
from tests.cluster.agents import eventually
from tests.e2e.pair import (
    agent_metric,
    complete_and_count,
    delete_blocks,
    engine_metric,
    matched_tokens,
    reset_caches,
    stored_blocks,
)
from tests.e2e.test_hybrid import FLAGS, PREFIX_TOKENS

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


@pytest.fixture(scope="module", params=["tp", "pp"])
def _fleet(request, vllm_python, hybrid_model):
    options = {"capacity": "256MiB", "threads": 1, "gpu": False, "connector": Connector.PAGES, "cost_aware": False}
    flags = [*FLAGS, *PARALLELISM[request.param], "--num-gpu-blocks-override", "64"]
    with pytest.MonkeyPatch.context() as patch, TwoNodeReplicas(vllm_python, hybrid_model, "tcp", **options) as cluster:
        patch.setenv("VLLM_SERVER_DEV_MODE", "1")
        patch.setenv("VLLM_HOST_IP", "127.0.0.1")
        patch.setenv("GLOO_SOCKET_IFNAME", "lo")
        if request.param == "tp":
            patch.setenv("TORCHDYNAMO_DISABLE", "1")  # or the first request compiles the sharded embedding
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
