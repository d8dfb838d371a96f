"""Waits for an engine to use its restarted agent."""

from __future__ import annotations

import time
from collections.abc import Callable

from p2pkv.launch.agent import LocalAgent
from p2pkv.launch.queries import query_agent
from p2pkv_benchmarks.replicas.cluster import Replica
from p2pkv_benchmarks.replicas.completions import complete
from tests.e2e.pair import Pair

BACK_S = 30.0


def wait(what: Callable[[], object], why: str, within_s: float = BACK_S) -> None:
    """Poll until ``what`` returns a true value, or fail with the message ``why``."""
    deadline = time.monotonic() + within_s
    while not what():
        assert time.monotonic() < deadline, why
        time.sleep(0.05)


def engine_is_back(pair: Pair, replica: Replica, agent: LocalAgent) -> bool:
    """Send a request to trigger a reconnect, and return whether the engine is connected to its agent."""
    complete(replica.url, pair.prompt(256), max_tokens=1)
    return bool(query_agent(agent.http, "/v1/nodes")["self"]["engines"])
