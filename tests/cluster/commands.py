"""Runs operator commands against an agent."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.agents import AgentProcess
from tests.cluster.forked import run_command


@pytest.fixture
def tokens(tmp_path: Path) -> Path:
    made = command("token", "--file", str(tmp_path / "tokens"), "--name", "alice")
    assert made.returncode == 0, made.stderr
    assert (tmp_path / "tokens").stat().st_mode & 0o777 == 0o600
    return tmp_path / "tokens"


def command(*arguments: str, agent: AgentProcess | None = None, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run a CLI command as if on the agent's node, with the settings in environment variables."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("P2PKV_")}
    environment |= {"http_proxy": "http://127.0.0.1:9", "NO_COLOR": "1"} | variables
    if agent is not None:
        environment["P2PKV_HTTP_PORT"] = str(agent.http_port)
    return run_command(arguments, environment)


def json_output(ended: subprocess.CompletedProcess[str]) -> Any:
    assert ended.stdout, ended.stderr
    return json.loads(ended.stdout)
