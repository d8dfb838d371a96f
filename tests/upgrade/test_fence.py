"""Released clients and workers are fenced across a restart of this agent."""

import signal

import pytest

from tests.pages.restarts import ACCESSES, Node, interrupt
from tests.upgrade.releases import script_in

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200)]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_accesses_that_outlast_the_agent_are_safe(cluster, source, released, number):
    with Node(cluster, engine=script_in(released, source / "tests" / "pages" / "fenced_engine.py")) as node:
        for access in ACCESSES:
            assert not interrupt(node, access, number), access
