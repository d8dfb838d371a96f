"""Tests for the agent process: readiness notification, signal handling and startup validation."""

from __future__ import annotations

import json
import os
import pty
import select
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from cryptography.x509.oid import ExtendedKeyUsageOID

import p2pkv
from p2pkv.client import AgentClient
from tests.cluster.agents import EXIT_S, READY_S, Cluster, eventually, make_layout
from tests.unit.gossip.certificates import Authority

pytestmark = pytest.mark.cluster

Start = Callable[..., "subprocess.Popen[str]"]


def command(name: str, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "p2pkv.cli", name, *arguments]


def environment() -> dict[str, str]:
    kept = {name: value for name, value in os.environ.items() if not name.startswith("P2PKV_")}
    return kept | {"PYTHONPATH": str(Path(p2pkv.__file__).parents[1])}


@pytest.fixture
def start(cluster: Cluster) -> Iterator[Start]:
    """Provide a function that starts agents as a shell would, and kill them after the test."""
    started: list[subprocess.Popen[str]] = []

    def begin(*arguments: str, **options: Any) -> subprocess.Popen[str]:
        common = ["--socket", str(cluster.directory / "s"), "--peer-port", "0", "--capacity", "16MiB"]
        common += ["--transport", "tcp", "--set", "state_dir=:memory:", "--set", "http.enabled=false"]
        options = {"stdin": subprocess.DEVNULL, "env": environment(), "text": True} | options
        started.append(subprocess.Popen(command("agent", *common, *arguments), **options))
        return started[-1]

    yield begin
    for process in started:
        if process.poll() is None:
            process.kill()
        process.communicate()


def is_listening(cluster: Cluster, name: str = "s") -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(cluster.directory / name)) == 0


def test_ready_fd_can_be_stdout(start: Start) -> None:
    agent = start("--ready-fd", "1", stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert agent.stdout is not None
    assert json.loads(agent.stdout.readline())["pid"] == agent.pid
    agent.terminate()
    assert agent.wait(EXIT_S) == 0


@pytest.mark.parametrize("descriptor", ["9", "0", "-1", "99999999999"])
def test_descriptor_that_cannot_be_written_to_is_rejected(start: Start, descriptor: str) -> None:
    with open(os.devnull) as for_reading:
        agent = start("--ready-fd", descriptor, stdin=for_reading, stderr=subprocess.PIPE)
    assert agent.wait(READY_S) == 2
    assert agent.stderr is not None and "--ready-fd" in agent.stderr.read()


def test_closed_standard_descriptors_are_not_taken_by_the_arena(start: Start, cluster: Cluster) -> None:
    agent = start(preexec_fn=lambda: os.closerange(0, 3), stdin=None)
    eventually(lambda: is_listening(cluster), READY_S)
    for number in range(3):
        assert os.readlink(f"/proc/{agent.pid}/fd/{number}") == "/dev/null"


def test_sighup_reloads_configuration(start: Start, cluster: Cluster) -> None:
    file, log = cluster.directory / "c.yaml", cluster.directory / "log"
    file.write_text("log: {level: warning}\npeer: {rack: a}\n")
    with log.open("w") as output:
        agent = start("--config", str(file), stderr=output, start_new_session=True)
    eventually(lambda: is_listening(cluster), READY_S)
    file.write_text("log: {level: info, format: json}\npeer: {rack: b}\n")
    agent.send_signal(signal.SIGHUP)
    eventually(lambda: "restart required to apply peer.rack" in log.read_text())
    assert json.loads(log.read_text().splitlines()[-1])["level"] == "info"
    file.write_text("log: {level: none}\n")
    agent.send_signal(signal.SIGHUP)
    eventually(lambda: "reload failed" in log.read_text())
    assert agent.poll() is None and is_listening(cluster)


@pytest.mark.parametrize("nohup", [False, True])
def test_terminal_hangup_stops_agent_unless_nohup(start: Start, cluster: Cluster, nohup: bool) -> None:
    leader, follower = pty.openpty()
    log = cluster.directory / "log"

    def take_terminal() -> None:
        signal.signal(
            signal.SIGHUP, signal.SIG_IGN if nohup else signal.SIG_DFL
        )  # override the test runner's disposition
        os.setsid()
        os.close(os.open(os.ttyname(follower), os.O_RDWR))  # becomes the session's controlling terminal

    with log.open("w") as output:
        agent = start(stdin=follower, stderr=output, preexec_fn=take_terminal)
    os.close(follower)
    eventually(lambda: is_listening(cluster), READY_S)
    os.close(leader)
    if nohup:
        eventually(lambda: "configuration reloaded" in log.read_text())
        assert agent.poll() is None and is_listening(cluster)
    else:
        assert agent.wait(EXIT_S) == 0
        assert "stopped" in log.read_text()


def test_systemd_is_notified_of_start_and_stop(start: Start, cluster: Cluster) -> None:
    path = str(cluster.directory / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(path)
        manager.settimeout(READY_S)
        service = {"P2PKV_PEER_PORT": "tcp://10.0.0.1:7841"}  # Kubernetes injects this for a Service named p2pkv-peer
        agent = start(env=environment() | service | {"NOTIFY_SOCKET": path}, stderr=subprocess.PIPE)
        assert manager.recv(100) == b"READY=1"
        agent.terminate()
        assert manager.recv(100) == b"STOPPING=1"
        _, log = agent.communicate(timeout=EXIT_S)
        assert agent.returncode == 0 and "P2PKV_PEER_PORT" in log


def test_doctor_in_another_environment_finds_the_agent_that_runs(start: Start, cluster: Cluster) -> None:
    """Doctor finds an agent that has no runtime directory, like a service, and accepts that its ports are in use."""
    place = cluster.directory / f"p2pkv-{os.geteuid()}"
    agent = start("--socket", str(place / "agent.sock"), "--ready-fd", "1", stdout=subprocess.PIPE)
    assert agent.stdout is not None
    port = json.loads(agent.stdout.readline())["peer_port"]
    login = {"XDG_RUNTIME_DIR": str(cluster.directory / "login"), "TMPDIR": str(cluster.directory)}
    settings = [f"peer.port={port}", "http.enabled=false", "state_dir=:memory:", "store.capacity=16MiB"]
    doctor = subprocess.run(
        command("doctor", "--json", *(word for pair in settings for word in ("--set", pair))),
        env=environment() | login, capture_output=True, text=True, timeout=READY_S, check=False,
    )  # fmt: skip
    found = {check["name"]: check for check in json.loads(doctor.stdout)["checks"]}
    assert str(place) in found["engine socket"]["value"]
    assert (found["peer port"]["status"], doctor.returncode) == ("ok", 0), found["peer port"]


def test_doctor_and_agent_report_the_same_config_errors(start: Start, tmp_path: Path) -> None:
    authority = Authority(tmp_path, "authority")
    certificate, key = authority.issue("node", usages=[ExtendedKeyUsageOID.SERVER_AUTH])
    wrong = {
        "state_dir": "/dev/null/p2pkv", "peer.keys": tmp_path / "none", "http.tokenizers": f"m={tmp_path}/none",
        "http.enabled": "true", "http.port": 0, "peer.tls_certificate": certificate, "peer.tls_key": key,
        "peer.tls_authority": authority.path, "engine.socket_group": "nobody-has-it", "engine.socket_mode": "0660",
    }  # fmt: skip
    settings = [word for name, value in wrong.items() for word in ("--set", f"{name}={value}")]
    agent = start(*settings, stderr=subprocess.PIPE)
    assert agent.wait(READY_S) == 2 and agent.stderr is not None
    stderr_text = agent.stderr.read()
    doctor = subprocess.run(
        command("doctor", "--json", "--set", "peer.port=0", *settings),
        env=environment(), capture_output=True, text=True, timeout=READY_S, check=False,
    )  # fmt: skip
    assert doctor.returncode == 1, doctor.stderr
    failed = {check["name"]: check for check in json.loads(doctor.stdout)["checks"] if check["status"] == "fail"}
    assert {"state", "engine socket", "cell key", "certificates", "tokenizers"} <= set(failed)
    for name in ("state", "engine socket", "cell key", "certificates", "tokenizers"):
        assert f"{name}: {failed[name]['value']}" in stderr_text, stderr_text


def test_blocked_log_does_not_stall_agent_and_drops_are_reported(start: Start, cluster: Cluster) -> None:
    log, logged = os.pipe()
    agent = start("--ready-fd", "1", stdout=subprocess.PIPE, stderr=logged)
    assert agent.stdout is not None and agent.stdout.readline()
    while select.select([], [logged], [], 0)[1]:
        os.write(logged, b"x" * select.PIPE_BUF)
    os.close(logged)
    with os.fdopen(log) as lines:
        (cluster.directory / "s").unlink()  # triggers a log line
        eventually(lambda: is_listening(cluster))
        with AgentClient(str(cluster.directory / "s")) as client:
            assert client.open(make_layout(8), deadline_ms=10_000).put(
                [b"8 bytes."], [bytes(8)], deadline_ms=10_000
            ) == [True]
        assert os.read(log, 1 << 20)
        agent.terminate()
        assert "log lines were dropped" in lines.read()
    assert agent.wait(EXIT_S) == 0


def test_deleted_socket_directory_is_recreated(start: Start, cluster: Cluster) -> None:
    path = cluster.directory / "run" / "s"
    agent = start("--ready-fd", "1", "--socket", str(path), "--set", "engine.socket_mode=0666", stdout=subprocess.PIPE)
    assert agent.stdout is not None and agent.stdout.readline()
    shutil.rmtree(path.parent)
    eventually(lambda: is_listening(cluster, "run/s"))
    with AgentClient(str(path)) as client:
        assert client.open(make_layout(8), deadline_ms=10_000).put([b"8 bytes."], [bytes(8)], deadline_ms=10_000) == [
            True
        ]
    assert path.stat().st_mode & 0o777 == 0o666
