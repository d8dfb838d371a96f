"""Restarts an agent, and reads its findings and the objects in its shared storage."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.cluster.agents import AgentProcess


def restart(agent: AgentProcess) -> None:
    assert agent.terminate() == 0
    agent.launch()
    agent.ready()


def findings(agent: AgentProcess, name: str) -> list[Any]:
    return [each for each in json.loads(agent.http("/v1/status")[1])["findings"] if each["name"] == name]


def objects(storage: Path) -> int:
    return len(list(storage.glob("v1/*/*/*")))
