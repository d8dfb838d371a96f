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

from p2pkv.bench.fleet import pace
from p2pkv.bench.fleet.names import Connector
from p2pkv.launch.child import Child, ProcessFailed
from p2pkv.launch.queries import query_agent, responds_ok
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.harness.netns import Network
from p2pkv_benchmarks.harness.procfs import cpu_seconds
from p2pkv_benchmarks.paced import kv_events, ranks
from p2pkv_benchmarks.paced.caches import CACHE_URL, CACHES, COORDINATOR_PORT, Node, Setup
from p2pkv_benchmarks.paced.engines import EngineSizes, Launch, Launcher, PacedEngine, write_model
from p2pkv_benchmarks.paced.ssd import Ssd
from p2pkv_benchmarks.replicas.cluster import REPLICA_S, SHM

ENGINE_PORT: Final = 8000
POLL_S: Final = 0.1


class NodeSpec(NamedTuple):
    """What each replica runs. Its hosts have equal parts of each capacity, and each has devices of full speed.

    Attributes:
        host_tokens: the capacity of the cache in the replica's host memory.
        arguments: additional arguments of the engine.
        publishes_events: whether the engine publishes KV events for vllm-router.
        settings: additional settings of p2pkv's agent.
        options: additional options of the connector.
        ssd_tokens: the capacity of the replica's simulated SSDs, or 0. A cache without a disk tier leaves them unused.
        link_gbit_s: the speed of the real link that a host's link stands for.
        to_scale: whether host copies and p2pkv's constants in bytes shrink with the KV, as links and SSDs always do.
        keeper: whether p2pkv's agent has a keeper and a lasting identity, as in the Helm chart.
    """

    cache: str
    engine: EngineSizes
    host_tokens: int
    connector: Connector = Connector.PAGES
    arguments: Sequence[str] = ()
    publishes_events: bool = False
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
        self._launcher = launcher
        self._spec = spec._replace(engine=spec.engine.with_whole_heads())
        self._network = network
        self._logs = logs.absolute()
        self._first_replicas = hosts
        self.front = len(network.names) - 1
        self._replicas_max = self.front // spec.engine.hosts
        self.seeds = [network.address(host) for replica in hosts for host in self.hosts_of(replica)]
        self.processes: dict[tuple[str, int], Child | PacedEngine] = {}
        self._setups: dict[int, Setup] = {}
        self._connected_replicas: set[int] = set()
        self._ended_cpu_s = defaultdict[str, float](float)
        shutil.rmtree(logs, ignore_errors=True)
        logs.mkdir(parents=True)
        self._scratch = Path(tempfile.mkdtemp(prefix="p2pkv-nodes-"))
        self._model = write_model(self._scratch / "model", self._spec.engine)
        self._ssds = SHM / f"{self._scratch.name}.ssds"

    @property
    def spec(self) -> NodeSpec:
        """What each replica runs. Its tokens may have more bytes than the caller asked for."""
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
        """Start the coordinator and the first replicas, and wait until they serve requests.

        Raises:
            InvalidArgument: the cache cannot run on such replicas. No process has been started then.
        """
        setup = self._setup(self._first_replicas[0])
        if setup.coordinator:
            self.run("coordinator", self.front, setup.coordinator, setup.variables)
            self.wait_until(lambda: _accepts(self.address(self.front), COORDINATOR_PORT), "the coordinator's start")
        for replica in self._first_replicas:
            self.start_cache(replica)
        for replica in self._first_replicas:  # in turn, to leave the CPUs to other measurements
            self.start_engine(replica)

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

    def url(self, replica: int) -> str:
        """Return the URL of a replica's engine."""
        return f"http://{self.address(replica)}:{ENGINE_PORT}"

    def start_cache(self, replica: int) -> None:
        """Limit the link speed of a replica's hosts, and start their cache servers without waiting for them."""
        bits_per_s = pace.link_bits_per_s(self._spec.engine.dense_token_bytes, self._spec.link_gbit_s)
        for host in self.hosts_of(replica):
            self._network.rate(host, bits_per_s)
            setup = self._setup(host)
            if setup.keeper and ("keeper", host) not in self.processes:
                self.run("keeper", host, setup.keeper, {})
            if setup.daemon:
                self.run("cache", host, setup.daemon, setup.variables)

    def start_engine(self, replica: int) -> None:
        """Start a replica's engine once its cache servers are ready, and wait until it serves requests."""
        hosts = self.hosts_of(replica)
        if len(hosts) > 1 and replica not in self._connected_replicas:
            ranks.connect([self._network.names[host] for host in hosts])
            self._connected_replicas.add(replica)
        for rank, host in enumerate(hosts):
            self._wait_for_cache(host)
            launch = self._launch(replica, rank)
            engine = self._launcher.start(f"engine {host}", self._model, self._spec.engine, launch)
            self.processes["engine", host] = engine
        self.wait_until(lambda: responds_ok(f"{self.url(replica)}/health"), f"the start of engine {replica}")

    def restart(self, replica: int) -> None:
        """Stop a replica's engine and cache servers gracefully, as a rolling update does, and wait until new ones serve
        requests. The SSDs and the keepers stay, and the cache servers' counters start again from 0.
        """
        self.stop_on_all_hosts("engine", replica, gracefully=True)
        self.stop_on_all_hosts("cache", replica, gracefully=True)
        time.sleep(self._setup(replica).downtime_s)
        self.start_cache(replica)
        self.start_engine(replica)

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

    def stop_on_all_hosts(self, role: str, replica: int, *, gracefully: bool = False) -> None:
        """Stop a replica's processes in the order of its hosts. An engine needs its workers while it drains."""
        for host in self.hosts_of(replica):
            self.stop(role, host, gracefully=gracefully)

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

    def computed_tokens(self, replica: int) -> Counter[str]:
        """Return the prompt tokens that a replica has computed, by cause. Only p2pkv counts them, on the first host.

        Raises:
            ProcessFailed: the agent does not respond.
        """
        if not self._setup(replica).misses:
            return Counter()
        return Counter(self.query_agent(replica, "misses")["computed"])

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

    def _wait_for_cache(self, host: int) -> None:
        setup = self._setup(host)
        if setup.daemon:
            with netns.inside(self._network.names[host]):
                self.wait_until(lambda: responds_ok(setup.daemon_ready), f"the start of cache {host}")

    def _launch(self, replica: int, rank: int) -> Launch:
        """Return the request that starts one host's part of an engine."""
        spec = self._spec
        host = self.hosts_of(replica)[rank]
        setup = self._setup(host)
        arguments = ["--host", self.address(host), "--port", str(ENGINE_PORT), *setup.arguments, *spec.arguments]
        variables = {"VLLM_HOST_IP": self.address(host), "VLLM_RPC_BASE_PATH": str(self.directory(host))}
        if setup.transfer_config:
            config = dict[str, Any](setup.transfer_config)
            config["kv_connector_extra_config"] = {**config.get("kv_connector_extra_config", {}), **spec.options}
            arguments += ["--kv-transfer-config", json.dumps(config)]
        if spec.publishes_events:
            arguments += kv_events.engine_arguments()
            variables |= kv_events.VARIABLES
        if spec.to_scale:
            scale = pace.scale(spec.engine.dense_token_bytes)
            variables[pace.HOST_COPY_VARIABLE] = str(pace.HOST_COPY_BYTES_PER_S * scale)
        if spec.engine.hosts > 1:
            arguments += ranks.arguments(rank, spec.engine.hosts)
            variables |= ranks.VARIABLES
        log = self._logs / f"engine-{host}.log"
        return Launch(arguments, {**variables, **setup.variables}, self._network.names[host], str(log))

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
                memory_bytes=spec.host_tokens * spec.engine.host_token_bytes,
                engine=spec.engine,
                connector=spec.connector,
                settings=spec.settings,
                ssd=self._create_ssd(host) if spec.ssd_tokens else None,
                publishes_events=spec.publishes_events,
                to_scale=spec.to_scale,
                keeper=spec.keeper,
            )
            self._setups[host] = CACHES[spec.cache].setup(node)
        return self._setups[host]

    def _create_ssd(self, host: int) -> Ssd:
        directory = self._ssds / str(host)
        directory.mkdir(parents=True)
        engine = self._spec.engine
        return Ssd(directory, self._spec.ssd_tokens * engine.host_token_bytes, engine.dense_token_bytes)


def _accepts(address: str, port: int) -> bool:
    try:
        socket.create_connection((address, port), timeout=1.0).close()
    except OSError:
        return False
    return True
