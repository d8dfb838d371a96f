"""Real vLLM replicas with the connectors of a released version and of this one, as during a rolling upgrade."""

import json
import os
import subprocess

import pytest

from p2pkv.launch.cluster import Cluster
from p2pkv.launch.completions import complete, prompt_of
from p2pkv.launch.engine import Connector
from p2pkv.launch.queries import wait_visible
from tests.upgrade.conftest import before_1_3

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200)]

TOKENS = 1024


def released_config(cluster, socket):
    """Return the ``--kv-transfer-config`` that 1.0.0 documents, with the offloading spec for CPUs."""
    common = {"kv_role": "kv_both", "engine_id": f"{cluster.directory.name}-released"}
    if cluster.connector is Connector.PAGES:
        return common | {
            "kv_connector": "P2PKVConnector",
            "kv_connector_module_path": "p2pkv.connectors.vllm",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": {"socket": socket, "cost_aware": False},
        }
    tier = {"type": "P2PKVTier", "module_path": "p2pkv.connectors.vllm", "socket": socket, "cost_aware": False}
    options = {
        "spec_name": "CpuTieringOffloadingSpec",
        "spec_module_path": "p2pkv.connectors.vllm_cpu",
        "cpu_bytes_to_use": 512 << 20,
        "block_size": 256,
        "offload_prompt_only": False,
        "secondary_tiers": [tier],
    }
    return common | {"kv_connector": "OffloadingConnector", "kv_connector_extra_config": options}


@before_1_3
@pytest.mark.parametrize("connector", Connector)
def test_replicas_of_both_versions_cache_without_sharing(released, vllm_python, model, connector):
    """Releases up to 1.2.0 identify a model by fewer of its inputs, so their blocks cannot be trusted."""
    variables = {"PYTHONPATH": str(released), "PYTHONSAFEPATH": "1"}
    imported = [vllm_python, "-c", "import p2pkv; print(p2pkv.__file__)"]
    assert subprocess.check_output(imported, env=os.environ | variables, text=True).startswith(str(released))
    with Cluster(vllm_python, model, "tcp", threads=1, gpu=False, connector=connector, cost_aware=False) as cluster:
        cluster.start_agents(2)
        flags = ["--kv-transfer-config", json.dumps(released_config(cluster, cluster.agents[0].socket))]
        old = cluster.start_replica(None, name="released", flags=flags, variables=variables)
        new = cluster.start_replica(cluster.agents[1], name="current")
        cluster.wait_for(old, new)
        for seed, (writer, reader) in enumerate([(old, new), (new, old)]):
            computed = complete(writer.url, prompt := prompt_of(seed, TOKENS + 8))
            for agent in cluster.agents:
                wait_visible(agent.http, model.name, prompt, TOKENS)
            recomputed = complete(reader.url, prompt)
            assert (computed.cached_tokens, recomputed.cached_tokens) == (0, 0)
            assert recomputed.tokens == computed.tokens
