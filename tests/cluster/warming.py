"""Warms up an agent."""

from __future__ import annotations

from p2pkv.wire.engine import Warming
from tests.cluster.agents import AgentProcess, eventually


def warmed(agent: AgentProcess, size: int) -> Warming:
    """Start a warm-up on the agent, wait for it to finish, and return its final state."""
    client = agent.client()
    client.warm(size)
    state = client.warm()
    while state.running:
        state = eventually(lambda: client.warm())
    return state
