"""Tokens and requests for an agent's admin HTTP API."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.agents import AgentProcess, eventually, make_layout

SIZE = 65_536
LAYOUT = make_layout(SIZE)
OPERATOR = "an-operator-s-token-of-tests"
DRAINER = "a-drainer-s-token-of-tests"


@pytest.fixture
def settings(tmp_path: Path) -> dict[str, object]:
    (tmp_path / "tokens").write_text(f"operator alice {OPERATOR}\ndrainer pod {DRAINER}\n")
    return {"http.tokens": tmp_path / "tokens"}


def ask(agent: AgentProcess, path: str, token: str = "", **body: Any) -> tuple[int, Any]:
    status, answer = agent.http(path, body=json.dumps(body).encode(), token=token)
    return status, json.loads(answer)


def drained(agent: AgentProcess) -> Any:
    """Wait until the agent's drain is complete, and return the drain status."""

    def state() -> Any:
        reply = json.loads(agent.http("/v1/drain")[1])
        return reply if reply["can_go"] else None

    return eventually(state, 30)
