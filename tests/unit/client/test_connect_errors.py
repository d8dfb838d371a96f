"""The advice that a client gives when it cannot connect."""

import grp
import os
import socket
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pkv.client import AgentClient
from p2pkv.client.connect_errors import explain
from p2pkv.errors import AgentUnavailable
from tests.unit.agent.nodes import BLUE


@pytest.fixture
def sockets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    Path("file").touch()
    with socket.socket(socket.AF_UNIX) as stale, socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as other:
        stale.bind("stale")
        other.bind("other")
        yield


@pytest.mark.parametrize(
    ("path", "advice"),
    [
        ("none", "Start one"),
        ("no/none", "mount the socket's directory"),
        ("stale", "has exited"),
        ("x" * 108, "107 bytes"),
        *((path, "not an agent's socket") for path in ("file", "file/s", ".", "other")),
    ],
)
def test_advice_fits_the_path_also_during_the_backoff(sockets: None, path: str, advice: str) -> None:
    with AgentClient(path) as client:
        for _ in range(2):
            with pytest.raises(AgentUnavailable, match=advice):
                client.open(BLUE)


@pytest.mark.parametrize(
    ("directory", "mode", "members", "advice"),
    [
        (0o755, 0o660, [], "usermod -aG engines 54321"),
        (0o710, 0o660, [], "usermod -aG engines 54321"),
        (0o755, 0o660, ["54321"], "this process is not"),
        (0o755, 0o600, [], "restart the agent with engine.socket_mode"),
        (0o700, 0o666, [], "may not enter the directory /d"),
        (0o755, 0o666, [], "SELinux"),
    ],
)
def test_advice_fits_the_permissions(directory: int, mode: int, members: list[str], advice: str) -> None:
    modes = {"/": 0o755, "/d": directory, "/d/s": 0o140000 | mode}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "stat", lambda path: SimpleNamespace(st_mode=modes[path], st_uid=1, st_gid=54322))
        patch.setattr(os, "geteuid", lambda: 54321)
        patch.setattr(grp, "getgrgid", lambda _: SimpleNamespace(gr_name="engines", gr_mem=members))
        error = explain("/d/s", PermissionError())
    assert advice in error.hint
