"""Real engines that start with the command that ``p2pkv connect`` prints for each stack pass ``p2pkv verify``."""

import json
import os
import shlex
import subprocess
import sys

import pytest

from p2pkv.cli.manifests.documents import pod_specs
from p2pkv.launch.ports import free_ports
from p2pkv_benchmarks.replicas.cluster import Cluster, Replica
from p2pkv_benchmarks.replicas.engine import CHUNK_TOKENS, IN_PROCESS_WORKER, cpu_environment, engine_environment
from tests.e2e.pair import has_nixl
from tests.e2e.verify import verify
from tests.unit.cli import stacks

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(600)]

TOKENS = 2 * CHUNK_TOKENS
SHAPE = ("--layers=2", "--hidden=512", "--intermediate=2048", "--heads=8", "--kv-heads=2")


@pytest.fixture(scope="module")
def small_model(vllm_python, tmp_path_factory):
    folder = tmp_path_factory.mktemp("models") / "small"
    subprocess.run([vllm_python, "-m", "p2pkv.demo.tiny_model", folder, *SHAPE], check=True, stdout=sys.stderr)
    return folder


def connect(manifest):
    """Return the first pod spec of a connected manifest."""
    command = [sys.executable, "-m", "p2pkv.cli", "connect", "-", "--image", "p2pkv", "--json"]
    printed = subprocess.check_output(command, input=json.dumps(manifest), text=True)
    return next(pod_specs(json.loads(printed)))


def llm_d(model, options):
    nixl = stacks.NIXL | {"kv_buffer_device": "cpu"}
    return connect(stacks.llm_d_decoder(model, shlex.join(options), nixl))["containers"][0]


def kserve(model, options):
    pod = stacks.kserve_pod(env=stacks.variables(VLLM_ADDITIONAL_ARGS=shlex.join(options) + "\n"))
    return stacks.kserve_container(stacks.kserve_preset(model), connect(stacks.kserve_resource(template=pod)))


def production_stack(model, options):
    container = connect(stacks.production_stack("--enable-prefix-caching", *options, model=model))["containers"][0]
    # Without the plugin's help, vLLM refuses any connector with this variable.
    container["env"] += stacks.variables(PYTORCH_CUDA_ALLOC_CONF="expandable_segments:True")
    return container


def start(cluster, agent, container_of):
    """Run a stack's container as a local process, with the agent's socket in place of its mount."""
    port, nixl_port = free_ports(2)
    options = ["--host", "127.0.0.1", "--port", str(port), "--dtype", "float32", "--enforce-eager"]
    options += ["--max-model-len", "2048", "--max-num-seqs", "8"]
    command, environ = stacks.started(container_of(str(cluster.model), options))
    environ |= engine_environment() | cpu_environment(1) | IN_PROCESS_WORKER
    environ |= {
        "PATH": f"{cluster.python.parent}:{os.environ['PATH']}",
        "TMPDIR": str(cluster.directory),
        "P2PKV_SOCKET": agent.socket,
        "VLLM_HOST_IP": "127.0.0.1",
        "VLLM_NIXL_SIDE_CHANNEL_PORT": str(nixl_port),
        "UCX_NET_DEVICES": "lo",
    }
    replica = Replica(cluster._start(f"replica {port}", command, environ), f"http://127.0.0.1:{port}", True)
    cluster.replicas.append(replica)
    return replica


@pytest.mark.parametrize(
    "container_of",
    [pytest.param(llm_d, marks=pytest.mark.skipif(not has_nixl(), reason="NO NIXL")), kserve, production_stack],
)
def test_connected_engines_share(vllm_python, small_model, container_of, request):
    with Cluster(vllm_python, small_model, "tcp", gpu=False, capacity="256MiB") as cluster:
        request.node.clusters = [cluster]  # failure reports include its logs
        cluster.start_agents(2)
        source, reader = (start(cluster, agent, container_of) for agent in cluster.agents)
        cluster.wait_for(source, reader)
        result = verify(source.url, reader.url, cluster.agents[1].http, "--tokens", str(TOKENS))
        assert result["ok"] and result["cached_tokens"] == TOKENS, result
