"""Engines find the agent's socket even if the two run in different environments."""

from __future__ import annotations

import os
import socket
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pkv import paths
from p2pkv.paths import default_socket_path, default_state_dir, find_socket


class Places:
    """A fake host's socket locations, on which tests can start listeners."""

    def __init__(self, root: Path, exits: ExitStack) -> None:
        self._exits = exits
        self.runtime, self.system, self.temporary = root / "run", root / "sys", root / "tmp"

    def agent(self, directory: Path, *, killed: bool = False) -> str:
        directory.mkdir(parents=True)
        listener = self._exits.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(str(directory / "agent.sock"))
        if killed:
            listener.close()  # the file stays
        else:
            listener.listen()
        return str(directory / "agent.sock")


@pytest.fixture
def places(monkeypatch: pytest.MonkeyPatch) -> Iterator[Places]:
    with tempfile.TemporaryDirectory(prefix="p2pkv-") as directory, ExitStack() as exits:
        made = Places(Path(directory), exits)
        for name in ("P2PKV_SOCKET", "P2PKV_ENGINE_SOCKET"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("XDG_RUNTIME_DIR", str(made.runtime))
        monkeypatch.setenv("TMPDIR", str(made.temporary))
        monkeypatch.setattr(paths, "SYSTEM", str(made.system))
        yield made


def test_system_service_agent_is_found_from_login_shell(places: Places) -> None:
    path = places.agent(places.system)
    assert find_socket() == path != default_socket_path()


def test_a_users_agent_without_a_runtime_directory_is_found(places: Places) -> None:
    path = places.agent(places.temporary / f"p2pkv-{os.geteuid()}")
    assert find_socket() == path


def test_stale_socket_does_not_hide_running_agent(places: Places) -> None:
    places.agent(places.runtime / "p2pkv", killed=True)
    path = places.agent(places.system)
    assert find_socket() == path


def test_users_own_agent_is_preferred(places: Places) -> None:
    places.agent(places.system)
    path = places.agent(places.runtime / "p2pkv")
    assert find_socket() == path


def test_without_agent_default_path_is_returned(places: Places) -> None:
    assert find_socket() == default_socket_path() == str(places.runtime / "p2pkv" / "agent.sock")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
def test_tmp_directory_of_another_user_is_ignored(places: Places) -> None:
    path = Path(places.agent(places.temporary / f"p2pkv-{os.geteuid()}"))
    os.chown(path.parent, 61_001, -1)
    assert find_socket() == default_socket_path() != str(path)


def test_environment_variable_overrides_search(places: Places, monkeypatch: pytest.MonkeyPatch) -> None:
    places.agent(places.system)
    monkeypatch.setenv("P2PKV_ENGINE_SOCKET", "/an/agents")
    assert find_socket() == "/an/agents"
    monkeypatch.setenv("P2PKV_SOCKET", "/a/clients")
    assert find_socket() == "/a/clients"


def test_a_service_listens_in_the_runtime_directory_that_it_was_given(
    places: Places, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    monkeypatch.setattr(os, "geteuid", lambda: 61_001)
    assert default_socket_path() == f"{places.temporary}/p2pkv-61001/agent.sock"
    places.system.mkdir()
    assert default_socket_path() == f"{places.system}/agent.sock"


def test_state_directory_for_user_without_home(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: 61_001)
    monkeypatch.setenv("HOME", "/home/a")
    assert default_state_dir() == "/home/a/.local/state/p2pkv"
    monkeypatch.delenv("HOME")
    monkeypatch.setattr(os, "getuid", lambda: 61_001)  # a UID without a passwd entry
    assert default_state_dir() == "/var/lib/p2pkv"
