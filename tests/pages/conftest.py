"""Fixtures for tests with real agents and minimal engines that have KV pages."""

import pytest

from tests.pages.engine import Engine


@pytest.fixture
def start(cluster):
    """Yield a function that starts an engine attached to an agent."""
    engines = []

    def start(agent, kind=Engine, **options):
        engines.append(kind(agent.socket, **options))
        return engines[-1]

    yield start
    for engine in engines:
        engine.close()
