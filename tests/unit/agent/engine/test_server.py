"""The engine socket: directory permissions, and accept() failures. tests/cluster covers the rest."""

from __future__ import annotations

import asyncio
import errno
import socket
from itertools import pairwise
from pathlib import Path
from typing import Any, cast

import pytest

from p2pkv.agent.engine.server import ACCEPT_PAUSE_S, EngineServer


def make_server(path: Path, mode: int = 0o600) -> EngineServer:
    return EngineServer(cast(Any, None), path=str(path), connections_max=1, mode=mode)


async def test_own_directory_admits_its_group_after_restart(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        server = make_server(tmp_path / "run" / "s", 0o660)
        await server.start()
        await server.stop()
    assert not caplog.messages
    (tmp_path / "run").chmod(0o700)
    server = make_server(tmp_path / "run" / "s", 0o660)
    await server.start()
    await server.stop()
    assert "cannot reach the socket" in caplog.text


async def test_failed_accept_is_retried_after_a_pause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The listener stays readable, so without the pause the event loop would spin and flood the log."""
    loop = asyncio.get_running_loop()
    tries: list[float] = []
    third = asyncio.Event()

    def accept(_: socket.socket) -> tuple[socket.socket, Any]:
        tries.append(loop.time())
        if len(tries) == 3:
            third.set()
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(socket.socket, "accept", accept)
    server = make_server(tmp_path / "s")
    await server.start()
    with socket.socket(socket.AF_UNIX) as engine:
        engine.connect(server.path)
        await asyncio.wait_for(third.wait(), 60.0)
    await server.stop()
    assert [later - earlier > 0.8 * ACCEPT_PAUSE_S for earlier, later in pairwise(tries)] == [
        True, True,
    ]  # fmt: skip
