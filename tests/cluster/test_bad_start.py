"""Tests that an agent that cannot start prints an actionable error, and cleans up.

Its exit status is 2 for an invalid setting, and 1 if the host may yet become ready.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.agents import Cluster
from tests.cluster.forked import run_command

pytestmark = [pytest.mark.cluster]

START_S = 40.0


def start(
    tmp_path: Path, *arguments: str, environment: dict[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run an agent that is expected to end by itself."""
    env = {key: value for key, value in os.environ.items() if not key.startswith("P2PKV_")}
    env |= environment or {}
    defaults = ["--set", "state_dir=:memory:", "--set", "http.enabled=false", "--peer-port", "0", "--transport", "tcp"]
    if "--capacity" not in arguments:
        defaults += ["--capacity", "16MiB"]
    if "--socket" not in arguments:
        defaults += ["--socket", os.path.relpath(tmp_path / "agent.sock")]
    return run_command(["agent", *defaults, *arguments], env, START_S)


def assert_rejected(done: subprocess.CompletedProcess[str], *words: str, status: int = 2) -> None:
    assert done.returncode == status, done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    assert "error: " in done.stderr
    for word in words:
        assert word in done.stderr, done.stderr


def test_unknown_key_is_rejected_with_the_nearest_known_one(tmp_path: Path) -> None:
    assert_rejected(start(tmp_path, "--set", "store.capcity=1GiB"), "store.capcity", "store.capacity")
    file = tmp_path / "config.yaml"
    file.write_text("transport:\n  streems: 4\n")
    assert_rejected(start(tmp_path, "--config", str(file)), "transport.streems", "transport.streams", "config.yaml")
    assert_rejected(
        start(tmp_path, environment={"P2PKV_PEER_HOSTS": "x"}), "peer.hosts", "peer.host", "P2PKV_PEER_HOSTS"
    )


@pytest.mark.parametrize("key", ["peer.port", "http.port"])
def test_port_in_use_is_rejected_by_name(tmp_path: Path, key: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        flag = "--peer-port" if key == "peer.port" else "--http-port"
        done = start(
            tmp_path, flag, port, "--set", "http.enabled=true", *([] if key == "http.port" else ["--http-port", "0"])
        )
    assert_rejected(done, port, status=1)
    assert not (tmp_path / "agent.sock").exists(), "the socket was left behind"


@pytest.mark.parametrize("capacity", ["1024TiB", "100000GiB"])
def test_arena_larger_than_memory_is_rejected(tmp_path: Path, capacity: str) -> None:
    assert_rejected(start(tmp_path, "--capacity", capacity), "hint: ")


@pytest.mark.parametrize("capacity", ["0", "1KiB", "-5MiB", "lots", "200%", ""])
def test_invalid_capacity_is_rejected(tmp_path: Path, capacity: str) -> None:
    assert_rejected(start(tmp_path, "--capacity", capacity))


def test_socket_that_another_agent_listens_on_is_rejected_and_left_alone(tmp_path: Path, cluster: Cluster) -> None:
    [agent] = cluster.start(1, http_on=False)
    assert_rejected(start(tmp_path, "--socket", agent.socket), "another agent", status=1)
    agent.open().match([b"x" * 16])


def test_socket_path_that_is_a_file_is_rejected_and_left_alone(tmp_path: Path) -> None:
    path = tmp_path / "precious"
    path.write_text("data")
    assert_rejected(start(tmp_path, "--socket", os.path.relpath(path)))
    assert path.read_text() == "data"


def test_socket_path_that_is_too_long_is_rejected(tmp_path: Path) -> None:
    assert_rejected(start(tmp_path, "--socket", "/tmp/" + "x" * 120), "107")


def test_state_directory_in_use_is_rejected(tmp_path: Path, cluster: Cluster) -> None:
    state = tmp_path / "state"
    cluster.start(1, http_on=False, settings={"state_dir": state})
    assert_rejected(start(tmp_path, "--set", f"state_dir={state}"), "state", status=1)


def test_non_loopback_bind_requires_opt_in(tmp_path: Path) -> None:
    assert_rejected(start(tmp_path, "--set", "peer.host=0.0.0.0"), "peer.insecure")
    assert_rejected(start(tmp_path, "--set", "peer.host=192.0.2.1", "--insecure"), status=1)


def test_unavailable_huge_pages_are_rejected(tmp_path: Path) -> None:
    assert_rejected(start(tmp_path, "--capacity", "4096GiB", "--set", "store.huge_pages=huge"))


def test_router_with_a_busy_port_may_be_restarted() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        at = f"127.0.0.1:{port}"
        command = [
            sys.executable,
            "-m",
            "p2pkv.cli",
            "router",
            "--port",
            port,
            "--endpoint",
            f"http://{at}",
            "--seed",
            at,
        ]
        done = subprocess.run(command, timeout=START_S, capture_output=True, text=True, check=False)
    assert_rejected(done, "router.port", status=1)
