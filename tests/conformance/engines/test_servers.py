"""Runs real engines on the CPU with the documented commands: one computes a prompt, another node fetches it."""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import requests

from p2pkv.launch.child import Child
from p2pkv.launch.ports import free_ports
from p2pkv.launch.queries import responds_ok
from p2pkv.scheduler.engines.load import read_load
from p2pkv.testing.cell import metric, wait_until
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import complete, prompt_of
from p2pkv_benchmarks.replicas.engine import IN_PROCESS_WORKER, cpu_environment, engine_environment
from tests.conformance.replicas.sglang_server import ON_CPU

pytestmark = pytest.mark.timeout(900)
DOCS = Path(__file__).parents[3] / "docs"
LINKER, HICACHE, TOKENS = 0, 1, 1024
PROMPT = prompt_of(1, TOKENS + 8)
ADMIN = {"headers": {"Authorization": "Bearer test"}, "timeout": 300}
SGLANG = ("-m", "tests.conformance.replicas.sglang_on_cpu")


def command(page, number):
    return shlex.split(re.findall(r"```bash\n(.*?)```", (DOCS / page).read_text(), re.S)[number].replace("\\\n", ""))


@pytest.fixture(scope="module")
def llama(tmp_path_factory):
    folder, shape = tmp_path_factory.mktemp("llama") / "model", ["--hidden=512", "--intermediate=1024", "--heads=8"]
    subprocess.run([sys.executable, "-m", "p2pkv.demo.tiny_model", folder, *shape], check=True)
    return folder


@pytest.fixture
def launch(tmp_path, monkeypatch):
    # LMCache sets this to a fixed directory, from which servers would export the gauges of earlier runs.
    monkeypatch.delenv("PROMETHEUS_MULTIPROC_DIR", raising=False)
    children = []

    def launched(agent, *arguments, **variables):
        env = {"P2PKV_SOCKET": agent.socket, "SGLANG_USE_CPU_ENGINE": "1", "SGLANG_HOST_IP": "127.0.0.1"}
        log, env["TORCHDYNAMO_DISABLE"] = tmp_path / f"{len(children)}.log", "1"
        children.append(Child("server", [sys.executable, *map(str, arguments)], log, env | variables))
        return children[-1]

    yield launched
    for child in children:
        print(child.tail())
        child.kill()


def sglangs(cell, launch, model, *ways, more=()):
    servers = {}
    for agent, way, port in zip((cell.a, cell.b), ways, free_ports(2), strict=True):
        flags = [*command("sglang.md", way)[3:], *ON_CPU.split(), "--model-path", model, "--port", port, *more]
        servers[f"http://127.0.0.1:{port}"] = launch(agent, *SGLANG, *flags)
    for url, child in servers.items():
        child.wait_until(lambda url=url: responds_ok(f"{url}/model_info"), 600)
    return list(servers)


def post(url, **body):
    (answer := requests.post(url, json=body, **ADMIN)).raise_for_status()
    return answer.json()


def generate(url, prompt):
    sampling = {"temperature": 0, "max_new_tokens": 8, "ignore_eos": True}
    answer = post(f"{url}/generate", input_ids=prompt, sampling_params=sampling)
    return answer["output_ids"], answer["meta_info"]["cached_tokens"]


def held_tokens(cell, model, prompt):
    """Return how many tokens of a prompt each node holds, by the keys that an agent computes."""
    answer = post(f"{cell.a.http}/v1/score", model=model, token_ids=prompt)
    return {each["node"]: each["depth"] * each["block_tokens"] for each in answer["candidates"]}


def stores(cell, blocks, work, *arguments):
    def known():
        return metric(cell.a, "p2pkv_blocks") + metric(cell.b, "p2pkv_blocks")

    before, answer = known(), work(*arguments)
    wait_until(lambda: known() >= before + blocks, "the prompt is not stored")
    cell.wait_for_gossip()
    return answer


def verify(cell, source, reader):
    """Run ``p2pkv verify``, and return the reader's cached tokens and the name of its cause."""
    arguments = ["--json", "--engines", f"{source},{reader}", "--agent", cell.a.http]
    done = subprocess.run(["p2pkv", "verify", *arguments], capture_output=True, text=True, timeout=600)
    print(done.stdout, done.stderr)
    [result] = json.loads(done.stdout)["engines"]
    assert done.returncode == (1 if result["cause"] else 0)
    return result["cached_tokens"], result["cause"] and result["cause"]["name"]


@pytest.mark.long
def test_verify_passes_only_while_sglang_servers_share(cell, launch, tmp_path):
    model = tmp_path / "model"
    shape = ["--layers=2", "--hidden=128", "--intermediate=256", "--heads=2", "--kv-heads=2"]
    subprocess.run([sys.executable, "-m", "p2pkv.demo.tiny_model", model, *shape], check=True)
    a, b = sglangs(cell, launch, model, HICACHE, LINKER, more=["--enable-metrics", "--context-length=1024"])
    assert verify(cell, a, b) == (960, None)
    assert verify(cell, b, a) == (960, None)
    assert verify(cell, b, b.replace("127.0.0.1", "localhost")) == (0, "same-engine")
    assert post(f"{b}/update_weights_from_disk", model_path=str(model))["success"]
    assert verify(cell, a, b) == (0, "sharing-disabled")


@pytest.mark.long
def test_sglang_with_hicache_and_with_the_linker_pull_from_each_other(cell, launch, llama):
    a, b = sglangs(cell, launch, llama, HICACHE, LINKER, more=["--admin-api-key=test", "--enable-metrics"])
    for holder, reader, prompt in ((a, b, PROMPT), (b, a, PROMPT[::-1])):
        tokens, cached = stores(cell, 16, generate, holder, prompt)
        assert (cached, generate(reader, prompt)) == (0, (tokens, TOKENS))
        load = read_load(requests.get(f"{holder}/metrics", **ADMIN).text)
        assert held_tokens(cell, load.cache, prompt)[f"{load.node:016x}"] == TOKENS
    assert post(f"{b}/update_weights_from_disk", model_path=str(llama))["success"]
    assert generate(b, PROMPT)[1] == 0
    route, backend = f"{a}/hicache/storage-backend", command("sglang.md", HICACHE)[-1]
    wait_until(lambda: requests.delete(route, **ADMIN).ok, "the backend is not detached")
    again = {"hicache_storage_backend": "dynamic", "hicache_storage_backend_extra_config_json": backend}
    assert "may have been updated" in requests.put(route, json=again, **ADMIN).text


@pytest.mark.long
@pytest.mark.parametrize("way", [HICACHE, LINKER], ids=["hicache", "linker"])
def test_sglang_with_a_second_pool_for_sliding_windows(cell, launch, llama, way):
    layers = json.loads((llama / "config.json").read_text())["num_hidden_layers"]
    hybrid = {"is_hybrid_swa": True, "hybrid_layer_pattern": [1, 0] * (layers // 2), "sliding_window": 1280}
    a, b = sglangs(cell, launch, llama, way, way, more=["--json-model-override-args", json.dumps(hybrid)])
    tokens, _ = stores(cell, 2 * 16, generate, a, PROMPT)
    assert max(held_tokens(cell, str(llama), PROMPT).values()) == TOKENS
    assert generate(b, PROMPT) == (tokens, TOKENS)


@pytest.mark.long
@pytest.mark.parametrize("way", [HICACHE, LINKER], ids=["hicache", "linker"])
def test_sglang_with_tensor_parallelism_across_two_nodes(cell, launch, llama, way):
    *ports, rendezvous = free_ports(3)
    flags = [*command("sglang.md", way)[3:], *ON_CPU.split(), "--model-path", llama, "--tp-size=2", "--nnodes=2"]
    flags += [f"--dist-init-addr=127.0.0.1:{rendezvous}", f"--weight-version={way}"]
    cpus = os.sched_getaffinity(0)
    env = {"GLOO_SOCKET_IFNAME": "lo", "SGLANG_CPU_OMP_THREADS_BIND": f"{min(cpus)}|{max(cpus)}"}
    leader, _ = (
        launch(agent, *SGLANG, *flags, "--node-rank", node, "--port", port, **env)
        for node, (agent, port) in enumerate(zip((cell.a, cell.b), ports, strict=True))
    )
    url = f"http://127.0.0.1:{ports[0]}"
    leader.wait_until(lambda: responds_ok(f"{url}/model_info"), 600)

    def after_flush():
        wait_until(lambda: requests.post(f"{url}/flush_cache", **ADMIN).ok, "SGLang's own cache is not flushed")
        return generate(url, PROMPT)

    tokens, _ = stores(cell, 2 * 16, generate, url, PROMPT)
    assert after_flush() == (tokens, TOKENS)
    with cell.killed(cell.b):
        assert after_flush() == (tokens, 0)


@pytest.mark.long
def test_vllm_with_lmcaches_server(cell, launch, llama):
    with Cluster(Path(sys.executable), llama, "tcp", threads=1, gpu=False) as cluster:
        for agent in (cell.a, cell.b):
            port, http, metrics = free_ports(3)
            server = launch(
                agent, "-c", "from lmcache.cli.main import main; main()", *command("other-engines.md", 0)[1:],
                "--l1-size-gb=0.25", "--no-l1-use-lazy", "--supported-transfer-mode=engine_driven",
                "--port", port, "--http-port", http, "--prometheus-port", metrics,
            )  # fmt: skip
            server.wait_until(lambda http=http: responds_ok(f"http://127.0.0.1:{http}/healthcheck"), 120)
            transfer = {
                "kv_connector": "LMCacheMPConnector",
                "kv_connector_module_path": "lmcache.integration.vllm.lmcache_mp_connector",
                "kv_role": "kv_both",
                "kv_connector_extra_config": {"lmcache.mp.port": port},
            }
            flags = [
                "--kv-transfer-config",
                json.dumps(transfer),
                "--max-model-len=2048",
                "--max-num-batched-tokens=2048",
            ]
            cluster.start_replica(None, name=f"replica {port}", flags=flags)
        cluster.wait_for(*cluster.replicas)
        cold = stores(cell, 4, complete, cluster.replicas[0].url, PROMPT)
        assert max(held_tokens(cell, str(llama), PROMPT).values()) == TOKENS
        pulled = complete(cluster.replicas[1].url, PROMPT)
        assert (pulled.tokens, pulled.cached_tokens) == (cold.tokens, TOKENS)


def aibrix_replica(launch, agent, model, *more, **variables):
    """Start vLLM with AIBrix's connector. Return a function that waits for the server and completes ``PROMPT``."""
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    transfer = {
        "kv_connector": "AIBrixOffloadingConnector",
        "kv_connector_module_path": "tests.conformance.replicas.aibrix_on_cpu",
        "kv_role": "kv_both",
    }
    variables["AIBRIX_KV_CACHE_OL_L2_CACHE_BACKEND"] = "P2PKV"
    variables |= engine_environment() | cpu_environment(1) | {"VLLM_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo"}
    server = launch(
        agent, "-m", "vllm.entrypoints.cli.main", "serve", model, "--served-model-name=demo", "--host=127.0.0.1",
        "--port", port, "--dtype=float32", "--enforce-eager", "--max-model-len=2048", "--max-num-seqs=8",
        "--block-size=64", "--no-enable-prefix-caching", "--kv-transfer-config", json.dumps(transfer), *more,
        VLLM_USE_V2_MODEL_RUNNER="0", AIBRIX_KV_CACHE_OL_L1_CACHE_ENABLED="0",
        AIBRIX_KV_CACHE_OL_P2PKV_DEADLINE_MS="20000",
        AIBRIX_KV_CACHE_OL_TIME_MEASUREMENT_ENABLED="0",  # it uses CUDA events
        **variables,
    )  # fmt: skip

    def completed(ask=lambda url: complete(url, PROMPT).tokens):
        """Return the output and the tokens that each rank reused, which AIBrix reports only in its log."""
        server.wait_until(lambda: responds_ok(f"{url}/health"), 600)
        before = len(server.log.read_text())
        tokens = ask(url)
        return tokens, [int(each) for each in re.findall(r"reused (\d+) tokens", server.log.read_text()[before:])]

    return completed


@pytest.mark.long
def test_vllm_with_aibrix_pulls_from_a_peer(cell, launch, llama):
    a = aibrix_replica(launch, cell.a, llama, **IN_PROCESS_WORKER)
    b = aibrix_replica(launch, cell.b, llama, **IN_PROCESS_WORKER, AIBRIX_KV_CACHE_OL_P2PKV_ZERO_COPY="1")
    before = metric(cell.b, "p2pkv_pulled_blocks_total")
    tokens, reused = stores(cell, 16, a)
    assert (reused, b()) == ([], (tokens, [TOKENS]))
    assert metric(cell.b, "p2pkv_pulled_blocks_total") == before + 16
    assert a() == (tokens, [TOKENS])


@pytest.mark.long
def test_vllm_with_aibrix_keeps_salts_apart(cell, launch, llama):
    def with_salt(salt):
        body = {"model": "demo", "prompt": PROMPT, "max_tokens": 4, "temperature": 0, "cache_salt": salt}
        return lambda url: post(f"{url}/v1/completions", **body)["choices"][0]["text"]

    replica = aibrix_replica(launch, cell.a, llama, **IN_PROCESS_WORKER, AIBRIX_KV_CACHE_OL_P2PKV_MODEL="salts")
    text, _ = stores(cell, 16, replica, with_salt("alice"))
    assert replica(with_salt("alice")) == (text, [TOKENS])
    assert replica(with_salt("bob")) == replica(with_salt(None)) == (text, [])


@pytest.mark.long
def test_vllm_with_aibrix_computes_all_prompt_logprobs(cell, launch, llama):
    def logprobs(url):
        answer = post(f"{url}/v1/completions", model="demo", prompt=PROMPT, max_tokens=1, prompt_logprobs=0)
        return answer["choices"][0]["prompt_logprobs"]

    replica = aibrix_replica(launch, cell.a, llama, **IN_PROCESS_WORKER, AIBRIX_KV_CACHE_OL_P2PKV_MODEL="logprobs")
    expected, _ = stores(cell, 16, replica, logprobs)
    assert replica(logprobs) == (expected, [])
    assert replica()[1] == [TOKENS]


@pytest.mark.long
def test_vllm_with_aibrix_and_tensor_parallelism(cell, launch, llama):
    replica = aibrix_replica(launch, cell.a, llama, "--tensor-parallel-size=2")
    tokens, reused = stores(cell, 2 * 16, replica)
    assert (reused, replica()) == ([], (tokens, [TOKENS, TOKENS]))
    with cell.killed(cell.a):
        assert replica() == (tokens, [])
