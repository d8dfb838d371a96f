"""Agents and vLLM replicas on this machine: replica i talks to agent i, and agent 0 is the others' seed."""

from __future__ import annotations

import enum
import importlib.util
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Final

from p2pkv.demo.measure import ask_agent
from p2pkv.demo.processes import Child, ProcessFailed, answers, free_ports
from p2pkv.demo.progress import Progress, working
from p2pkv.errors import ConfigError

AGENT_S: Final = 60.0
REPLICA_S: Final = 420.0
"""The first start of vLLM on two cores compiles some things; later ones take 35 to 75 s."""
MODEL_S: Final = 300.0
CHUNK_TOKENS: Final = 256
MODEL_TOKENS_MAX: Final = 16_384
ENGINE_MODULES: Final = ("vllm", "p2pkv")
"""What an engine's environment must have; vLLM brings what makes the model."""
LOOK_S: Final = 60.0
SHM: Final = Path("/dev/shm")
LOOPBACK: Final = "127.0.0.1"
THREADS_MAX: Final = 16
"""A model this small gains nothing from more."""
ENGINE_TIMER_SLACK_S: Final = 0.010
"""PyTorch's Gloo looks for news every 10 ms in each of vLLM's 13 process groups: an idle engine uses 1.7 to 2 % of a
core for that, with or without p2pkv. Timers that may be late fire together: half of it. (systemd: TimerSlackNSec.)"""
KV_CACHE_BYTES_MIN: Final = 1 << 30
GPU_FREE_SHARE_MIN: Final = 0.05
"""With a KV cache of a fixed size, vLLM uses its memory utilization only to check at startup that so much is free."""


class Connector(enum.StrEnum):
    """How the replicas use p2pkv: through ``P2PKVTier``, or through ``P2PKVConnector``."""

    TIER = "tier"
    PAGES = "pages"


@dataclass
class AgentNode:
    """One running agent, and how to start it again."""

    child: Child
    socket: str
    http: str
    peer_port: int
    command: list[str]


@dataclass
class Replica:
    """One running vLLM server; ``shared`` says whether it has p2pkv."""

    child: Child
    url: str
    shared: bool


@dataclass
class Cluster:
    """What is running, and where its files are. A context manager: on exit everything ends and is cleaned up.

    Args:
        python: the interpreter of vLLM's environment.
        threads: per replica, where the engines compute on the CPU; 0 = one per core. Requests come one at a time, so
            each replica may have all cores.
        engines_may_be_stopped: they are now and then; see :class:`Child`.
        gpu: whether the engines compute on a GPU; None = look.
        disk: size of a disk tier for each agent; empty = none.
    """

    python: Path
    model: Path
    transport: str = "auto"
    capacity: str = "1GiB"
    threads: int = 0
    gpu: bool | None = None
    disk: str = ""
    engines_may_be_stopped: bool = False
    progress: Progress = lambda _: None
    connector: Connector = Connector.TIER
    agents: list[AgentNode] = field(default_factory=list)
    replicas: list[Replica] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="p2pkv-demo-"))
        self._children: list[Child] = []
        self._gpus = gpus() if self.gpu is None else gpus() if self.gpu else 0
        self._started = 0

    @property
    def on_gpu(self) -> bool:
        """Whether the engines compute on GPUs."""
        return bool(self._gpus)

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """End everything, newest first, and remove what it left behind: logs, sockets, /dev/shm files."""
        if self._children:
            self.progress("ending everything")
        try:
            for replica in self.replicas:
                replica.child.terminate()  # all at once: each takes seconds
            for child in reversed(self._children):
                child.stop()
        finally:
            for child in self._children:
                child.kill()  # those that an interrupt left; nothing where they have ended
            self._children.clear()
            for left in SHM.glob(f"vllm_offload_{self.directory.name}-*"):  # vLLM leaves them behind
                left.unlink(missing_ok=True)
            shutil.rmtree(self.directory, ignore_errors=True)

    def logs(self) -> Iterator[tuple[str, str]]:
        """Name and the end of the log of everything that was started."""
        for child in self._children:
            yield child.name, child.tail()

    # --- agents ---

    def start_agents(self, count: int, *, cores: str = "") -> None:
        """Start agents and wait until they are ready and all see each other.

        Args:
            cores: CPU list for taskset, e.g. "1"; empty = all.
        """
        ports = free_ports(2 * count)
        for i in range(count):
            self.agents.append(self._start_agent(len(self.agents), ports[2 * i], ports[2 * i + 1], cores))
        for agent in self.agents:
            self.wait_for_agent(agent)

    def restart_agent(self, agent: AgentNode) -> None:
        """Start an agent that has ended again, at the same addresses, and wait until it is back in the cell."""
        self._children.remove(agent.child)
        agent.child = self._start(agent.child.name, agent.command, {})
        self.wait_for_agent(agent)

    def wait_for_agent(self, agent: AgentNode) -> None:
        """Wait until an agent takes requests and sees all the others that run."""
        others = sum(other.child.alive for other in self.agents) - 1

        def ready() -> bool:
            if not answers(f"{agent.http}/readyz"):
                return False
            peers = ask_agent(agent.http, "/v1/nodes")["peers"]
            return len([peer for peer in peers if peer["state"] == "alive"]) >= others

        agent.child.wait_until(ready, AGENT_S)

    def stop_agent(self, agent: AgentNode) -> None:
        """End one agent."""
        agent.child.stop()
        self._children.remove(agent.child)
        self.agents.remove(agent)

    def _start_agent(self, i: int, peer_port: int, http_port: int, cores: str) -> AgentNode:
        socket = str(self.directory / f"agent{i}.sock")
        command = [
            *self._prefix(i), *pinned(cores), sys.executable, "-m", "p2pkv.cli", "agent",
            "--socket", socket, "--capacity", self.capacity, "--transport", self.transport,
            "--peer-port", str(peer_port), "--http-port", str(http_port), "--set", "state_dir=:memory:",
        ]  # fmt: skip
        if self.disk:
            command += ["--set", f"disk.path={self.directory / f'disk{i}'}", "--set", f"disk.capacity={self.disk}"]
        if self._host(i) != LOOPBACK:
            command += ["--set", f"peer.host={self._host(i)}", "--set", "peer.insecure=true"]
        if i:
            command += ["--seed", f"{self._host(0)}:{self.agents[0].peer_port}"]
        child = self._start(f"agent {i}", command, {})
        return AgentNode(child, socket, f"http://127.0.0.1:{http_port}", peer_port, command)

    def _host(self, i: int) -> str:
        """Where agent ``i`` listens for peers."""
        return LOOPBACK

    def _prefix(self, i: int) -> list[str]:
        """In front of the command of agent ``i``."""
        return []

    # --- replicas ---

    def start_replica(
        self, agent: AgentNode | None, *, name: str, cores: str = "", flags: Sequence[str] = ()
    ) -> Replica:
        """Start a vLLM server, with p2pkv's connector when an agent is given. Does not wait; see :meth:`wait_for`.

        Args:
            cores: CPU list for taskset, e.g. "0"; empty = all.
            flags: more of vLLM's; they win over those here.
        """
        (port,) = free_ports(1)
        command = [
            *pinned(cores), str(self.python), "-m", "vllm.entrypoints.openai.api_server",
            "--model", str(self.model), "--served-model-name", "demo", "--host", "127.0.0.1", "--port", str(port),
            "--dtype", "float32", "--enforce-eager", "--max-model-len", str(context_tokens(self.model)),
            "--max-num-batched-tokens", str(MODEL_TOKENS_MAX), "--max-num-seqs", "8",
            "--enable-prompt-tokens-details", "--disable-uvicorn-access-log", "--enable-scale-out",
        ]  # fmt: skip
        if agent is not None:
            engine_id = f"{self.directory.name}-{port}"
            config = kv_transfer_config(agent.socket, engine_id, gpu=self.on_gpu, connector=self.connector)
            command += ["--kv-transfer-config", json.dumps(config)]
        env = engine_environment() | {"TMPDIR": str(self.directory)}  # sockets and locks that vLLM forgets to remove
        if self._gpus:
            # A fixed size skips vLLM's memory profiling, which fails if another replica starts on the same GPU.
            command += ["--kv-cache-memory-bytes", str(kv_cache_bytes(self.model))]
            command += ["--gpu-memory-utilization", str(GPU_FREE_SHARE_MIN)]
            if "CUDA_VISIBLE_DEVICES" not in os.environ:
                env["CUDA_VISIBLE_DEVICES"] = str(self._started % self._gpus)
        else:
            env |= cpu_environment(self.threads or min(THREADS_MAX, len(os.sched_getaffinity(0))))
        self._started += 1
        child = self._start(name, [*command, *flags], env, ENGINE_TIMER_SLACK_S, self.engines_may_be_stopped)
        replica = Replica(child, f"http://127.0.0.1:{port}", agent is not None)
        self.replicas.append(replica)
        return replica

    def wait_for(self, *replicas: Replica) -> None:
        """Wait until replicas serve."""
        with working(self.progress, "vLLM is starting"):
            for replica in replicas:
                replica.child.wait_until(lambda url=replica.url: answers(f"{url}/health"), REPLICA_S)  # type: ignore[misc]

    def stop_replica(self, replica: Replica) -> None:
        """End one replica."""
        replica.child.stop()
        self._children.remove(replica.child)
        self.replicas.remove(replica)

    def _start(
        self,
        name: str,
        command: Sequence[str],
        env: Mapping[str, str],
        timer_slack_s: float = 0.0,
        may_be_stopped: bool = False,
    ) -> Child:
        log = self.directory / (name.replace(" ", "-") + ".log")
        child = Child(name, command, log, env, timer_slack_s, may_be_stopped)
        self._children.append(child)
        return child


def pinned(cores: str) -> list[str]:
    """What stands before a command that may use these cores only."""
    return ["taskset", "-c", cores] if cores else []


def kv_transfer_config(
    socket: str, engine_id: str, *, gpu: bool, connector: Connector = Connector.TIER
) -> dict[str, object]:
    """Return vLLM's ``--kv-transfer-config`` for a replica beside the agent at ``socket``.

    Args:
        engine_id: names the replica's file in /dev/shm.
        gpu: the engine computes on a GPU.
    """
    # A GPU recomputes the demo's small model faster than any pull, so the cost model would rightly refuse to pull.
    options = {"socket": socket, **({"cost_aware": False} if gpu else {})}
    pages = {"kv_connector": "P2PKVConnector", "kv_load_failure_policy": "recompute"}
    return {
        **(pages if connector is Connector.PAGES else {"kv_connector": "P2PKVOffloadingConnector"}),
        "kv_connector_module_path": "p2pkv.connectors.vllm",
        "kv_role": "kv_both",
        "engine_id": engine_id,
        "kv_connector_extra_config": options,
    }


def engine_environment() -> dict[str, str]:
    """What vLLM needs on a machine without a network."""
    return {
        "HF_HUB_OFFLINE": "1",
        "TRANSFORMERS_OFFLINE": "1",
        "VLLM_NO_USAGE_STATS": "1",
        "DO_NOT_TRACK": "1",
        "VLLM_LOGGING_LEVEL": "WARNING",
        "PYTHONHASHSEED": "0",
        "PYTHONDONTWRITEBYTECODE": "",  # without bytecode every start compiles a quarter of a gigabyte of sources
    }


def cpu_environment(threads: int) -> dict[str, str]:
    """What vLLM needs on a machine without a GPU."""
    return {
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",
        "OMP_NUM_THREADS": str(threads),
        "VLLM_CPU_KVCACHE_SPACE": "1",
    }


def gpus() -> int:
    """How many NVIDIA GPUs vLLM is to use: what ``scripts/setup-vllm.sh`` goes by; ``SETUP_VLLM=cpu`` says none."""
    if os.environ.get("SETUP_VLLM") == "cpu" or not (tool := shutil.which("nvidia-smi")):
        return 0
    try:
        listed = subprocess.run([tool, "-L"], capture_output=True, text=True, timeout=30)
    except (OSError, subprocess.TimeoutExpired):
        return 0
    return sum(line.startswith("GPU ") for line in listed.stdout.splitlines()) if listed.returncode == 0 else 0


def find_vllm_python() -> Path:
    """An interpreter that has vLLM and p2pkv: ``P2PKV_VLLM_PYTHON``, or one in ``.venv-vllm``, or our own.

    Raises:
        ConfigError: there is none, or it lacks something.
    """
    named = os.environ.get("P2PKV_VLLM_PYTHON")
    environments = [Path.cwd() / ".venv-vllm", Path(__file__).resolve().parents[2] / ".venv-vllm"]
    candidates = [Path(named)] if named else [environment / "bin/python" for environment in environments]
    if not named and importlib.util.find_spec("vllm"):
        candidates.append(Path(sys.executable))
    for python in candidates:
        if python.exists():
            if lacks := missing_modules(python):
                raise ConfigError(
                    f"this Python lacks {', '.join(lacks)}", python=python,
                    hint=f"Install it there: {python} -m pip install {' '.join(lacks)}",
                )  # fmt: skip
            return python
    if named:
        raise ConfigError("P2PKV_VLLM_PYTHON names no file", python=named)
    raise ConfigError(
        "no vLLM was found",
        hint="Install vLLM beside p2pkv (pip install vllm), or set P2PKV_VLLM_PYTHON to the Python of an environment "
        "that has both. In a checkout `make vllm` makes one.",
    )


def missing_modules(python: Path) -> list[str]:
    """What an interpreter lacks of :data:`ENGINE_MODULES`. Nothing of it is imported, which would take seconds.

    Raises:
        ConfigError: it does not run.
    """
    look = "import importlib.util, sys; print(*[name for name in sys.argv[1:] if not importlib.util.find_spec(name)])"
    try:
        said = subprocess.run(
            [str(python), "-c", look, *ENGINE_MODULES], capture_output=True, text=True, timeout=LOOK_S, check=True
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise ConfigError("this Python does not run", python=python, hint=str(error)) from error
    return said.stdout.split()


def context_tokens(model: Path) -> int:
    """Return the context length to serve: the model's own, up to the demo's limit."""
    return min(MODEL_TOKENS_MAX, _text_config(model).get("max_position_embeddings") or MODEL_TOKENS_MAX)


def kv_cache_bytes(model: Path) -> int:
    """Return a KV cache size that holds two full contexts of the model in float32."""
    config = _text_config(model)
    heads = config.get("num_attention_heads") or 1
    head_size = config.get("head_dim") or config.get("hidden_size", 0) // heads
    token_bytes: int = config.get("num_hidden_layers", 0) * (config.get("num_key_value_heads") or heads) * head_size * 8
    return max(KV_CACHE_BYTES_MIN, 2 * context_tokens(model) * token_bytes)


def _text_config(model: Path) -> dict[str, Any]:
    config: dict[str, Any] = json.loads((model / "config.json").read_bytes())
    return {**config.get("text_config", {}), **config}


def make_model(python: Path, directory: Path, progress: Progress = lambda _: None) -> Path:
    """The model that is at ``directory``; or a small random-weight one, made there, as a whole or not at all.

    Raises:
        ConfigError: there is something else at ``directory``.
        ProcessFailed: the generator failed.
    """
    if (directory / "config.json").exists():
        return directory
    if directory.exists():
        raise ConfigError("this directory holds no model", hint="Remove it, or name another.", directory=directory)
    script = Path(__file__).with_name("tiny_model.py")
    directory.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".model-", dir=directory.parent) as scratch:
        made = Path(scratch) / "model"
        log = Path(scratch) / "log"
        child = Child("the model's generator", [str(python), str(script), str(made)], log)
        try:
            with working(progress, "making a small random-weight model"):
                code = child.wait(MODEL_S)
        finally:
            child.stop()
        if code:
            raise ProcessFailed(f"cannot make the model:\n{child.tail()}")
        made.rename(directory)
    return directory
