"""Start agents with non-default chart values: memory locking, TLS and NIXL."""

from __future__ import annotations

import base64
import importlib.util
from pathlib import Path

import pytest

from tests.helm.cell import Cell
from tests.helm.charts import Object
from tests.unit.gossip.certificates import Authority

pytestmark = pytest.mark.root


def test_locking_the_arena_requires_memlock(cell: Cell) -> None:
    locks: Object = {"config.store.lock_memory": True}
    refused = cell.alone(locks)
    assert refused.wait() == 2 and "CAP_IPC_LOCK" in refused.log()
    pod = cell.alone(locks | {"memlock": True}).ready()
    assert "VmLck:\t       0 kB" not in Path(f"/proc/{pod.pid}/status").read_text()
    assert pod.terminate() == 0, pod.log()


def test_tls_secret_serves_peers_and_http(cell: Cell, tmp_path: Path) -> None:
    authority = Authority(tmp_path, "authority")
    certificate, key = authority.issue("p2pkv-peers.llm.svc")
    files = {"tls.crt": certificate, "tls.key": key, "ca.crt": authority.path}
    data = {name: base64.b64encode(Path(path).read_bytes()).decode() for name, path in files.items()}
    secret: Object = {"kind": "Secret", "metadata": {"name": "mine"}, "data": data}
    pod = cell.alone({"tls.secret": "mine", "tls.http": True}, secret).ready()
    status = pod.run("p2pkv", "status")
    assert status.returncode == 0, status.stdout + status.stderr
    assert pod.terminate() == 0, pod.log()


@pytest.mark.nixl
@pytest.mark.skipif(importlib.util.find_spec("nixl_cu12") is None, reason="NO NIXL: make nixl")
def test_nixl_runs_in_a_pod(cell: Cell) -> None:
    pod = cell.alone({"config.transport.kind": "nixl"}).ready()
    assert "NIXL process" in pod.log() and "is ready" in pod.log()
    assert pod.terminate() == 0, pod.log()
