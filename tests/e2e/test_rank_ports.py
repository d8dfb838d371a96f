"""The router and ``p2pkv verify`` in front of a real vLLM server whose data-parallel ranks each have a port."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.bench.fleet.names import Connector
from p2pkv.launch.child import Child
from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.queries import responds_ok
from p2pkv.scheduler.engines.load import read_load
from p2pkv_benchmarks.replicas.cluster import REPLICA_S, Cluster
from p2pkv_benchmarks.replicas.completions import prompt_of
from p2pkv_benchmarks.replicas.engine import cpu_environment, engine_environment, kv_transfer_config
from tests.cluster.agents import eventually
from tests.router.ports import consecutive_ports
from tests.router.process import RouterProcess, ask

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

AS_MOE = '{"num_experts": 2}'
"""vLLM has this mode only for mixtures of experts, but cannot dispatch to experts on a CPU. A dense model poses as
one, so its ranks still run in lockstep.
"""


def test_router_reaches_every_rank_and_keeps_a_prompt_on_its_own(vllm_python, model, tmp_path, request):
    first, second, supervisor, rpc = consecutive_ports(4)
    urls = [f"http://127.0.0.1:{port}" for port in (first, second)]
    with Cluster(vllm_python, model, "tcp", gpu=False) as cluster:
        request.node.clusters = [cluster]
        cluster.start_agents(1)
        [agent] = cluster.agents
        connector = kv_transfer_config(agent.socket, "ranks", gpu=False, connector=Connector.PAGES, cost_aware=False)
        command = [
            vllm_python, "-m", "vllm.entrypoints.cli.main", "serve", model, "--served-model-name", "demo",
            "--hf-overrides", AS_MOE,
            "--host", "127.0.0.1", "--port", first, "--data-parallel-multi-port-external-lb",
            "--data-parallel-supervisor-port", supervisor, "--data-parallel-size", 2, "--data-parallel-size-local", 2,
            "--data-parallel-address", "127.0.0.1", "--data-parallel-rpc-port", rpc, "--enforce-eager",
            "--dtype", "float32", "--block-size", 128, "--max-model-len", 2048, "--max-num-seqs", 8,
            "--enable-prompt-tokens-details", "--kv-transfer-config", json.dumps(connector),
        ]  # fmt: skip
        variables = engine_environment() | cpu_environment(1) | {"TMPDIR": str(cluster.directory)}
        with Child("vLLM", list(map(str, command)), tmp_path / "vllm.log", variables) as server:
            server.wait_until(lambda: responds_ok(f"http://127.0.0.1:{supervisor}/health"), REPLICA_S)
            with RouterProcess([f"{urls[0]}-{second}"], f"peer.seeds=127.0.0.1:{agent.peer_port}") as router:

                def send(seed):
                    body = {"model": "demo", "max_tokens": 4, "prompt": prompt_of(seed, 800)}
                    status, data, headers = ask(f"{router.url}/v1/completions", body)
                    assert status == 200, server.tail()
                    cached_tokens = json.loads(data)["usage"]["prompt_tokens_details"]["cached_tokens"]
                    return headers["x-p2pkv-endpoint"], cached_tokens

                with ThreadPoolExecutor(4) as threads:
                    chosen = [url for url, _ in threads.map(send, range(4))]
                assert set(chosen) == set(urls)
                for seed, url in enumerate(chosen):
                    # A rank's last metrics may still show a queue, which the router rightly avoids.
                    eventually(lambda: not total(scrape(router.url), "p2pkv_router_engine_waiting"))
                    assert send(seed) == (url, 768)
            for rank, url in enumerate(urls):
                served = 2 * chosen.count(url)
                eventually(lambda url=url, served=served: total(scrape(url), "vllm:request_success_total") == served)
                load = read_load(ask(f"{url}/metrics")[1].decode())
                assert (load.rank_numbers, load.rank_count, load.ranks) == ((rank,), 2, ())
                assert load.node
            verify = [sys.executable, "-m", "p2pkv.cli", "verify", "--agent", agent.http]
            done = subprocess.run([*verify, "--engines", f"{urls[0]}-{second}"], capture_output=True, timeout=300)
            assert done.returncode == 0, done
