"""Runs paced engines beside one kind of KV cache, each pair on an emulated host."""

from __future__ import annotations

import json
import shutil
import socket
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from p2pkv.bench.harness import netns
from p2pkv.bench.harness.netns import Network
from p2pkv.bench.paced import pace
from p2pkv.bench.paced.caches import CACHE_URL, CACHES, COORDINATOR_PORT, Node, Setup
from p2pkv.bench.paced.engines import EngineSizes, Launch, Launcher, PacedEngine, write_model
from p2pkv.bench.paced.ssd import Ssd
from p2pkv.launch.child import Child, ProcessFailed
from p2pkv.launch.cluster import REPLICA_S, SHM
from p2pkv.launch.engine import Connector
from p2pkv.launch.procfs import cpu_seconds
from p2pkv.launch.queries import query_agent, responds_ok

ENGINE_PORT: Final = 8000
POLL_S: Final = 0.1


class NodeSpec(NamedTuple):
    """What each node runs.

    Attributes:
        host_tokens: the capacity of the cache in the node's host memory.
        arguments: additional arguments of the engine.
        settings: additional settings of p2pkv's agent.
        options: additional options of the connector.
        ssd_tokens: the capacity of the node's simulated SSD, or 0. A cache without a disk tier leaves it unused.
        link_gbit_s: the speed of the real link that the node's link stands for.
        to_scale: whether host copies and p2pkv's constants in bytes shrink with the KV, as links and SSDs always do.
        keeper: whether p2pkv's agent has a keeper and a lasting identity, as in the Helm chart.
    """

    cache: str
    engine: EngineSizes
    host_tokens: int
    connector: Connector = Connector.PAGES
    arguments: Sequence[str] = ()
    settings: Mapping[str, object] = {}
    options: Mapping[str, object] = {}
    ssd_tokens: int = 0
    link_gbit_s: float = pace.LINK_GBIT_S
    to_scale: bool = False
    keeper: bool = False


class Nodes:
    """The processes on some hosts of a network. The network's last host runs the cache's coordinator, and the calling
    thread must be on it. The directory ``logs`` is emptied, and receives a log for each process.

    A replica has the number of its first host. The network lists the first hosts of all replicas, then the second ones.
    """

    def __init__(self, launcher: Launcher, spec: NodeSpec, network: Network, hosts: Sequence[int], logs: Path) -> None:
        self._launcher, self._spec, self._network, self._logs = launcher, spec, network, logs.absolute()
        self._first_hosts, self.front = hosts, len(network.names) - 1
        self._replicas_max = self.front // spec.engine.hosts
        self.seeds = [network.address(host) for host in hosts]
        self.processes: dict[tuple[str, int], Child | PacedEngine] = {}
        self._setups: dict[int, Setup] = {}
        self._ended_cpu_s = defaultdict[str, float](float)
        shutil.rmtree(logs, ignore_errors=True)
        logs.mkdir(parents=True)
        self._scratch = Path(tempfile.mkdtemp(prefix="p2pkv-nodes-"))
        self._model = write_model(self._scratch / "model", spec.engine)
        self._ssds = SHM / f"{self._scratch.name}.ssds"

    @property
    def spec(self) -> NodeSpec:
        """What each node runs."""
        return self._spec

    @property
    def replicas(self) -> list[int]:
        """The numbers of the replicas whose engines run."""
        return [replica for replica in range(self._replicas_max) if ("engine", replica) in self.processes]

    def hosts_of(self, replica: int) -> Sequence[int]:
        """Return a replica's hosts, in the order of their ranks."""
        return range(replica, self.front, self._replicas_max)

    def directory(self, host: int) -> Path:
        """Return the directory for a host's sockets and files, which is its engine's ``VLLM_RPC_BASE_PATH``."""
        return self._scratch / str(host)

    def start(self) -> None:
        """Start the coordinator and the first nodes, and wait until they serve requests."""
        if (setup := self._setup(self._first_hosts[0])).coordinator:
            self.run("coordinator", self.front, setup.coordinator, setup.variables)
            self.wait_until(lambda: _accepts(self.address(self.front), COORDINATOR_PORT), "the coordinator's start")
        for host in self._first_hosts:
            self.start_cache(host)
        for host in self._first_hosts:  # in turn, to leave the CPUs to other measurements
            self.start_engine(host)

    def close(self) -> None:
        """Kill all processes, and remove their files and shared memory."""
        for process in reversed(self.processes.values()):
            process.kill()
        for left in SHM.glob(f"*{self._scratch.name}-*"):
            left.unlink(missing_ok=True)
        shutil.rmtree(self._ssds, ignore_errors=True)
        shutil.rmtree(self._scratch, ignore_errors=True)

    def address(self, host: int) -> str:
        """Return a host's IP address."""
        return self._network.address(host)

    def url(self, host: int) -> str:
        """Return the URL of a host's engine."""
        return f"http://{self.address(host)}:{ENGINE_PORT}"

    def start_cache(self, host: int) -> None:
        """Limit a node's link speed, and start its cache server without waiting for it."""
        self._network.rate(host, pace.link_bits_per_s(self._spec.engine.dense_token_bytes, self._spec.link_gbit_s))
        setup = self._setup(host)
        if setup.keeper and ("keeper", host) not in self.processes:
            self.run("keeper", host, setup.keeper, {})
        if setup.daemon:
            self.run("cache", host, setup.daemon, setup.variables)

    def start_engine(self, host: int) -> None:
        """Start a node's engine once its cache server is ready, and wait until it serves requests."""
        setup = self._setup(host)
        namespace = self._network.names[host]
        log = self._logs / f"engine-{host}.log"
        with netns.inside(namespace):
            self.wait_until(lambda: not setup.daemon or responds_ok(setup.daemon_ready), f"the start of cache {host}")
        arguments = ["--host", self.address(host), "--port", str(ENGINE_PORT), *setup.arguments, *self._spec.arguments]
        if setup.transfer_config:
            config = dict[str, Any](setup.transfer_config)
            config["kv_connector_extra_config"] = {**config.get("kv_connector_extra_config", {}), **self._spec.options}
            arguments += ["--kv-transfer-config", json.dumps(config)]
        own = {"VLLM_HOST_IP": self.address(host), "VLLM_RPC_BASE_PATH": str(self.directory(host))}
        if self._spec.to_scale:
            scale = pace.scale(self._spec.engine.dense_token_bytes)
            own[pace.HOST_COPY_VARIABLE] = str(pace.HOST_COPY_BYTES_PER_S * scale)
        launch = Launch(arguments, {**own, **setup.variables}, namespace, str(log))
        self.processes["engine", host] = self._launcher.start(f"engine {host}", self._model, self._spec.engine, launch)
        self.wait_until(lambda: responds_ok(f"{self.url(host)}/health"), f"the start of engine {host}")

    def restart(self, host: int) -> None:
        """Stop a node's engine and cache server gracefully, as a rolling update does, and wait until new ones serve
        requests. The SSD and the keeper stay, and the cache server's counters start again from 0.
        """
        self.stop("engine", host, gracefully=True)
        self.stop("cache", host, gracefully=True)
        time.sleep(self._setup(host).downtime_s)
        self.start_cache(host)
        self.start_engine(host)

    def run(self, role: str, host: int, command: Sequence[str], variables: Mapping[str, str]) -> None:
        """Start a program on a host."""
        command, log = [*self._network.prefix(host), *command], self._logs / f"{role}-{host}.log"
        self.processes[role, host] = Child(f"{role} {host}", command, log, {**self._launcher.variables, **variables})

    def stop(self, role: str, host: int, *, gracefully: bool = False) -> None:
        """Kill a process if it runs, or first send it SIGTERM and wait for its exit."""
        if process := self.processes.pop((role, host), None):
            self._ended_cpu_s[role] += cpu_seconds(process.pid)
            try:
                if gracefully:
                    process.terminate()
                    self.wait_until(lambda: not process.alive, f"the exit of {process.name}")
            finally:
                process.kill()

    def wait_until(self, done: Callable[[], bool], what: str) -> None:
        """Poll a condition.

        Raises:
            ProcessFailed: a process has exited, or the wait timed out.
        """
        deadline = time.monotonic() + REPLICA_S
        while not done():
            self._require_alive()
            if time.monotonic() > deadline:
                raise ProcessFailed(f"{what} took more than {REPLICA_S:g} s", logs=self._logs)
            time.sleep(POLL_S)

    def cpu_seconds(self) -> defaultdict[str, float]:
        """Return the CPU time used so far, by role.

        Raises:
            ProcessFailed: a process has exited.
        """
        self._require_alive()
        used = self._ended_cpu_s.copy()
        for (role, _), process in self.processes.items():
            used[role] += cpu_seconds(process.pid)
        return used

    def computed_tokens(self, host: int) -> Counter[str]:
        """Return the prompt tokens that a node's engine has computed, by cause. Only p2pkv counts them.

        Raises:
            ProcessFailed: the agent does not respond.
        """
        if not self._setup(host).misses:
            return Counter()
        return Counter(self.query_agent(host, "misses")["computed"])

    def query_agent(self, host: int, path: str) -> Any:
        """Return the JSON with which p2pkv's agent on a host answers ``GET /v1/PATH``.

        Raises:
            ProcessFailed: the agent does not respond.
        """
        try:
            with netns.inside(self._network.names[host]):
                return query_agent(CACHE_URL, f"/v1/{path}")
        except OSError as error:
            raise ProcessFailed(f"cannot read /v1/{path} of agent {host}", reason=error) from error

    def _require_alive(self) -> None:
        for process in self.processes.values():
            if not process.alive:
                raise ProcessFailed(f"{process.name} has exited:\n{process.tail()}", logs=self._logs)

    def _setup(self, host: int) -> Setup:
        if host not in self._setups:
            spec = self._spec
            directory = self.directory(host)
            directory.mkdir()
            node = Node(
                python=str(self._launcher.python),
                directory=directory,
                address=self.address(host),
                seeds=self.seeds,
                coordinator=self.address(self.front),
                memory_bytes=spec.host_tokens * spec.engine.token_bytes,
                engine=spec.engine,
                connector=spec.connector,
                settings=spec.settings,
                ssd=self._create_ssd(host) if spec.ssd_tokens else None,
                to_scale=spec.to_scale,
                keeper=spec.keeper,
            )
            self._setups[host] = CACHES[spec.cache].setup(node)
        return self._setups[host]

    def _create_ssd(self, host: int) -> Ssd:
        directory = self._ssds / str(host)
        directory.mkdir(parents=True)
        engine = self._spec.engine
        return Ssd(directory, self._spec.ssd_tokens * engine.token_bytes, engine.dense_token_bytes)


def _accepts(address: str, port: int) -> bool:
    try:
        socket.create_connection((address, port), timeout=1.0).close()
    except OSError:
        return False
    return True
