"""Runs agents, NVIDIA Dynamo's frontend and unmodified ``dynamo.vllm`` workers on the CPU build of vLLM."""

from __future__ import annotations

import itertools
import json
import socket
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from http.client import HTTPResponse
from pathlib import Path
from typing import Any

from p2pkv.launch.child import Child
from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.ports import free_ports
from p2pkv.launch.queries import responds_ok, wait_visible
from p2pkv_benchmarks.replicas.completions import prompt_of
from p2pkv_benchmarks.replicas.engine import IN_PROCESS_WORKER, cpu_environment, engine_environment
from tests.cluster.agents import AgentProcess, Cluster, eventually

OVERLAY = Path(__file__).parents[2] / ".venv-dynamo"
MODEL = "tiny"
BLOCK_TOKENS = 128
CACHE_TOKENS = 4_096
"""The size of a worker's own KV cache."""
CONNECTOR = {"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}
START_S = 400
HOST_VARIABLES = (
    "VLLM_HOST_IP",
    "VLLM_NIXL_SIDE_CHANNEL_HOST",
    "DYN_SYSTEM_HOST",
    "DYN_TCP_RPC_HOST",
    "DYN_TCP_RESPONSE_STREAM_HOST",
    "DYN_EVENT_PLANE_HOST",
)
_seeds = itertools.count()


def is_network_private() -> bool:
    """Return whether loopback is the only interface. Dynamo opens some ports on all of them."""
    return [name for _, name in socket.if_nameindex()] == ["lo"]


def new_prompt(tokens: int) -> list[int]:
    """Return token IDs that no earlier prompt starts with."""
    return prompt_of(next(_seeds), tokens)


@dataclass
class Worker:
    """A ``dynamo.vllm`` process. :meth:`Stack.wait_for` sets ``id``, which is Dynamo's instance ID."""

    child: Child
    agent: AgentProcess
    url: str
    request_port: int
    id: int = 0

    def prompt_tokens(self, source: str) -> float:
        """Return the tokens so far from ``local_compute``, ``local_cache_hit`` or ``external_kv_transfer``."""
        name = "vllm:prompt_tokens_by_source_total"
        return total(scrape(self.url, name), name, source=source)

    def wait_until_shared(self, prompt: list[int]) -> None:
        """Wait until the worker's agent knows a holder of the prompt's full blocks."""
        tokens = len(prompt) // BLOCK_TOKENS * BLOCK_TOKENS
        wait_visible(f"http://127.0.0.1:{self.agent.http_port}", MODEL, prompt, tokens)


@dataclass(frozen=True)
class Answer:
    """A completion, and the ID of the worker that generated it."""

    text: str
    cached_tokens: int
    worker_id: int


class Stack(ExitStack):
    """A context manager for one Dynamo deployment. Start its agents with ``cluster.start``."""

    def __init__(self, python: Path, model: Path) -> None:
        assert is_network_private()
        super().__init__()
        self.cluster = self.enter_context(Cluster())
        self.workers: list[Worker] = []
        self.url = ""
        self._python = python
        self._model = model
        self._children: list[Child] = []

    def start_frontend(self, *flags: str) -> Child:
        """Start a frontend with the KV router, and send later requests to it."""
        [port] = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        address = ["--http-host", "127.0.0.1", "--http-port", str(port)]
        frontend = self._start("dynamo.frontend", [*address, "--router-mode", "kv", *flags], {})
        frontend.wait_until(lambda: responds_ok(f"{self.url}/live"), START_S)
        return frontend

    def start_worker(
        self,
        agent: AgentProcess,
        *flags: str,
        config: Mapping[str, Any] | None = CONNECTOR,
        variables: Mapping[str, str] = {},
    ) -> Worker:
        """Start a worker that publishes KV events, without waiting for it. ``flags`` override the defaults."""
        system_port, request_port, events_port, nixl_port = free_ports(4)
        events = {"enable_kv_cache_events": True, "publisher": "zmq", "endpoint": f"tcp://*:{events_port}"}
        arguments = [
            "--model", str(self._model), "--served-model-name", MODEL, "--dtype", "float32", "--enforce-eager",
            "--block-size", str(BLOCK_TOKENS), "--num-gpu-blocks-override", str(CACHE_TOKENS // BLOCK_TOKENS + 1),
            "--max-model-len", "3072", "--max-num-seqs", "8", "--max-num-batched-tokens", "1024",
            "--kv-events-config", json.dumps(events),
        ]  # fmt: skip
        if config:
            arguments += ["--kv-transfer-config", json.dumps(config)]
        variables = {
            "P2PKV_SOCKET": agent.socket,
            "DYN_SYSTEM_PORT": str(system_port),
            "DYN_TCP_RPC_PORT": str(request_port),
            "VLLM_NIXL_SIDE_CHANNEL_PORT": str(nixl_port),
            **variables,
        }
        child = self._start("dynamo.vllm", [*arguments, *flags], variables)
        self.workers.append(Worker(child, agent, f"http://127.0.0.1:{system_port}", request_port))
        return self.workers[-1]

    def remove_worker(self, worker: Worker) -> None:
        """Kill a worker, and wait until the frontend no longer lists it."""
        worker.child.kill()
        self.workers.remove(worker)
        eventually(lambda: all(instance["instance_id"] != worker.id for instance in self.instances()), START_S)

    def wait_for(self, *workers: Worker, prefillers: Sequence[Worker] = ()) -> None:
        """Wait until each of the workers has served a request through the frontend."""
        for worker in (*prefillers, *workers):
            worker.child.wait_until(lambda worker=worker: self._find_id(worker), START_S)
        for route in itertools.product(workers, prefillers or [None]):
            route[0].child.wait_until(lambda route=route: self._serves(*route), START_S)

    def ask(
        self, prompt: list[int], worker: Worker | None = None, prefiller: Worker | None = None, **fields: Any
    ) -> Answer:
        """Complete a prompt on the given workers, or on those that the router chooses."""
        nvext: dict[str, Any] = {"extra_fields": ["worker_id"]}
        if worker and prefiller:
            nvext |= {"decode_worker_id": worker.id, "prefill_worker_id": prefiller.id}
        elif worker:
            nvext["backend_instance_id"] = worker.id
        with self.post(prompt, nvext=nvext, **fields) as response:
            body = json.load(response)
        details = body["usage"].get("prompt_tokens_details") or {}
        worker_id = body["nvext"]["worker_id"]["decode_worker_id"]
        return Answer(body["choices"][0]["text"], details.get("cached_tokens") or 0, worker_id)

    def post(self, prompt: list[int], **fields: Any) -> HTTPResponse:
        """Send a request for a greedy completion, and return the open response."""
        body = {"model": MODEL, "prompt": prompt, "max_tokens": 16, "temperature": 0, "ignore_eos": True} | fields
        headers = {"content-type": "application/json"}
        request = urllib.request.Request(f"{self.url}/v1/completions", json.dumps(body).encode(), headers)
        return urllib.request.urlopen(request, timeout=120)

    def instances(self) -> list[dict[str, Any]]:
        """Return the workers that the frontend lists."""
        with urllib.request.urlopen(f"{self.url}/health", timeout=30) as response:
            return [instance for instance in json.load(response)["instances"] if instance["endpoint"] == "generate"]

    def logs(self) -> Iterator[tuple[str, str]]:
        """Yield a title and the log tail for each process."""
        yield from self.cluster.logs()
        for child in self._children:
            yield child.name, child.tail()

    def _find_id(self, worker: Worker) -> bool:
        for instance in self.instances():
            if f":{worker.request_port}/" in str(instance["transport"]):
                worker.id = instance["instance_id"]
        return bool(worker.id)

    def _serves(self, worker: Worker, prefiller: Worker | None) -> bool:
        try:
            self.ask(new_prompt(300), worker, prefiller, max_tokens=2)
        except urllib.error.HTTPError as error:
            error.close()
            return False
        return True

    def _start(self, module: str, arguments: Sequence[str], variables: Mapping[str, str]) -> Child:
        directory = self.cluster.directory
        environment = {
            **engine_environment(),
            **cpu_environment(threads=1),
            **IN_PROCESS_WORKER,
            **dict.fromkeys(HOST_VARIABLES, "127.0.0.1"),
            "PYTHONPATH": str(OVERLAY / "packages"),
            "LD_LIBRARY_PATH": str(OVERLAY / "lib"),  # torchvision needs a newer libstdc++ than Debian's
            "TMPDIR": str(directory),
            "NO_COLOR": "1",
            "TORCHDYNAMO_DISABLE": "1",
            "GLOO_SOCKET_IFNAME": "lo",
            "UCX_NET_DEVICES": "lo",
            "DYN_DISCOVERY_BACKEND": "file",
            "DYN_FILE_KV": str(directory / "discovery"),
            "DYN_EVENT_PLANE": "zmq",
            **variables,
        }
        name = f"{module}-{len(self._children)}"
        command = [str(self._python), "-m", module, *arguments]
        child = Child(name, command, directory / f"{name}.log", environment, may_be_stopped=True)
        self.callback(child.kill)
        self._children.append(child)
        return child
