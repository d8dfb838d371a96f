"""Real vLLM replicas with the connectors of a released version and of this one, as during a rolling upgrade."""

import contextlib
import json
import os
import subprocess

import pytest

from p2pkv.bench.fleet.names import Connector
from p2pkv.launch.queries import wait_visible
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import complete, prompt_of
from p2pkv_benchmarks.replicas.engine import kv_transfer_config
from tests.upgrade.releases import build

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200)]

TOKENS = 1024


@pytest.fixture
def released(source, vllm_python):
    """The directory that the release is installed in, for the engines' Python."""
    return build(source, vllm_python)


def released_config(cluster, socket, identity):
    """Return the ``--kv-transfer-config`` that 1.0.0 documents, with the offloading spec for CPUs."""
    common = {"kv_role": "kv_both", "engine_id": f"{cluster.directory.name}-released"}
    if cluster.connector is Connector.PAGES:
        return common | {
            "kv_connector": "P2PKVConnector",
            "kv_connector_module_path": "p2pkv.connectors.vllm",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": {"socket": socket, "cost_aware": False} | identity,
        }
    tier = {"type": "P2PKVTier", "module_path": "p2pkv.connectors.vllm", "socket": socket, "cost_aware": False}
    options = {
        "spec_name": "CpuTieringOffloadingSpec",
        "spec_module_path": "p2pkv.connectors.vllm_cpu",
        "cpu_bytes_to_use": 512 << 20,
        "block_size": 256,
        "offload_prompt_only": False,
        "secondary_tiers": [tier | identity],
    }
    return common | {"kv_connector": "OffloadingConnector", "kv_connector_extra_config": options}


@contextlib.contextmanager
def replicas_of_both_versions(released, vllm_python, model, connector, **identity):
    """Yield a cluster of two current agents, a replica with the released connector, and one with the current one."""
    variables = {"PYTHONPATH": str(released), "PYTHONSAFEPATH": "1"}
    imported = [vllm_python, "-c", "import p2pkv; print(p2pkv.__file__)"]
    assert subprocess.check_output(imported, env=os.environ | variables, text=True).startswith(str(released))
    with Cluster(vllm_python, model, "tcp", threads=1, gpu=False, connector=connector, cost_aware=False) as cluster:
        cluster.start_agents(2)
        flags = ["--kv-transfer-config", json.dumps(released_config(cluster, cluster.agents[0].socket, identity))]
        old = cluster.start_replica(None, name="released", flags=flags, variables=variables)
        config = kv_transfer_config(None, f"{cluster.directory.name}-current", gpu=False, connector=connector)
        config["kv_connector_extra_config"] = {"cost_aware": False} | identity
        flags = ["--kv-transfer-config", json.dumps(config)]
        new = cluster.start_replica(cluster.agents[1], name="current", flags=flags)
        cluster.wait_for(old, new)
        yield cluster, old, new


def cached_tokens_of_reader(cluster, writer, reader, seed):
    """Send a new prompt to both replicas in turn, check that their outputs are equal, and return the reader's hit."""
    prompt = prompt_of(seed, TOKENS + 8)
    computed = complete(writer.url, prompt)
    for agent in cluster.agents:
        wait_visible(agent.http, cluster.model.name, prompt, TOKENS)
    repeated = complete(reader.url, prompt)
    assert computed.cached_tokens == 0
    assert repeated.tokens == computed.tokens
    return repeated.cached_tokens


@pytest.mark.parametrize("connector", Connector)
def test_replicas_of_both_versions_cache_without_sharing(released, vllm_python, model, connector):
    """Releases up to 1.5.0 identify a model by samples of its weights, so their blocks cannot be trusted."""
    with replicas_of_both_versions(released, vllm_python, model, connector) as (cluster, old, new):
        assert cached_tokens_of_reader(cluster, old, new, seed=0) == 0
        assert cached_tokens_of_reader(cluster, new, old, seed=1) == 0


@pytest.mark.parametrize("connector", Connector)
def test_replicas_of_both_versions_share_with_a_revision(released, vllm_python, model, connector):
    with replicas_of_both_versions(released, vllm_python, model, connector, revision="a") as (cluster, old, new):
        assert cached_tokens_of_reader(cluster, old, new, seed=0) == TOKENS
        assert cached_tokens_of_reader(cluster, new, old, seed=1) == TOKENS
