"""Real engines that get a stop signal while some prompts are only in their pages.

``tests/vllm/test_late_saves.py`` and ``tests/pages/test_stop.py`` are the quick twins.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import socket
import urllib.parse
import urllib.request

import pytest

from p2pkv.launch.ports import free_ports
from p2pkv.launch.queries import query_agent
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import complete, prompt_of
from p2pkv_benchmarks.replicas.engine import API_SERVER
from p2pkv_benchmarks.replicas.model import make_model
from tests.cluster import agents, switched_agent
from tests.cluster.agents import eventually
from tests.e2e import newest
from tests.e2e.pair import has_nixl

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(600)]

BLOCK_TOKENS = 128
PROMPT_BLOCKS = 4
PROMPTS = 6
PATIENCE_S = 120
SHAPE = ["--layers=2", "--hidden=256", "--intermediate=512", "--heads=4", "--kv-heads=2"]
FLAGS = f"--block-size {BLOCK_TOKENS} --num-gpu-blocks-override 200 --max-num-batched-tokens 1024"
CONNECTOR = {"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}
WITH_NIXL = {
    "kv_connector": "MultiConnector",
    "kv_role": "kv_both",
    "kv_load_failure_policy": "recompute",
    "kv_connector_extra_config": {
        "connectors": [
            {
                "kv_connector": "NixlConnector",
                "kv_role": "kv_producer",
                "kv_buffer_device": "cpu",
                "kv_connector_extra_config": {"kv_lease_duration": 600},
            },
            CONNECTOR,
        ]
    },
}


class Node:
    """An agent whose memory is short, and an engine whose finished prompts are only in its pages."""

    def __init__(self, cluster, agent, *, transfer, has_worker_process, timeout_s):
        self.agent = agent
        self._model = cluster.model.name
        variables = {
            "P2PKV_SOCKET": agent.socket,
            "VLLM_ENABLE_V1_MULTIPROCESSING": str(int(has_worker_process)),
            "VLLM_NIXL_SIDE_CHANNEL_HOST": "127.0.0.1",
            "VLLM_NIXL_SIDE_CHANNEL_PORT": str(free_ports(1)[0]),
            "UCX_NET_DEVICES": "lo",
            "TORCHDYNAMO_DISABLE": "1",
            "VLLM_LOGGING_LEVEL": "INFO",
            "PYTHONFAULTHANDLER": "1",
        }
        flags = [*FLAGS.split(), f"--shutdown-timeout={timeout_s}", "--kv-transfer-config", json.dumps(transfer)]
        self.replica = cluster.start_replica(None, name="replica", flags=flags, variables=variables)
        self.child = self.replica.child
        cluster.wait_for(self.replica)
        eventually(self._saves_late, PATIENCE_S)
        self._saved_before = self._saved_blocks()
        self._prompts = [prompt_of(seed, PROMPT_BLOCKS * BLOCK_TOKENS + 8) for seed in range(PROMPTS)]
        for prompt in self._prompts:
            complete(self.replica.url, prompt, max_tokens=1)
        eventually(self.offers_all_prompts, PATIENCE_S)
        assert self._saved_blocks() == self._saved_before

    def _saves_late(self):
        prompt = prompt_of(int.from_bytes(os.urandom(4)), BLOCK_TOKENS + 8)
        saved_before = self._saved_blocks()
        complete(self.replica.url, prompt, max_tokens=1)
        eventually(lambda: self._offered_tokens(prompt), PATIENCE_S)
        return self._saved_blocks() == saved_before

    def _saved_blocks(self):
        eventually(lambda: not self.agent.metric("p2pkv_hbm_save_backlog_blocks"), PATIENCE_S)
        return self.agent.metric("p2pkv_blocks")

    def _offered_tokens(self, prompt):
        url = f"http://127.0.0.1:{self.agent.http_port}"
        answer = query_agent(url, "/query", {"model": self._model, "token_ids": prompt})
        return sum(found["longest_matched"] for nodes in answer.values() for found in nodes.values())

    def offers_all_prompts(self):
        return all(self._offered_tokens(prompt) == PROMPT_BLOCKS * BLOCK_TOKENS for prompt in self._prompts)

    def has_saved_enough(self):
        return self._saved_blocks() >= self._saved_before + PROMPTS * PROMPT_BLOCKS

    def assert_prompts_outlived_engine(self):
        eventually(lambda: not self.agent.metric("p2pkv_hbm_bytes"), PATIENCE_S)
        assert self.offers_all_prompts()

    def post(self, **fields):
        """Send a request with a short prompt, and return the open response."""
        body = {"model": "demo", "prompt": prompt_of(99, 20), "ignore_eos": True} | fields
        url = f"{self.replica.url}/v1/completions"
        request = urllib.request.Request(url, json.dumps(body).encode(), {"content-type": "application/json"})
        return urllib.request.urlopen(request, timeout=PATIENCE_S)

    @contextlib.contextmanager
    def long_answer(self):
        with self.post(max_tokens=16_000, stream=True) as response:
            response.readline()
            yield

    @contextlib.contextmanager
    def stalled_upload(self):
        address = urllib.parse.urlsplit(self.replica.url)
        headers = ["Host: test", "Content-Type: application/json", "Content-Length: 2", "Expect: 100-continue"]
        with socket.create_connection((address.hostname, address.port), PATIENCE_S) as client:
            client.sendall("\r\n".join(["POST /v1/completions HTTP/1.1", *headers, "", ""]).encode())
            assert b"100 Continue" in client.recv(1_024)
            yield


@pytest.fixture(params=["oldest", "newest"])
def start(request, vllm_python, tmp_path):
    python = vllm_python if request.param == "oldest" else newest.PYTHON
    if not python.exists():
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("NO NEWEST VLLM: run `make vllm-newest`")
    model = make_model(python, tmp_path / "model", arguments=SHAPE)
    with agents.Cluster() as cell, Cluster(python, model, threads=1, gpu=False) as cluster:
        request.node.clusters = [cell, cluster]
        [agent] = cell.start(capacity="256MiB", program=switched_agent.PROGRAM)
        switched_agent.set_short(agent.socket, True)
        yield lambda transfer=CONNECTOR, **options: Node(cluster, agent, transfer=transfer, **options)


@pytest.mark.parametrize("delay", ["answer", "handoff"])
def test_saves_do_not_wait_for_the_drain(start, delay):
    if delay == "handoff" and not has_nixl():
        pytest.skip("NO NIXL")
    node = start(WITH_NIXL if delay == "handoff" else CONNECTOR, has_worker_process=False, timeout_s=600)
    handoff = {"max_tokens": 1, "kv_transfer_params": {"do_remote_decode": True}}
    with node.post(**handoff) if delay == "handoff" else node.long_answer():
        node.child.process.terminate()
        eventually(node.has_saved_enough, PATIENCE_S)
        eventually(lambda: not node.agent.metric("p2pkv_hbm_save_backlog_blocks"), PATIENCE_S)
        log = node.child.log.read_text()
        assert "EngineCore: start mode=drain" in log
        assert "EngineCore: request processing complete" not in log
        node.child.kill()  # as at the end of the timeout
    node.assert_prompts_outlived_engine()


def test_saves_do_not_wait_for_several_api_servers_to_exit(start, monkeypatch):
    start_child = Cluster._start

    def start_two_servers(cluster, name, command, *arguments):
        at = command.index(API_SERVER)
        serve = ["vllm.entrypoints.cli.main", "serve", command[at + 2], "--api-server-count=2"]
        return start_child(cluster, name, [*command[:at], *serve, *command[at + 3 :]], *arguments)

    monkeypatch.setattr(Cluster, "_start", start_two_servers)
    node = start(has_worker_process=False, timeout_s=600)
    with node.stalled_upload():
        node.child.process.terminate()
        eventually(node.has_saved_enough, 30)
        assert "EngineCore: trigger received" not in node.child.log.read_text()
        node.child.kill()  # as at the end of the timeout
    node.assert_prompts_outlived_engine()


@pytest.mark.parametrize(
    ("number", "is_busy"), [(signal.SIGTERM, False), (signal.SIGINT, False), (signal.SIGTERM, True)], ids=str
)
def test_saves_survive_a_signal_to_all_processes(start, number, is_busy):
    # vLLM's handler can deadlock if the API server's signal interrupts it. The timeout then ends the engine core.
    node = start(has_worker_process=True, timeout_s=25)
    with node.long_answer() if is_busy else contextlib.nullcontext():
        node.child.signal(number)
        node.child.wait(PATIENCE_S)
    node.assert_prompts_outlived_engine()
    log = node.child.log.read_text()
    assert "did not finish saving" not in log
    assert is_busy or not re.search(r"\((EngineCore|Worker) pid=\d+\).* Traceback", log)
