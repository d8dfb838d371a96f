"""Agents on hosts of a :class:`~p2pkv_benchmarks.harness.netns.Network`, with fault injection.

with Hosts(8) as hosts:
    hosts.start_all()
    hosts.wait_converged()
    hosts.kill(2)
    hosts.stop(4); hosts.resume(4)
    hosts.restart(2)
    hosts.wipe(3)                      # restarted without its state directory
"""

from __future__ import annotations

import json
import secrets
import shutil
import subprocess
import sys
import time
from typing import Any

from p2pkv.client import Layout
from p2pkv.client.cache import Cache
from p2pkv.gossip.auth import keyfile
from p2pkv.gossip.auth.keyring import KEY_BYTES, Key, Keyring
from p2pkv.launch import metrics
from p2pkv.launch.agent import agent_arguments
from p2pkv_benchmarks.harness.netns import Network, inside
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout

PORT = 7841
BLOCK_BYTES = 4_096


class HostedAgent(AgentProcess):
    """An agent process that runs in a network namespace."""

    def __init__(self, namespace: str, *arguments: Any, **options: Any) -> None:
        self._namespace = namespace
        super().__init__(*arguments, **options)

    def http(self, path: str, **options: Any) -> tuple[int, bytes]:
        with inside(self._namespace):
            return super().http(path, **options)


class Hosts:
    """A context manager for ``count`` hosts, each with one agent, that form an authenticated cell."""

    def __init__(self, count: int, transport: str = "tcp", **settings: object) -> None:
        self.network = Network(count)
        self.cluster = Cluster()
        self.agents: list[HostedAgent | None] = [None] * count
        self.caches: list[Cache | None] = [None] * count
        self.stored: list[list[bytes]] = [[] for _ in range(count)]
        self.layout: Layout = make_layout(BLOCK_BYTES)
        self._transport = transport
        self._settings = settings
        self._keys = self.cluster.directory / "keys"
        keyfile.write(self._keys, Keyring([Key(secrets.token_bytes(KEY_BYTES))]))

    def __enter__(self) -> Hosts:
        self.cluster.__enter__()
        self.network.__enter__()
        return self

    def __exit__(self, *error: object) -> None:
        self.cluster.__exit__(*error)
        self.network.__exit__()

    # --- actions

    def start(self, host: int, **settings: object) -> None:
        """Start a host's agent without waiting for it to become ready."""
        state = self.cluster.directory / f"state-{host}"
        pairs = {
            "state_dir": state, "peer.host": self.network.address(host), "peer.keys": self._keys,
            "peer.hold_ms": 0, **self._settings, **settings,
        }  # fmt: skip
        seeds = [f"{self.network.address(seed)}:{PORT}" for seed in (0, 1)]
        arguments = agent_arguments(
            capacity="32MiB", transport=self._transport, peer_port=PORT, seeds=seeds, settings=pairs
        )
        name = self.network.names[host]
        agent = HostedAgent(
            name,
            self.cluster.directory,
            f"h{host}-{len(self.cluster.agents)}",
            arguments,
            None,
            self.network.prefix(host),
        )
        self.cluster.agents.append(agent)
        self.agents[host] = agent
        self.stored[host] = []

    def ready(self, host: int) -> None:
        """Wait until a host's agent is ready, and open a cache on it."""
        self.agent(host).ready()
        self.caches[host] = self.agent(host).open(self.layout)

    def start_all(self) -> None:
        """Start all agents concurrently and wait until they are ready."""
        for host in range(len(self.agents)):
            self.start(host)
        for host in range(len(self.agents)):
            self.ready(host)

    def agent(self, host: int) -> HostedAgent:
        """Return the agent that runs on a host."""
        agent = self.agents[host]
        assert agent is not None, f"nothing runs on host {host}"
        return agent

    def cache(self, host: int) -> Cache:
        """Return the open cache of a host's agent."""
        cache = self.caches[host]
        assert cache is not None
        return cache

    def kill(self, host: int) -> None:
        """Kill a host's agent with SIGKILL."""
        self.agent(host).end()
        self.agents[host] = self.caches[host] = None

    def leave(self, host: int) -> None:
        """Stop a host's agent with SIGTERM and assert that it exits cleanly."""
        agent = self.agent(host)
        self.agents[host] = self.caches[host] = None
        assert agent.terminate() == 0
        agent.end()

    def stop(self, host: int) -> None:
        """Suspend a host's agent with SIGSTOP."""
        self.agent(host).stop_tree()

    def resume(self, host: int) -> None:
        """Resume a host's agent with SIGCONT."""
        self.agent(host).continue_tree()

    def restart(self, host: int, **settings: object) -> None:
        """Restart a host's agent gracefully, as a rolling upgrade does."""
        self.leave(host)
        self.start(host, **settings)
        self.ready(host)

    def keys(self, *arguments: str) -> dict[str, Any]:
        """Run ``p2pkv keys`` on the shared key file and wait until all agents have reloaded it."""
        command = [sys.executable, "-m", "p2pkv.cli", "keys", *arguments, "--file", str(self._keys), "--json"]
        done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
        answer: dict[str, Any] = json.loads(done.stdout)
        keys = ", ".join(f"Key({key})" for key in answer["installed"])
        ring = f" to ({keys}{',' if len(answer['installed']) == 1 else ''})"
        for host in self.up:
            eventually(lambda h=host: ring in self.agent(h).log(), why=f"host {host} has read the keys")  # type: ignore[misc]
        return answer

    def wipe(self, host: int) -> None:
        """Kill a host's agent and restart it without its state directory."""
        self.kill(host)
        shutil.rmtree(self.cluster.directory / f"state-{host}")
        self.start(host)
        self.ready(host)

    def put(self, host: int, blocks: int = 1) -> list[bytes]:
        """Store new blocks on a host and return their keys."""
        keys = [secrets.token_bytes(16) for _ in range(blocks)]
        self.cache(host).put(keys, [bytes(BLOCK_BYTES)] * blocks)
        self.stored[host] += keys
        return keys

    # --- observations

    @property
    def up(self) -> list[int]:
        """The hosts whose agents are running."""
        return [host for host, agent in enumerate(self.agents) if agent is not None]

    def others(self, host: int) -> dict[str, dict[str, Any]]:
        """Return the peers that a host's agent reports, by node id."""
        return {peer["node"]: peer for peer in self.agent(host).nodes()["peers"]}

    def converged(self) -> bool:
        """Return whether every agent lists exactly the other running agents, each with its true block count."""
        nodes = {self.agent(host).node: len(self.stored[host]) for host in self.up}
        for host in self.up:
            shown = {n: p["entries"] for n, p in self.others(host).items() if p["state"] == "alive"}
            expected = {n: count for n, count in nodes.items() if n != self.agent(host).node}
            if shown != expected:
                return False
        return True

    def wait_converged(self, deadline_s: float = 30.0) -> float:
        """Wait for all views to converge, check that all agents find stored blocks, and return the wait in seconds."""
        began = time.monotonic()
        eventually(self.converged, deadline_s, why="all views converge")
        took = time.monotonic() - began
        for owner in self.up:
            for reader in self.up:
                keys = self.stored[owner][:64]
                assert self.cache(reader).match(keys).anywhere == len(keys)
        return took

    def wait_unreachable(self, node: str, deadline_s: float = 20.0) -> float:
        """Wait until no agent reports a node as alive, and return the wait in seconds."""
        began = time.monotonic()
        left = list(self.up)
        while left:
            left = [host for host in left if self.others(host).get(node, {}).get("state") == "alive"]
            assert time.monotonic() - began < deadline_s, f"{len(left)} agents still report the node as alive"
        return time.monotonic() - began

    def wait_visible(self, owner: int, keys: list[bytes], deadline_s: float = 10.0) -> float:
        """Wait until all other agents find the owner's blocks, and return the wait in seconds."""
        began = time.monotonic()
        left = [host for host in self.up if host != owner]
        while left:
            left = [host for host in left if self.cache(host).match(keys).anywhere < len(keys)]
            assert time.monotonic() - began < deadline_s, f"{len(left)} agents do not find the blocks"
        return time.monotonic() - began

    def counts(self, host: int) -> dict[str, float]:
        """Return the gossip event counters of a host's agent."""
        _, body = self.agent(host).http("/metrics")
        prefix = 'p2pkv_cell_events_total{event="'
        samples = metrics.parse(body.decode(), prefix)
        return {name.removeprefix(prefix).removesuffix('"}'): value for name, value in samples.items()}

    def describe(self) -> str:
        """Return every agent's view of its peers as JSON, for failure messages."""
        return json.dumps({host: self.others(host) for host in self.up}, indent=1, default=str)
