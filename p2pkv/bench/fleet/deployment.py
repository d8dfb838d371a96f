"""Starts one system's engines, caches, coordinator and router, and changes them while they serve requests."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.bench.fleet import systems
from p2pkv.bench.fleet.aiperf import Frontend
from p2pkv.bench.fleet.systems import BLOCK_TOKENS, COORDINATOR_PORT, SYSTEMS, Node, Setup
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.bench.harness import netns
from p2pkv.bench.harness.netns import Network
from p2pkv.errors import Unavailable
from p2pkv.launch.agent import AGENT_S, cell_arguments
from p2pkv.launch.child import Child, ProcessFailed
from p2pkv.launch.cluster import REPLICA_S, SHM
from p2pkv.launch.engine import API_SERVER, IN_PROCESS_WORKER, Connector, engine_environment
from p2pkv.launch.model import token_bytes
from p2pkv.launch.procfs import cpu_seconds
from p2pkv.launch.queries import query_agent, responds_ok

ENGINE_PORT: Final = 8000
ROUTER_PORT: Final = 8080
MODEL_NAME: Final = "bench"
MODEL_ARGUMENTS: Final = ("--layers=3", "--hidden=384", "--intermediate=1024", "--heads=6", "--kv-heads=2")
"""The generated model: 5 million parameters, and 3 KiB of KV per token."""
STEP_TOKENS: Final = 1_024
HOST_OVER_ENGINE: Final = 4
"""The size of a node's host memory cache, as a multiple of its engine's own KV cache."""
CACHE_BLIND_POLICY: Final = {
    "apiVersion": "llm-d.ai/v1",
    "kind": "EndpointPickerConfig",
    "plugins": [{"type": "running-requests"}, {"type": "max-score"}],
}


class Hardware(NamedTuple):
    """What all systems run on. ``python`` is the interpreter of vLLM's environment."""

    python: Path
    model: Path
    replicas: int
    connector: Connector


def require_installed(system: str, python: Path) -> None:
    """Check that a system can run here.

    Raises:
        Unavailable: network namespaces cannot be used, or the system's package is missing.
    """
    if why := netns.unavailable_reason():
        hint = "Some of the systems listen on every interface. To measure engines that you run, pass --engines."
        raise Unavailable(f"cannot isolate the nodes in network namespaces: {why}", hint=hint)
    if module := SYSTEMS[system].module:
        variables = os.environ | _package_path(system) | {"DO_NOT_TRACK": "1", "LMCACHE_TRACK_USAGE": "false"}
        command = ["unshare", "--net", str(python), "-c", f"import {module}"]
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=REPLICA_S)
        if done.returncode:
            hint = "`make bench-fleet` installs it. Mooncake also needs the packages libibverbs1 and librdmacm1."
            raise Unavailable(f"cannot load {system}", reason=done.stderr.strip().rpartition("\n")[2], hint=hint)


def _package_path(system: str) -> dict[str, str]:
    found = [str(Path(each).absolute()) for each in SYSTEMS[system].packages if Path(each).is_dir()]
    return {"PYTHONPATH": os.pathsep.join(found)} if found else {}


@contextlib.contextmanager
def deployed(system: str, hardware: Hardware, shape: Shape, logs: Path) -> Iterator[Deployment]:
    """Yield a running fleet. The calling thread is on the client's host meanwhile. ``logs`` receives the logs."""
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    with (
        Network(hardware.replicas + 2) as network,
        tempfile.TemporaryDirectory(prefix="p2pkv-fleet-") as scratch,
        netns.inside(network.names[-1]),
        contextlib.closing(Deployment(system, hardware, shape, network, Path(scratch), logs)) as deployment,
    ):
        network.use_cubic()
        deployment.start()
        yield deployment


class Deployment:
    """One system's fleet. It implements :class:`p2pkv.bench.fleet.changes.Changes`.

    The network has a host for each replica, one for the replica that joins later, and a last one for the client, the
    router and the coordinator.
    """

    def __init__(
        self, system: str, hardware: Hardware, shape: Shape, network: Network, scratch: Path, logs: Path
    ) -> None:
        self._system, self._hardware, self._shape = system, hardware, shape
        self._network, self._scratch, self._logs = network, scratch, logs
        self._joiner, self._client = hardware.replicas, hardware.replicas + 1
        self._seeds = [network.address(host) for host in range(hardware.replicas)]
        self._context_tokens = shape.prompt_tokens + shape.output_tokens
        self._token_bytes = token_bytes(hardware.model)
        self._children: dict[tuple[str, int], Child] = {}
        self._joined_by = 0.0
        self._setups = [self._setup(host) for host in range(self._client)]

    def _setup(self, host: int) -> Setup:
        (directory := self._scratch / str(host)).mkdir()
        node = Node(
            python=str(self._hardware.python),
            directory=directory,
            address=self._network.address(host),
            seeds=self._seeds,
            coordinator=self._network.address(self._client),
            memory_bytes=self._node_tokens * self._token_bytes,
            staging_bytes=systems.staging_bytes(self._token_bytes, self._context_tokens, STEP_TOKENS),
            connector=self._hardware.connector,
        )
        return SYSTEMS[self._system].setup(node)

    @property
    def _node_tokens(self) -> int:
        return self._shape.cache_tokens // self._hardware.replicas

    def start(self) -> None:
        """Start the first nodes, and wait until they serve requests."""
        hosts = range(self._hardware.replicas)
        self._start_coordinator(wait=True)
        for host in hosts:
            self._start_daemon(host)
        for host in hosts:
            if daemon := self._children.get(("cache", host)):
                daemon.wait_until(functools.partial(self._daemon_ready, host), REPLICA_S)
            self._start_engine(host)
        for host in hosts:
            self._children["engine", host].wait_until(functools.partial(self._engine_ready, host), REPLICA_S)

    def close(self) -> None:
        """Kill all processes, and remove their shared memory."""
        for child in self._children.values():
            child.kill()
        for left in SHM.glob(f"*{self._scratch.name}-*"):
            left.unlink(missing_ok=True)

    def cpu_seconds(self) -> float:
        """Return the CPU time that the fleet's processes have used.

        Raises:
            ProcessFailed: one of them has exited.
        """
        for child in self._children.values():
            if not child.alive:
                raise ProcessFailed(f"{child.name} of {self._system} has exited:\n{child.tail()}")
        return sum(cpu_seconds(child.pid) for child in self._children.values())

    def computed_tokens(self) -> Counter[str]:
        """Return the prompt tokens that the first replicas have computed, by cause. Only p2pkv counts them.

        Raises:
            ProcessFailed: an agent does not respond.
        """
        total = Counter[str]()
        for host in range(self._hardware.replicas):
            if url := self._setups[host].misses:
                try:
                    with netns.inside(self._network.names[host]):
                        total.update(query_agent(url, "")["computed"])
                except OSError as error:
                    raise ProcessFailed(f"cannot read the misses of agent {host}", reason=error) from error
        return total

    def engines(self) -> Frontend:
        """Return the first replicas, which take turns."""
        return Frontend([self._url(host) for host in range(self._hardware.replicas)], MODEL_NAME)

    def frontend(self) -> Frontend:
        """Return where the system's requests go: to its router, or else to the replicas in turn."""
        return self.balanced() if SYSTEMS[self._system].routed else self.engines()

    def balanced(self) -> Frontend:
        """Return the system's router, or one that picks the least loaded replica whatever it has cached."""
        url = f"http://127.0.0.1:{ROUTER_PORT}"
        if ("router", self._client) not in self._children:
            command = [sys.executable, "-m", "p2pkv.cli", "router", "--port", str(ROUTER_PORT)]
            command += [argument for host in range(self._client) for argument in ("--endpoint", self._url(host))]
            if SYSTEMS[self._system].routed:
                address = self._network.address(self._client)
                command += cell_arguments(address, systems.seeds_of(address, self._seeds))
            else:
                (policy := self._scratch / "policy.json").write_text(json.dumps(CACHE_BLIND_POLICY))
                command += ["--set", f"router.policy={policy}"]
            router = self._start("router", self._client, command, {})
            router.wait_until(lambda: responds_ok(f"{url}/readyz"), AGENT_S)
        return Frontend([url], MODEL_NAME)

    def start_replica(self) -> None:
        """Start the cache server of the node that joins. :meth:`replica_ready` starts its engine afterwards."""
        self._joined_by = time.monotonic() + 2 * REPLICA_S
        self._start_daemon(self._joiner)

    def replica_ready(self) -> bool:
        """Return whether the replica that joins serves requests.

        Raises:
            ProcessFailed: one of the fleet's processes has exited, or the replica did not start in time.
        """
        self.cpu_seconds()
        if time.monotonic() > self._joined_by:
            raise ProcessFailed("the new replica did not start in time", logs=self._logs)
        if ("engine", self._joiner) in self._children:
            return self._engine_ready(self._joiner)
        if self._daemon_ready(self._joiner):
            self._start_engine(self._joiner)
        return False

    def restart_coordinator(self) -> bool:
        """Kill the coordinator, and start it again at once. Return False if the system has none."""
        if coordinator := self._children.get(("coordinator", self._client)):
            coordinator.kill()
            self._start_coordinator(wait=False)
        return coordinator is not None

    def restart_daemons(self) -> bool:
        """Send SIGTERM to each cache daemon in turn, start it again, and wait until it is ready. Return False if the
        system has none.
        """
        hosts = [host for role, host in self._children if role == "cache"]
        for host in hosts:
            self._children["cache", host].stop()
            self._start_daemon(host)
            self._children["cache", host].wait_until(functools.partial(self._daemon_ready, host), REPLICA_S)
        return bool(hosts)

    def kill_node(self) -> None:
        """Kill every process of the first node."""
        for key in ("engine", 0), ("cache", 0), ("keeper", 0):
            if child := self._children.pop(key, None):
                child.kill()

    def _url(self, host: int) -> str:
        return f"http://{self._network.address(host)}:{ENGINE_PORT}"

    def _engine_ready(self, host: int) -> bool:
        return responds_ok(f"{self._url(host)}/health")

    def _daemon_ready(self, host: int) -> bool:
        with netns.inside(self._network.names[host]):
            return not self._setups[host].daemon or responds_ok(self._setups[host].daemon_ready)

    def _start_coordinator(self, *, wait: bool) -> None:
        if (setup := self._setups[0]).coordinator:
            child = self._start("coordinator", self._client, setup.coordinator, setup.variables)
            if wait:
                child.wait_until(lambda: _accepts(self._network.address(self._client), COORDINATOR_PORT), REPLICA_S)

    def _start_daemon(self, host: int) -> None:
        if (setup := self._setups[host]).keeper and ("keeper", host) not in self._children:
            self._start("keeper", host, setup.keeper, setup.variables)
        if setup.daemon:
            self._start("cache", host, setup.daemon, setup.variables)

    def _start_engine(self, host: int) -> None:
        hardware, setup = self._hardware, self._setups[host]
        tokens = max(self._node_tokens // HOST_OVER_ENGINE, self._context_tokens + 2 * BLOCK_TOKENS)
        command = [
            str(hardware.python), "-m", API_SERVER, "--model", str(hardware.model),
            "--served-model-name", MODEL_NAME, "--host", self._network.address(host), "--port", str(ENGINE_PORT),
            "--dtype", "float32", "--enforce-eager", "--max-model-len", str(self._context_tokens),
            "--block-size", str(BLOCK_TOKENS), "--kv-cache-memory-bytes", str(tokens * self._token_bytes),
            "--max-num-batched-tokens", str(STEP_TOKENS), "--max-num-seqs", "16", "--enable-prompt-tokens-details",
            "--disable-uvicorn-access-log",
        ]  # fmt: skip
        if setup.transfer_config:
            command += ["--kv-transfer-config", json.dumps(setup.transfer_config)]
        self._start("engine", host, command, setup.variables)

    def _start(self, role: str, host: int, command: Sequence[str], variables: Mapping[str, str]) -> Child:
        (directory := self._scratch / str(host)).mkdir(exist_ok=True)
        common = engine_environment() | {
            **IN_PROCESS_WORKER,
            "TMPDIR": str(directory),
            "VLLM_HOST_IP": self._network.address(host),
            "VLLM_CPU_OMP_THREADS_BIND": "nobind",
            "OMP_NUM_THREADS": str(max(1, len(os.sched_getaffinity(0)) // self._hardware.replicas)),
            "GLOO_SOCKET_IFNAME": "lo",
            "UCX_TLS": "tcp,self",  # otherwise UCX detects that the nodes are one machine, and copies in memory
            "UCX_NET_DEVICES": "eth0",
        }
        self._children[role, host] = child = Child(
            f"{role} {host}",
            [*self._network.prefix(host), *command],
            self._logs / f"{role}-{host}.log",
            common | _package_path(self._system) | dict(variables),
        )
        return child


def _accepts(address: str, port: int) -> bool:
    with contextlib.suppress(OSError), socket.create_connection((address, port), timeout=1.0):
        return True
    return False
