"""Requests for an agent's HTTP query API."""

from __future__ import annotations

import json
from typing import Any

from tests.cluster.agents import AgentProcess


def ask(agent: AgentProcess, path: str, **body: Any) -> Any:
    status, answer = agent.http(path, body=json.dumps(body).encode())
    assert status == 200, answer
    return json.loads(answer)
