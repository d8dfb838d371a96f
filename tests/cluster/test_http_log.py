"""The HTTP server's log lines do not carry uvicorn's logger name, which looks like an error."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.cluster.agents import Cluster

pytestmark = [pytest.mark.cluster]


def test_healthy_agent_logs_no_line_of_uvicorn(cluster: Cluster) -> None:
    [agent] = cluster.start(settings={"log.level": "info"})
    assert agent.http("/healthz")[0] == 200
    assert "uvicorn" not in agent.log()
    assert "Started server process" not in agent.log()


def test_warning_of_uvicorn_is_kept_under_another_name() -> None:
    program = (
        "import logging; from p2pkv.cli.logs import set_up_logging; from p2pkv.config import Log;"
        "set_up_logging(Log()); logging.getLogger('uvicorn.error').warning('it failed')"
    )
    logged = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120).stderr
    assert "W p2pkv.http: it failed" in logged
