"""Fixtures of the agent's tests."""

from tests.unit.agent.nodes import start  # noqa: F401
