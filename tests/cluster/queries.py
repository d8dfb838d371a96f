"""Requests for an agent's HTTP query API."""

from __future__ import annotations

import json
from typing import Any

import pytest

from p2pkv.gossip.own_address import own_host
from tests.cluster.agents import AgentProcess


def ask(agent: AgentProcess, path: str, **body: Any) -> Any:
    status, answer = agent.http(path, body=json.dumps(body).encode())
    assert status == 200, answer
    return json.loads(answer)


def outer_host() -> str:
    """Return this host's own address. To an agent, a connection to it looks like one from another host."""
    host = own_host("0.0.0.0")
    if host == "127.0.0.1":
        pytest.skip("NOT TESTED: this host has only a loopback address")
    return host
