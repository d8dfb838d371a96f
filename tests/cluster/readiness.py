"""Waits for an agent to be ready."""

from tests.cluster.agents import eventually


def wait_until_ready(agent):
    eventually(lambda: agent.http("/readyz")[0] == 200, 30)
