"""Run the program behind ``helm test`` against real agents."""

from __future__ import annotations

import runpy
import socket
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.cluster.agents import Cluster
from tests.helm.charts import CHART, one, render

PROGRAM = runpy.run_path(str(CHART / "files" / "exchange.py"))
exchange = PROGRAM["exchange"]


def test_only_a_correct_block_from_another_node_is_a_hit(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    a, b = (agent.socket for agent in cluster.start(2))
    with pytest.raises(SystemExit, match="did not arrive"):
        exchange(a, "run", 0, "a", agents=2, timeout_s=0)
    assert "Hit: b read a block from a" in exchange(b, "run", 1, "b", agents=2)
    assert "Hit: a read a block from b" in exchange(a, "run", 0, "a", agents=2)

    assert "no transfer between nodes was tested" in exchange(a, "alone", 0, "a", agents=1, tenant="blue")
    with pytest.raises(SystemExit, match="both test pods ran on a"):
        exchange(a, "alone", 1, "a", agents=2, tenant="blue")

    monkeypatch.setitem(exchange.__globals__, "make_block", lambda *_: bytes(PROGRAM["BLOCK_BYTES"]))
    with pytest.raises(SystemExit, match="wrong bytes"):
        exchange(a, "run", 0, "a", agents=2)


def test_no_agent_is_a_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(SystemExit, match="FAILED on a"):
        exchange(tmp_path / "agent.sock", "run", 0, "a", agents=1, timeout_s=0)
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror))
    with pytest.raises(SystemExit, match="no agent runs"):
        PROGRAM["count_agents"]("p2pkv-peers", timeout_s=0)


def test_the_pods_act_as_an_admitted_tenant() -> None:
    objects = render({"config.engine.tenants": ["user7=red", "1001=blue"]}, tests=True)
    pod = one(objects, "Job")["spec"]["template"]["spec"]
    assert pod["securityContext"]["runAsUser"] == 1001 and "--tenant=blue" in pod["containers"][0]["args"]
