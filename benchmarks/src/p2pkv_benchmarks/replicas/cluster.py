"""Runs p2pkv agents and vLLM replicas on this machine. Replica i connects to agent i. Agent 0 is the seed through which
the other agents join the cluster.
"""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Final

from p2pkv.bench.fleet.names import Connector
from p2pkv.launch.agent import LOOPBACK, LocalAgent, agent_arguments
from p2pkv.launch.child import Child
from p2pkv.launch.ports import free_ports
from p2pkv.launch.progress import Progress, working
from p2pkv.launch.queries import query_agent, responds_ok
from p2pkv_benchmarks.replicas.completions import complete, prompt_of
from p2pkv_benchmarks.replicas.engine import (
    API_SERVER,
    CHUNK_TOKENS,
    cpu_environment,
    engine_environment,
    gpus,
    kv_transfer_config,
)
from p2pkv_benchmarks.replicas.model import MODEL_TOKENS_MAX, context_tokens, kv_cache_bytes

REPLICA_S: Final = 420.0
"""Timeout in seconds for a vLLM server to start. The first start takes longest, because it includes compilation. On two
cores, later starts take 35 to 75 s.
"""
SHM: Final = Path("/dev/shm")
WARM_TOKENS: Final = 512
THREADS_MAX: Final = 16
"""Maximum number of CPU threads per replica. The demo's small model does not benefit from more threads."""
ENGINE_TIMER_SLACK_S: Final = 0.010
"""Linux timer slack for vLLM engine processes, in seconds. It lets the kernel coalesce timer wakeups, which halves an
idle engine's CPU usage. The systemd equivalent is ``TimerSlackNSec``.

The wakeups come from PyTorch's Gloo backend, which polls every 10 ms in each of vLLM's 13 process groups. This polling
uses 1.7 to 2 % of a core, with or without p2pkv.
"""
GPU_FREE_SHARE_MIN: Final = 0.05
"""Value for vLLM's ``--gpu-memory-utilization``. The demo sets a fixed KV cache size, so vLLM uses this value only to
check that enough GPU memory is free.
"""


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
    agents: list[LocalAgent] = field(default_factory=list)
    replicas: list[Replica] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.directory = self.log_directory = Path(tempfile.mkdtemp(prefix="p2pkv-demo-"))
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
        if self._all_children():
            self.progress("stopping all processes")
        try:
            for replica in self.replicas:
                replica.child.terminate()  # signal all replicas first, because each takes seconds to exit
            for child in reversed(self._children):
                child.stop()
            for agent in reversed(self.agents):
                agent.stop()
        finally:
            for child in self._all_children():
                child.kill()  # in case an interrupt skipped some; a no-op for those that have exited
            self._children.clear()
            for left in SHM.glob(f"vllm_offload_{self.directory.name}-*"):  # vLLM leaves them behind
                left.unlink(missing_ok=True)
            shutil.rmtree(self.directory, ignore_errors=True)

    def _all_children(self) -> list[Child]:
        return [*(agent.child for agent in self.agents), *self._children]

    def logs(self) -> Iterator[tuple[str, str]]:
        """Yield the name and log tail of each process in the cluster."""
        for child in self._all_children():
            yield child.name, child.tail()

    # --- agents ---

    def start_agents(self, count: int, *, cores: str = "") -> None:
        """Start ``count`` agents, and wait until every agent is ready and lists all other agents as live peers.

        Args:
            cores: CPU list in ``taskset`` format, such as "1". An empty string means all CPUs.
        """
        ports = free_ports(2 * count)  # an agent keeps its ports when it restarts
        seed = f"{LOOPBACK}:{self.agents[0].peer_port if self.agents else ports[0]}"
        for peer_port, http_port in zip(ports[::2], ports[1::2], strict=True):
            i = len(self.agents)
            arguments = agent_arguments(
                capacity=self.capacity,
                transport=self.transport,
                peer_port=peer_port,
                http_port=http_port,
                seeds=[seed] if i else [],
                settings=self._settings(i),
            )
            self.agents.append(LocalAgent(f"agent {i}", self.directory, arguments, pinned(cores), self.log_directory))
        for agent in self.agents:
            self.wait_for_agent(agent)

    def restart_agent(self, agent: LocalAgent) -> None:
        """Restart an agent on its previous addresses, and wait until the agent has rejoined the cluster."""
        agent.restart()
        self.wait_for_agent(agent)

    def wait_for_agent(self, agent: LocalAgent) -> None:
        """Wait until an agent is ready and lists all other running agents as live peers."""
        agent.wait_for_peers(sum(other.child.alive for other in self.agents) - 1)

    def stop_agent(self, agent: LocalAgent) -> None:
        """Stop an agent and remove it from the cluster."""
        agent.stop()
        self.agents.remove(agent)

    def _settings(self, i: int) -> Mapping[str, object]:
        """Return the settings in which agent ``i`` differs from the default."""
        return {"disk.path": self.directory / f"disk{i}", "disk.capacity": self.disk} if self.disk else {}

    # --- replicas ---

    def start_replica(
        self,
        agent: LocalAgent | None,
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
            name, [*command, *flags], env | dict(variables or {}), ENGINE_TIMER_SLACK_S, self.engines_may_be_stopped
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
        log = self.log_directory / (name.replace(" ", "-") + ".log")
        child = Child(name, command, log, env, timer_slack_s, may_be_stopped)
        self._children.append(child)
        return child


def pinned(cores: str) -> list[str]:
    """Return the command prefix that pins a process to ``cores``, or an empty list if ``cores`` is empty."""
    return ["taskset", "-c", cores] if cores else []


def warm(*engines: Replica, progress: Progress = lambda _: None) -> None:
    """Send each engine a short, unrelated request, because an engine's first request is unusually slow."""
    with working(progress, "warming up"):
        for engine in engines:
            complete(engine.url, prompt_of(7, WARM_TOKENS))


def block_tokens_of(agent: LocalAgent) -> int:
    """Return the KV block size, in tokens, of the engine that is connected to an agent. With ``P2PKVConnector``, the
    size depends on the platform and the model.
    """
    namespaces = query_agent(agent.http, "/v1/blocks?limit=0")["namespaces"]
    return max((int(each["layout"]["block_tokens"]) for each in namespaces), default=CHUNK_TOKENS)
