"""A cluster of two real agents on this host, which conformance test cases can suspend and kill."""

from __future__ import annotations

import contextlib
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, Self

from p2pkv.demo.cluster import AgentNode, Cluster
from p2pkv.demo.measure import query_agent, scrape, total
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


def metric(agent: AgentNode, name: str, **labels: str) -> float:
    """Return the current value of an agent's metric, summed over the series that match the labels."""
    return total(scrape(agent.http), name, **labels)


class Cell:
    """A context manager that runs two agents, ``a`` and ``b``. Test cases may share one instance if they run
    sequentially.
    """

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as started:
            self._cluster = started.enter_context(Cluster(Path(sys.executable), Path(), "tcp", "256MiB", gpu=False))
            self._cluster.start_agents(2)
            started.pop_all()
        self.a, self.b = self._cluster.agents
        return self

    def __exit__(self, *_: object) -> None:
        self._cluster.close()

    def wait_for_gossip(self) -> None:
        """Wait until each agent's index lists all blocks in the other agent's arena."""

        def knows(one: AgentNode, other: AgentNode) -> bool:
            own = query_agent(other.http, "/v1/nodes")["self"]
            peers = query_agent(one.http, "/v1/nodes")["peers"]
            return any((p["node"], p["state"], p["entries"]) == (own["node"], "alive", own["blocks"]) for p in peers)

        wait_until(lambda: knows(self.b, self.a) and knows(self.a, self.b), "the agents disagree on what is stored")

    @contextlib.contextmanager
    def killed(self, agent: AgentNode) -> Iterator[None]:
        """Kill an agent for the duration of the ``with`` block, then restart it with an empty cache."""
        agent.child.kill()
        try:
            yield
        finally:
            self._cluster.restart_agent(agent)

    @contextlib.contextmanager
    def stopped(self, agent: AgentNode) -> Iterator[None]:
        """Suspend an agent for the duration of the ``with`` block. Connections to it succeed but get no response."""
        agent.child.signal(signal.SIGSTOP)
        try:
            yield
        finally:
            agent.child.signal(signal.SIGCONT)
            self._cluster.wait_for_agent(agent)
