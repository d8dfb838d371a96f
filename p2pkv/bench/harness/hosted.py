"""vLLM replicas whose agents run on separate hosts. The engines reach their agents over Unix sockets."""

from __future__ import annotations

import os
from dataclasses import dataclass, field

from p2pkv.bench.harness import netns
from p2pkv.bench.harness.netns import Network
from p2pkv.launch.agent import LocalAgent
from p2pkv.launch.cluster import ENGINE_TIMER_SLACK_S, Cluster
from p2pkv.launch.engine import gpus

HOLDER = 0
READER = 1
ANSWER_TOKENS = 4
SETTLE_S = 0.6
THREADS = max(1, (os.cpu_count() or 2) // 2)
"""Number of CPU threads per engine. Only half of the CPUs are used, because vLLM's engine core process busy-waits for
its workers.

With one worker thread per CPU, the engine core process competes with the worker threads and occasionally makes a
request five times slower.
"""


@dataclass
class HostedCluster(Cluster):
    """A cluster whose agents each run in their own network namespace."""

    network: Network = field(kw_only=True)

    def _host(self, i: int) -> str:
        return self.network.address(i)

    def _prefix(self, i: int) -> list[str]:
        return self.network.prefix(i)

    def wait_for_agent(self, agent: LocalAgent) -> None:
        """Wait until an agent is ready, polling it from within its network namespace."""
        with netns.inside(self.network.names[self.agents.index(agent)]):
            super().wait_for_agent(agent)


def engine_overrides() -> dict[str, str]:
    """Return how the engines of a :class:`Cluster` with default options differ from the recommended setup."""
    common = {"kv_connector": "P2PKVOffloadingConnector", "timer_slack_ms": f"{ENGINE_TIMER_SLACK_S * 1e3:g}"}
    return common | ({"cost_aware": "false"} if gpus() else {})
