"""Starts real vLLM engines with random weights, and sends them requests.

``BENCH_VLLM_OPTIONS`` adds options to every engine. ``P2PKV_VLLM_PYTHON`` names vLLM's interpreter, if it is not the
current one. Without a GPU, that must be a CPU build, which runs only dense models, such as ``tiny``.
"""

from __future__ import annotations

import contextlib
import functools
import http.client
import itertools
import json
import os
import shlex
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Self

from benchmarks.gpu.models import MODELS, Config, tokens, write_model
from p2pkv.launch.agent import LOOPBACK, LocalAgent
from p2pkv.launch.child import STOP_S, Child, ProcessFailed
from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.ports import free_ports
from p2pkv.launch.queries import responds_ok
from p2pkv_benchmarks.replicas.engine import IN_PROCESS_WORKER, gpus

ROOT: Final = Path(__file__).resolve().parents[2]
GIB: Final = 1 << 30
SERVED_NAME: Final = "random"
START_S: Final = 240.0
REQUEST_S: Final = 90.0
RESET_S: Final = 15.0
ENVIRONMENT: Final = {
    "HF_HUB_OFFLINE": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_SERVER_DEV_MODE": "1",  # for /reset_prefix_cache and /sleep
    "PYTHONUNBUFFERED": "1",
}
CPU_ENVIRONMENT: Final = {"VLLM_CPU_OMP_THREADS_BIND": "nobind", "OMP_NUM_THREADS": "1", "TORCHDYNAMO_DISABLE": "1"}
OPTIONS: Final = (
    *("--served-model-name", SERVED_NAME, "--host", LOOPBACK, "--enable-prompt-tokens-details"),
    *("--load-format", "dummy", "--worker-extension-cls", "benchmarks.gpu.weights.Extension"),
    *("--max-num-seqs", "128", "--shutdown-timeout", "25", "--disable-uvicorn-access-log"),
)
_WARM_UPS: Final = ("enable_jit_warmup", "enable_cutedsl_warmup", "enable_flashinfer_autotune")
GPU_OPTIONS: Final = (  # these shorten the start
    *("--kernel-config", json.dumps(dict.fromkeys(_WARM_UPS, False))),
    *("--compilation-config", json.dumps({"cudagraph_capture_sizes": [1, 2, 4, 8, 16, 32, 64, 128]})),
)
CPU_OPTIONS: Final = ("--enforce-eager",)


@functools.cache
def has_gpu() -> bool:
    """Return whether this machine has an NVIDIA GPU."""
    return Path("/dev/nvidiactl").exists() or gpus() > 0  # a container may lack nvidia-smi


def vllm_python() -> str:
    """Return the interpreter that runs vLLM."""
    return os.environ.get("P2PKV_VLLM_PYTHON", sys.executable)


def connector_options(name: str = "P2PKVConnector", **extra_config: object) -> list[str]:
    """Return the options that add a KV connector."""
    config = {"kv_connector": name, "kv_role": "kv_both", "kv_connector_extra_config": extra_config}
    return ["--kv-transfer-config", json.dumps(config)]


def p2pkv_options(**extra_config: object) -> list[str]:
    """Return the options that add p2pkv's connector. The revision saves it a checksum of the random weights."""
    return connector_options("P2PKVConnector", **{"revision": "random", **extra_config})


@dataclass
class Answer:
    """A streamed completion. The times are those of ``time.perf_counter``, and an arrival may bring several tokens."""

    sent_s: float
    arrivals_s: list[float] = field(default_factory=list)
    token_ids: list[int] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    cached: int = 0

    @property
    def ttft_s(self) -> float:
        """The time to the first token."""
        return self.arrivals_s[0] - self.sent_s

    @property
    def gaps_s(self) -> list[float]:
        """The times between arrivals."""
        return [later - earlier for earlier, later in itertools.pairwise(self.arrivals_s)]


class Engine:
    """A ``vllm serve`` process. As a context manager, it is killed on exit.

    The constructor does not wait, so that several engines can start at once. The process ends with the thread that
    called the constructor, so do not call it in a thread pool.

    Args:
        model: a name in ``MODELS``, or a configuration.
        directory: the directory for the model and, unless ``logs`` names another, the log. Replicas that are to share
            KV need the same directory.
        options: further options of vLLM. They override the defaults.
        kv_gib: the size of the KV cache. With None, vLLM takes its default share of the GPU.
        agent: the agent to use. This adds ``p2pkv_options()``, unless ``options`` name a connector.
    """

    def __init__(
        self,
        name: str,
        model: str | Config,
        directory: Path,
        options: Sequence[str] = (),
        *,
        kv_gib: float | None = 4,
        max_tokens: int = 16_384,
        agent: LocalAgent | None = None,
        env: Mapping[str, str] | None = None,
        logs: Path | None = None,
    ) -> None:
        self.name = name
        self.agent = agent
        self.config = MODELS[model] if isinstance(model, str) else model
        self.port = free_ports(1)[0]
        self.url = f"http://{LOOPBACK}:{self.port}"
        self._log = (logs or directory) / f"{name}.log"

        command = [vllm_python(), "-m", "vllm.entrypoints.cli.main", "serve", str(write_model(self.config, directory))]
        command += ["--port", str(self.port), "--max-model-len", str(max_tokens), *OPTIONS]
        command += GPU_OPTIONS if has_gpu() else CPU_OPTIONS
        if kv_gib is not None:
            # vLLM requires its share of the GPU to be free, even if the cache's size is given.
            command += ["--kv-cache-memory-bytes", str(int(kv_gib * GIB)), "--gpu-memory-utilization", "0.02"]
        if agent and "--kv-transfer-config" not in options:
            command += p2pkv_options()
        command += [*shlex.split(os.environ.get("BENCH_VLLM_OPTIONS", "")), *options]

        variables = ENVIRONMENT | ({} if has_gpu() else CPU_ENVIRONMENT | IN_PROCESS_WORKER)
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
        if agent:
            variables["P2PKV_SOCKET"] = agent.socket
        self._started_s = time.monotonic()
        # The watchdog also ends the engine core, which would otherwise keep its GPU memory if the caller is killed.
        self.child = Child(name, command, self._log, variables | dict(env or {}), may_be_stopped=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def wait(self, timeout_s: float = START_S) -> Self:
        """Wait until the engine serves requests, for at most ``timeout_s`` since its start.

        Raises:
            ProcessFailed: the engine exited or did not start in time. The error includes the end of its log.
        """
        remaining_s = self._started_s + timeout_s - time.monotonic()
        self.child.wait_until(lambda: responds_ok(f"{self.url}/health"), max(remaining_s, 0.0))
        return self

    @contextlib.contextmanager
    def _request(self, method: str, path: str, body: bytes | None) -> Iterator[http.client.HTTPResponse]:
        with contextlib.closing(http.client.HTTPConnection(LOOPBACK, self.port, timeout=REQUEST_S)) as connection:
            try:
                connection.request(method, path, body, {"Content-Type": "application/json"})
                with connection.getresponse() as response:
                    if response.status != 200:
                        raise ProcessFailed(f"{self.name}: {path} returned {response.status}: {response.read(500)!r}")
                    yield response
            except (OSError, http.client.HTTPException) as error:
                raise ProcessFailed(f"{self.name}: {path} failed with {error!r}:\n{self.child.tail()}") from error

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Send a request, and return its decoded JSON response, or None if that is empty."""
        with self._request(method, path, None if body is None else json.dumps(body).encode()) as response:
            return json.loads(response.read() or b"null")

    def ask(
        self,
        prompt: Sequence[int],
        max_tokens: int = 1,
        *,
        until: Callable[[Answer], bool] = lambda _: False,
        **fields: object,
    ) -> Answer:
        """Request a greedy completion.

        Args:
            until: called after each arrival. If it returns True, the request is aborted, and ``cached`` stays 0.
            fields: further fields of the request, such as ``logprobs=1``. The tokens' IDs are returned by default only
                if there are several, because vLLM then echoes the prompt, which adds to the TTFT.

        Raises:
            ProcessFailed: the request failed.
        """
        request = {
            "model": SERVED_NAME,
            "prompt": prompt,
            "max_tokens": max_tokens,
            "temperature": 0,
            "ignore_eos": True,
            "stream": True,
            "stream_options": {"include_usage": True},
            "return_token_ids": max_tokens > 1,
        }
        body = json.dumps(request | fields).encode()
        answer = Answer(time.perf_counter())
        with self._request("POST", "/v1/completions", body) as response:
            for line in response:
                if not line.startswith(b"data: {"):
                    continue
                self._record(answer, time.perf_counter(), json.loads(line.removeprefix(b"data: ")))
                if until(answer):
                    break
        if not answer.arrivals_s:
            raise ProcessFailed(f"{self.name} returned no tokens:\n{self.child.tail()}")
        return answer

    def _record(self, answer: Answer, arrival_s: float, event: dict[str, Any]) -> None:
        has_failed = "error" in event or any(choice.get("finish_reason") == "error" for choice in event["choices"])
        if has_failed:
            raise ProcessFailed(f"{self.name} failed a completion with {str(event)[:500]}:\n{self.child.tail()}")
        for choice in event["choices"]:
            answer.arrivals_s.append(arrival_s)
            answer.token_ids += choice.get("token_ids") or []
            answer.logprobs += (choice.get("logprobs") or {}).get("token_logprobs", [])
        if event.get("usage"):
            answer.cached = (event["usage"].get("prompt_tokens_details") or {}).get("cached_tokens") or 0

    def metrics(self, prefix: str = "") -> dict[str, float]:
        """Return the engine's Prometheus samples that start with ``prefix``."""
        return scrape(self.url, prefix)

    def metric(self, name: str, **labels: str) -> float:
        """Return the sum of a metric's samples that have the given labels."""
        return total(self.metrics(name), name, **labels)

    def step(self) -> None:
        """Run one step, in which a connector starts or completes its transfers. Nothing is cached."""
        self.ask(tokens(4, "step"))

    def reset_prefix_cache(self) -> None:
        """Empty the GPU's prefix cache, but not the connector's. vLLM refuses while a transfer holds pages.

        Raises:
            ProcessFailed: vLLM still refused after ``RESET_S``.
        """
        self.child.wait_until(lambda: self.call("POST", "/reset_prefix_cache")["success"], RESET_S, self.step)

    def log(self) -> str:
        """Return the engine's log."""
        return self._log.read_text(errors="replace")

    def stop(self, timeout_s: float = STOP_S + 10) -> int:
        """Stop the engine with SIGTERM, then with SIGKILL after ``timeout_s``, and return its exit code."""
        return self.child.stop(timeout_s)

    def kill(self) -> None:
        """End the engine's processes at once."""
        self.child.kill()
