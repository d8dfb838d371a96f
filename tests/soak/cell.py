"""The deployment under soak test: three agents with all tiers, two routers, two engines and one client per agent.

Agent 0, router 0, replica A and the clients are never killed, so that their memory growth can be measured. Replica A
uses an agent that gets killed, and replica B, which gets killed, uses agent 0, so both kinds of survivor see the other
side die. Only the main thread starts processes, because a child exits with the thread that started it.
"""

from __future__ import annotations

import ctypes
import json
import math
import shutil
import subprocess
import sys
import time
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from p2pkv.bench.fleet.names import Connector
from p2pkv.launch.agent import AGENT_S, LocalAgent
from p2pkv.launch.child import Child, ProcessFailed
from p2pkv.launch.ports import free_ports
from p2pkv.launch.progress import Progress
from p2pkv.launch.queries import responds_ok
from p2pkv_benchmarks.replicas.cluster import Cluster, warm
from p2pkv_benchmarks.replicas.engine import find_vllm_python, kv_transfer_config
from tests.router.engines import Engine

ROOT = Path(__file__).resolve().parents[2]
MAKE_MODEL = ROOT / "tests" / "e2e" / "tiny_gemma.py"
"""A hybrid model with sliding windows. Recurrent state would not do: its rounding depends on the batches."""
MIB = 1 << 20
SPARE_BYTES = 64 * MIB
"""Extra space on each volume beyond the capacity of its tier."""
CLONE_NEWNS = 0x20000  # linux/sched.h
DISK_WRITES = ("all", "through", "reused")
SHARED_WRITES = ("all", "through", "all")
"""Write policy of the shared tier, indexed by agent."""
ENGINE_FLAGS = (
    "--skip-tokenizer-init", "--block-size", "32", "--num-gpu-blocks-override", "192",
    "--max-model-len", "2048", "--max-num-batched-tokens", "384", "--shutdown-timeout", "20",
)  # fmt: skip
ENGINE_TIER_BYTES = 32 * MIB
"""With these limits an engine caches about six prompts itself and needs its agent for the rest."""


class Sizes(NamedTuple):
    """Tier capacities in bytes, small enough that each tier's contents turn over within minutes."""

    memory: int
    disk: int
    shared: int


WITH_ENGINES = Sizes(128 * MIB, 256 * MIB, 768 * MIB)
WITHOUT_ENGINES = Sizes(48 * MIB, 96 * MIB, 256 * MIB)


def own_mounts() -> bool:
    """Enter a private mount namespace and return whether that succeeded. Call this before starting any thread.

    Mounts in the namespace disappear when the process exits, even if it crashes.
    """
    if ctypes.CDLL(None).unshare(CLONE_NEWNS):
        return False
    return subprocess.run(["mount", "--make-rprivate", "/"], check=False).returncode == 0


class Cell(Cluster):
    """A context manager for the deployment. :meth:`start` launches it, and on exit only ``logs`` is kept."""

    def __init__(
        self, *, engines: bool, connector: Connector, transport: str, may_mount: bool, logs: Path, progress: Progress
    ) -> None:
        python = find_vllm_python() if engines else Path()
        self.sizes = WITH_ENGINES if engines else WITHOUT_ENGINES
        options: dict[str, Any] = {"threads": 1, "gpu": False, "connector": connector, "progress": progress}
        super().__init__(python, Path(), transport, str(self.sizes.memory), **options)
        self.model = self.directory / "model"
        self.has_engines, self.may_mount, self.log_directory = engines, may_mount, logs
        self.disk_volume = self.directory / "node0"
        self.shared_volume = self.directory / "storage"
        self.share = self.shared_volume / "share"
        self.running: dict[str, Child] = {}
        """The most recently started process for each name."""
        self.routers: dict[str, str] = {}
        """Router URLs by name."""
        self.broken_until: dict[str, float] = {}
        """When each router came back or each engine was killed. Requests that began earlier are allowed to fail."""
        self._commands: dict[str, tuple[Sequence[str], Mapping[str, str], float]] = {}
        self._exits = ExitStack()
        self._exits.callback(shutil.rmtree, self.directory, ignore_errors=True)  # runs last, after unmounting

    @property
    def survivors(self) -> list[str]:
        """The names of the processes that no fault terminates."""
        return [name for name in self.running if name in ("agent 0", "router 0", "replica A") or "client" in name]

    def start(self, seed: int, workload: str) -> None:
        """Start the agents, engines and routers, wait until they are ready, and then start the clients."""
        self.log_directory.mkdir(parents=True, exist_ok=True)
        self._make_volume(self.disk_volume, self.sizes.disk + SPARE_BYTES)
        self._make_volume(self.shared_volume, self.sizes.shared + SPARE_BYTES)
        self.share.mkdir()
        self.start_agents(len(DISK_WRITES))
        endpoints = self._start_replicas() if self.has_engines else self._start_stand_ins()
        for i, port in enumerate(free_ports(2)):
            command = [sys.executable, "-m", "p2pkv.cli", "router", "--port", str(port)]
            command += ["--seed", f"127.0.0.1:{self.agents[0].peer_port}"]
            command += [argument for url in endpoints for argument in ("--endpoint", url)]
            self._start(f"router {i}", command, {})
            self.routers[f"router {i}"] = f"http://127.0.0.1:{port}"
        for name in self.routers:
            self.wait_for_router(name)
        began = time.monotonic()
        for i in range(len(self.agents)):
            arguments = [self.directory, i, len(self.agents), seed, began, workload]
            command = [sys.executable, "-m", "tests.soak.client", *map(str, arguments)]
            self._start(f"client {i}", command, {"PYTHONPATH": str(ROOT)})

    def start_again(self, name: str) -> Child:
        """Restart an exited process with its original command, without waiting for it."""
        self._children.remove(self.running[name])
        return self._start(name, *self._commands[name])

    def wait_for_agent(self, agent: LocalAgent) -> None:
        self.running[agent.name] = agent.child
        super().wait_for_agent(agent)

    def wait_for_router(self, name: str) -> None:
        self.running[name].wait_until(lambda: responds_ok(f"{self.routers[name]}/readyz"), AGENT_S)

    def may_have_failed(self, router: str, began: float) -> bool:
        """Return whether an injected fault explains the failure of a request through this router."""
        return any(began <= self.broken_until.get(name, -math.inf) for name in (router, "replica B"))

    def check_alive(self) -> None:
        """Raise ProcessFailed if a process exited unexpectedly."""
        for name, child in self.running.items():
            if not child.alive:
                raise ProcessFailed(f"{name} exited unexpectedly with code {child.wait(0)}:\n{child.tail()}")

    def close(self) -> None:
        with self._exits:
            super().close()

    def _make_volume(self, path: Path, size: int) -> None:
        path.mkdir()
        if self.may_mount:
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "p2pkv-soak", path], check=True)
            self._exits.callback(subprocess.run, ["umount", "--lazy", path], check=False)

    def _start_replicas(self) -> list[str]:
        subprocess.run([self.python, MAKE_MODEL, self.model], check=True)
        for letter, agent in ("A", self.agents[1]), ("B", self.agents[0]):
            engine_id = f"{self.directory.name}-{letter}"
            config: dict[str, Any] = kv_transfer_config(agent.socket, engine_id, gpu=False, connector=self.connector)
            if self.connector is Connector.TIER:
                config["kv_connector_extra_config"]["cpu_bytes_to_use"] = ENGINE_TIER_BYTES
            flags = ["--kv-transfer-config", json.dumps(config), *ENGINE_FLAGS]
            self.start_replica(None, name=f"replica {letter}", flags=flags)
        self.wait_for(*self.replicas)
        warm(*self.replicas, progress=self.progress)
        return [replica.url for replica in self.replicas]

    def _start_stand_ins(self) -> list[str]:
        engines = [self._exits.enter_context(StandIn(name)) for name in "AB"]
        return [f"http://{engine.address}" for engine in engines]

    def _settings(self, i: int) -> dict[str, object]:
        """Return the settings of agent ``i``. Only the last agent gets a new node id on every start."""
        node = self.directory / f"node{i}"
        return {
            "state_dir": ":memory:" if i == len(DISK_WRITES) - 1 else node / "state",
            "disk.path": node / "disk",
            "disk.capacity": self.sizes.disk,
            "disk.write": DISK_WRITES[i],
            "shared.url": self.share / "kv",
            "shared.capacity": self.sizes.shared,
            "shared.write": SHARED_WRITES[i],
        }

    def _start(
        self,
        name: str,
        command: Sequence[str],
        env: Mapping[str, str],
        timer_slack_s: float = 0.0,
        may_be_stopped: bool = False,
    ) -> Child:
        log = self.log_directory / (name.replace(" ", "-") + ".log")
        if name not in self.running:
            log.unlink(missing_ok=True)  # left by an earlier run
        self._commands[name] = command, env, timer_slack_s
        child = super()._start(name, command, env, timer_slack_s, may_be_stopped)
        self.running[name] = child
        return child


class StandIn(Engine):
    """A mock engine that the routers use when the soak test runs without vLLM."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.asked = deque(maxlen=1)
        self._server.handle_error = lambda *_: None  # a killed router resets its connections
