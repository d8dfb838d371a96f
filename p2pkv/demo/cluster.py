"""Runs p2pkv agents and vLLM replicas on this machine. Replica i connects to agent i. Agent 0 is the seed through which
the other agents join the cluster.
"""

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

from p2pkv.bench.harness.processes import Child, ProcessFailed, free_ports, responds_ok
from p2pkv.demo.measure import query_agent
from p2pkv.demo.progress import Progress, working
from p2pkv.errors import ConfigError

AGENT_S: Final = 60.0
REPLICA_S: Final = 420.0
"""Timeout in seconds for a vLLM server to start. The first start takes longest, because it includes compilation. On two
cores, later starts take 35 to 75 s.
"""
MODEL_S: Final = 300.0
CHUNK_TOKENS: Final = 256
MODEL_TOKENS_MAX: Final = 16_384
ENGINE_MODULES: Final = ("vllm", "p2pkv")
"""Python modules that must be installed in the vLLM engine's environment. The script that generates the demo model
needs only packages that vLLM already depends on.
"""
API_SERVER: Final = "vllm.entrypoints.launchers.api_server.entry"
"""The module that runs one API server. vLLM 0.37 removes its alias ``vllm.entrypoints.openai.api_server``."""
PROBE_TIMEOUT_S: Final = 60.0
SHM: Final = Path("/dev/shm")
LOOPBACK: Final = "127.0.0.1"
THREADS_MAX: Final = 16
"""Maximum number of CPU threads per replica. The demo's small model does not benefit from more threads."""
ENGINE_TIMER_SLACK_S: Final = 0.010
"""Linux timer slack for vLLM engine processes, in seconds. It lets the kernel coalesce timer wakeups, which halves an
idle engine's CPU usage. The systemd equivalent is ``TimerSlackNSec``.

The wakeups come from PyTorch's Gloo backend, which polls every 10 ms in each of vLLM's 13 process groups. This polling
uses 1.7 to 2 % of a core, with or without p2pkv.
"""
IN_PROCESS_WORKER: Final = {"VLLM_ENABLE_V1_MULTIPROCESSING": "0"}
"""Makes a CPU engine run its only worker in the scheduler's process, as a GPU engine does. Otherwise each of the two
processes busy-waits for the other, on cores that the cache needs.
"""
KV_CACHE_BYTES_MIN: Final = 1 << 30
GPU_FREE_SHARE_MIN: Final = 0.05
"""Value for vLLM's ``--gpu-memory-utilization``. The demo sets a fixed KV cache size, so vLLM uses this value only to
check that enough GPU memory is free.
"""


class Connector(enum.StrEnum):
    """Selects the vLLM integration that the demo's replicas use: the offloading tier ``P2PKVTier``, or the KV connector
    ``P2PKVConnector``.
    """

    TIER = "tier"
    PAGES = "pages"


@dataclass
class AgentNode:
    """A running agent, with its addresses and the command that restarts it."""

    child: Child
    socket: str
    http: str
    peer_port: int
    command: list[str]


@dataclass
class Replica:
    """A running vLLM server. ``shared`` is True if the server shares its KV cache through p2pkv."""

    child: Child
    url: str
    shared: bool


@dataclass
class Cluster:
    """A context manager that runs p2pkv agents and vLLM replicas on this machine. On exit, it stops all processes and
    removes their files.

    Args:
        python: path of the Python interpreter in which vLLM is installed.
        threads: number of CPU threads per replica, or 0 for one thread per core. Requests are sent one at a time, so
            replicas can share cores.
        engines_may_be_stopped: whether the engines may be suspended with SIGSTOP. If True, a watchdog kills them when
            this process exits. See :class:`Child`.
        gpu: whether the engines run on GPUs. If None, GPUs are detected automatically.
        disk: capacity of each agent's disk tier, as a size string. An empty string disables the disk tier.
        cost_aware: whether CPU engines fetch blocks only if that is faster than recomputing them.
        timer_slack_s: the engines' timer slack. It also delays their polling for loads, and so a hit's first token.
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
    cost_aware: bool = True
    timer_slack_s: float = ENGINE_TIMER_SLACK_S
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
        """Stop all processes, newest first, and remove their logs, sockets and /dev/shm files."""
        if self._children:
            self.progress("stopping all processes")
        try:
            for replica in self.replicas:
                replica.child.terminate()  # signal all replicas first, because each takes seconds to exit
            for child in reversed(self._children):
                child.stop()
        finally:
            for child in self._children:
                child.kill()  # in case an interrupt skipped some; a no-op for those that have exited
            self._children.clear()
            for left in SHM.glob(f"vllm_offload_{self.directory.name}-*"):  # vLLM leaves them behind
                left.unlink(missing_ok=True)
            shutil.rmtree(self.directory, ignore_errors=True)

    def logs(self) -> Iterator[tuple[str, str]]:
        """Yield the name and log tail of each process in the cluster."""
        for child in self._children:
            yield child.name, child.tail()

    # --- agents ---

    def start_agents(self, count: int, *, cores: str = "") -> None:
        """Start ``count`` agents, and wait until every agent is ready and lists all other agents as live peers.

        Args:
            cores: CPU list in ``taskset`` format, such as "1". An empty string means all CPUs.
        """
        ports = free_ports(2 * count)
        for i in range(count):
            self.agents.append(self._start_agent(len(self.agents), ports[2 * i], ports[2 * i + 1], cores))
        for agent in self.agents:
            self.wait_for_agent(agent)

    def restart_agent(self, agent: AgentNode) -> None:
        """Restart an exited agent on its previous addresses, and wait until the agent has rejoined the cluster."""
        self._children.remove(agent.child)
        agent.child = self._start(agent.child.name, agent.command, {})
        self.wait_for_agent(agent)

    def wait_for_agent(self, agent: AgentNode) -> None:
        """Wait until an agent is ready and lists all other running agents as live peers."""
        others = sum(other.child.alive for other in self.agents) - 1

        def ready() -> bool:
            if not responds_ok(f"{agent.http}/readyz"):
                return False
            peers = query_agent(agent.http, "/v1/nodes")["peers"]
            return len([peer for peer in peers if peer["state"] == "alive"]) >= others

        agent.child.wait_until(ready, AGENT_S)

    def stop_agent(self, agent: AgentNode) -> None:
        """Stop an agent and remove it from the cluster."""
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
        """Return the address on which agent ``i`` listens for peers."""
        return LOOPBACK

    def _prefix(self, i: int) -> list[str]:
        """Return the wrapper command to prepend to the command line of agent ``i``. Subclasses override this, for
        example to run the agent in a network namespace.
        """
        return []

    # --- replicas ---

    def start_replica(
        self,
        agent: AgentNode | None,
        *,
        name: str,
        cores: str = "",
        flags: Sequence[str] = (),
        variables: Mapping[str, str] | None = None,
    ) -> Replica:
        """Start a vLLM server. If ``agent`` is given, the server connects to that agent through p2pkv's connector.

        This method returns without waiting for the server to become ready. Use :meth:`wait_for` to wait.

        Args:
            cores: CPU list in ``taskset`` format, such as "0". An empty string means all CPUs.
            flags: extra vLLM command-line flags, which override the defaults.
            variables: extra environment variables.
        """
        (port,) = free_ports(1)
        command = [
            *pinned(cores), str(self.python), "-m", API_SERVER,
            "--model", str(self.model), "--served-model-name", "demo", "--host", "127.0.0.1", "--port", str(port),
            "--dtype", "float32", "--enforce-eager", "--max-model-len", str(context_tokens(self.model)),
            "--max-num-batched-tokens", str(MODEL_TOKENS_MAX), "--max-num-seqs", "8",
            "--enable-prompt-tokens-details", "--disable-uvicorn-access-log", "--enable-scale-out",
        ]  # fmt: skip
        env = engine_environment() | {"TMPDIR": str(self.directory)}  # sockets and locks that vLLM forgets to remove
        if agent is not None:
            engine_id = f"{self.directory.name}-{port}"
            config = kv_transfer_config(
                None, engine_id, gpu=self.on_gpu, connector=self.connector, cost_aware=self.cost_aware
            )
            command += ["--kv-transfer-config", json.dumps(config)]
            env["P2PKV_SOCKET"] = agent.socket
        if self._gpus:
            # A fixed size skips vLLM's memory profiling, which fails if another replica starts on the same GPU.
            command += ["--kv-cache-memory-bytes", str(kv_cache_bytes(self.model))]
            command += ["--gpu-memory-utilization", str(GPU_FREE_SHARE_MIN)]
            if "CUDA_VISIBLE_DEVICES" not in os.environ:
                env["CUDA_VISIBLE_DEVICES"] = str(self._started % self._gpus)
        else:
            env |= cpu_environment(self.threads or min(THREADS_MAX, len(os.sched_getaffinity(0))))
        self._started += 1
        child = self._start(
            name, [*command, *flags], env | dict(variables or {}), self.timer_slack_s, self.engines_may_be_stopped
        )
        replica = Replica(child, f"http://127.0.0.1:{port}", agent is not None)
        self.replicas.append(replica)
        return replica

    def wait_for(self, *replicas: Replica) -> None:
        """Wait until the replicas pass their health checks."""
        with working(self.progress, "vLLM is starting"):
            for replica in replicas:
                replica.child.wait_until(lambda url=replica.url: responds_ok(f"{url}/health"), REPLICA_S)  # type: ignore[misc]

    def stop_replica(self, replica: Replica) -> None:
        """Stop a replica and remove it from the cluster."""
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
    """Return the command prefix that pins a process to ``cores``, or an empty list if ``cores`` is empty."""
    return ["taskset", "-c", cores] if cores else []


def kv_transfer_config(
    socket: str | None, engine_id: str, *, gpu: bool, connector: Connector = Connector.TIER, cost_aware: bool = True
) -> dict[str, object]:
    """Return vLLM's ``--kv-transfer-config`` for a replica.

    Args:
        socket: the agent's socket, or None if the replica finds it in its environment.
        engine_id: vLLM engine ID, which is part of the name of the replica's offloading file in /dev/shm.
        gpu: whether the engine runs on a GPU. If True, cached blocks are fetched even if recomputing is faster.
    """
    # A GPU recomputes the demo's small model faster than any pull, so the cost model would rightly refuse to pull.
    options = {**({"socket": socket} if socket else {}), **({"cost_aware": False} if gpu or not cost_aware else {})}
    config: dict[str, object] = {"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}
    if connector is Connector.TIER:
        config |= {"kv_connector": "P2PKVOffloadingConnector", "engine_id": engine_id}
    return config | ({"kv_connector_extra_config": options} if options else {})


def engine_environment() -> dict[str, str]:
    """Return the environment variables that run vLLM offline and deterministically."""
    return {
        "HF_HUB_OFFLINE": "1",
        "TRANSFORMERS_OFFLINE": "1",
        "VLLM_NO_USAGE_STATS": "1",
        "DO_NOT_TRACK": "1",
        "VLLM_LOGGING_LEVEL": "WARNING",
        "PYTHONHASHSEED": "0",
        "PYTHONDONTWRITEBYTECODE": "",  # keep bytecode, or every start compiles 250 MB of sources
    }


def cpu_environment(threads: int) -> dict[str, str]:
    """Return the environment variables that vLLM needs on a machine without a GPU."""
    return {
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",
        "OMP_NUM_THREADS": str(threads),
        "VLLM_CPU_KVCACHE_SPACE": "1",
    }


def gpus() -> int:
    """Return the number of NVIDIA GPUs that ``nvidia-smi`` lists, as ``scripts/setup-vllm.sh`` does. Return 0 if the
    environment variable ``SETUP_VLLM`` is ``cpu``.
    """
    if os.environ.get("SETUP_VLLM") == "cpu" or not (tool := shutil.which("nvidia-smi")):
        return 0
    try:
        listed = subprocess.run([tool, "-L"], capture_output=True, text=True, timeout=30)
    except (OSError, subprocess.TimeoutExpired):
        return 0
    return sum(line.startswith("GPU ") for line in listed.stdout.splitlines()) if listed.returncode == 0 else 0


def find_vllm_python() -> Path:
    """Return the path of a Python interpreter that has vLLM and p2pkv installed.

    Uses ``P2PKV_VLLM_PYTHON`` if it is set. Otherwise tries the ``.venv-vllm`` environment and then the current
    interpreter.

    Raises:
        ConfigError: no interpreter was found, or the interpreter lacks a required module.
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
                    f"the Python interpreter for vLLM lacks {', '.join(lacks)}", python=python,
                    hint=f"Run: {python} -m pip install {' '.join(lacks)}",
                )  # fmt: skip
            return python
    if named:
        raise ConfigError("P2PKV_VLLM_PYTHON points to a file that does not exist", python=named)
    raise ConfigError(
        "no vLLM was found",
        hint="Install vLLM in p2pkv's environment (pip install vllm), or set P2PKV_VLLM_PYTHON to a Python interpreter "
        "that has both installed. In a source checkout, `make vllm` creates such an environment.",
    )


def missing_modules(python: Path) -> list[str]:
    """Return the names of the required modules (:data:`ENGINE_MODULES`) that are not installed for a Python
    interpreter. The modules are not imported, because importing them takes seconds.

    Raises:
        ConfigError: the interpreter cannot be run.
    """
    probe = "import importlib.util, sys; print(*[name for name in sys.argv[1:] if not importlib.util.find_spec(name)])"
    try:
        result = subprocess.run(
            [str(python), "-c", probe, *ENGINE_MODULES],
            capture_output=True,
            text=True,
            timeout=PROBE_TIMEOUT_S,
            check=True,
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise ConfigError("cannot run the Python interpreter for vLLM", python=python, hint=str(error)) from error
    return result.stdout.split()


def context_tokens(model: Path) -> int:
    """Return the value for ``--max-model-len``: the model's context length, capped at the demo's maximum."""
    return min(MODEL_TOKENS_MAX, _text_config(model).get("max_position_embeddings") or MODEL_TOKENS_MAX)


def kv_cache_bytes(model: Path) -> int:
    """Return a KV cache size in bytes that holds two maximum-length sequences of the model in float32. The result is at
    least 1 GiB.
    """
    return max(KV_CACHE_BYTES_MIN, 2 * context_tokens(model) * token_bytes(model))


def token_bytes(model: Path) -> int:
    """Return the size of one token's KV in float32."""
    config = _text_config(model)
    heads = config.get("num_attention_heads") or 1
    head_size = config.get("head_dim") or config.get("hidden_size", 0) // heads
    return int(config.get("num_hidden_layers", 0) * (config.get("num_key_value_heads") or heads) * head_size * 8)


def _text_config(model: Path) -> dict[str, Any]:
    config: dict[str, Any] = json.loads((model / "config.json").read_bytes())
    return {**config.get("text_config", {}), **config}


def make_model(
    python: Path, directory: Path, progress: Progress = lambda _: None, arguments: Sequence[str] = ()
) -> Path:
    """Return ``directory``, after atomically creating a small random-weight model there if it does not exist.
    ``arguments`` are those of :mod:`p2pkv.demo.tiny_model`.

    Raises:
        ConfigError: ``directory`` exists but does not contain a model.
        ProcessFailed: the model generator failed.
    """
    if (directory / "config.json").exists():
        return directory
    if directory.exists():
        raise ConfigError(
            "the model directory has no config.json",
            hint="Remove the directory, or choose another one.",
            directory=directory,
        )
    script = Path(__file__).with_name("tiny_model.py")
    directory.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".model-", dir=directory.parent) as scratch:
        made = Path(scratch) / "model"
        log = Path(scratch) / "log"
        child = Child("the model generator", [str(python), str(script), str(made), *arguments], log)
        try:
            with working(progress, "generating a small random-weight model"):
                code = child.wait(MODEL_S)
        finally:
            child.stop()
        if code:
            raise ProcessFailed(f"cannot generate the model:\n{child.tail()}")
        made.rename(directory)
    return directory
