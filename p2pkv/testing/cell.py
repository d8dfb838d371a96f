"""A cluster of two real agents on this host, which conformance test cases can suspend and kill."""

from __future__ import annotations

import contextlib
import functools
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, Self

from p2pkv.launch.agent import LOOPBACK, LocalAgent, agent_arguments
from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.ports import free_ports
from p2pkv.launch.queries import query_agent
from p2pkv.testing.contract import NotConformant

TIMEOUT_S: Final = 30.0
POLL_S: Final = 0.02


def wait_until(holds: Callable[[], object], failure: str) -> None:
    """Poll until a condition is true. After 30 s, raise NotConformant with the ``failure`` message."""
    deadline = time.monotonic() + TIMEOUT_S
    while not holds():
        if time.monotonic() > deadline:
            raise NotConformant(failure)
        time.sleep(POLL_S)


def metric(agent: LocalAgent, name: str, **labels: str) -> float:
    """Return the current value of an agent's metric, summed over the series that match the labels."""
    return total(scrape(agent.http, name), name, **labels)


class Cell:
    """A context manager that runs two agents, ``a`` and ``b``. Test cases may share one instance if they run
    sequentially.
    """

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as exits:
            self._directory = Path(exits.enter_context(tempfile.TemporaryDirectory(prefix="p2pkv-cell-")))
            ports = free_ports(4)  # an agent keeps its ports when it restarts
            arguments = functools.partial(agent_arguments, capacity="256MiB", transport="tcp")
            first = arguments(peer_port=ports[0], http_port=ports[1])
            second = arguments(peer_port=ports[2], http_port=ports[3], seeds=[f"{LOOPBACK}:{ports[0]}"])
            self.a = exits.enter_context(LocalAgent("agent a", self._directory, first))
            self.b = exits.enter_context(LocalAgent("agent b", self._directory, second))
            for agent in self.a, self.b:
                agent.wait_for_peers(1)
            self._exits = exits.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._exits.close()

    @contextlib.contextmanager
    def lone_agent(self, capacity_bytes: int) -> Iterator[LocalAgent]:
        """Run a third agent, which has no peers, for the duration of the ``with`` block."""
        arguments = agent_arguments(capacity=capacity_bytes, transport="tcp")
        with LocalAgent("lone agent", self._directory, arguments) as agent:
            agent.wait_started()
            yield agent

    def _wait_rejoined(self, agent: LocalAgent) -> None:
        agent.wait_for_peers(self.a.child.alive + self.b.child.alive - 1)

    def wait_for_gossip(self) -> None:
        """Wait until each agent's index lists all blocks in the other agent's arena."""

        def knows(one: LocalAgent, other: LocalAgent) -> bool:
            own = query_agent(other.http, "/v1/nodes")["self"]
            peers = query_agent(one.http, "/v1/nodes")["peers"]
            return any((p["node"], p["state"], p["entries"]) == (own["node"], "alive", own["blocks"]) for p in peers)

        wait_until(lambda: knows(self.b, self.a) and knows(self.a, self.b), "the agents disagree on what is stored")

    @contextlib.contextmanager
    def killed(self, agent: LocalAgent) -> Iterator[None]:
        """Kill an agent for the duration of the ``with`` block, then restart it with an empty cache."""
        agent.child.kill()
        try:
            yield
        finally:
            agent.restart()
            self._wait_rejoined(agent)

    @contextlib.contextmanager
    def stopped(self, agent: LocalAgent) -> Iterator[None]:
        """Suspend an agent for the duration of the ``with`` block. Connections to it succeed but get no response."""
        agent.child.signal(signal.SIGSTOP)
        try:
            yield
        finally:
            agent.child.signal(signal.SIGCONT)
            self._wait_rejoined(agent)
