"""``p2pkv doctor`` beside a running agent judges that agent, and not its own shell."""

import os
import resource
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pkv.cli.checks import changes, host, in_agent, running
from p2pkv.cli.checks.base import Check, Status
from p2pkv.cli.checks.local import local_checks
from p2pkv.cli.ops.doctor import examine
from p2pkv.config import Config, load
from p2pkv.config.sources import KNOWN
from tests.cluster.agents import Cluster, eventually, state_of
from tests.cluster.forked import run_command


@pytest.fixture(scope="module")
def shell() -> Iterator[Config]:
    """Start an agent with a limit of its own, and return settings that share only the socket with it."""
    with Cluster() as cluster:
        (agent,) = cluster.start()
        resource.prlimit(agent.pid, resource.RLIMIT_NOFILE, (777, 888))
        wrong = {"state_dir": "/proc/state", "peer.keys": "/proc/keys", "http.tokens": "/proc/tokens"}
        yield load(environ={}, overrides=[("engine.socket", str(agent.socket)), *wrong.items()])


def failed(checks: dict[str, Check]) -> set[str]:
    return {name for name, check in checks.items() if check.status is Status.FAIL}


def test_only_explicit_settings_are_checked_in_the_shell(shell: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PKV_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setattr(host, "check_python", None)
    checks = {check.name: check for check in examine(shell, ["engine.socket", "peer.keys"])}
    assert failed(checks) == {"cell key"} and checks["agent"].value.endswith("the different peer.keys")
    assert (checks["open files"].value, checks["environment"].value) == ("limit 777 (hard 888)", "clean")


def test_another_user_gets_no_verdict_on_its_own_access(shell: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(pid: int) -> None:
        raise PermissionError

    monkeypatch.setattr(in_agent, "ask", refuse)
    checks = {check.name: check for check in examine(shell, KNOWN)}
    assert checks.keys() == {"agent", "open files", *running.OF_HOST} and not failed(checks)
    assert checks["agent"].status is Status.WARN and checks["open files"].value == "limit 777 (hard 888)"


def test_an_edited_file_that_cannot_start_fails(shell: Config, tmp_path: Path) -> None:
    file = tmp_path / "p2pkv.yaml"
    with socket.create_server(("127.0.0.1", 0)) as taken:
        file.write_text(f"store: {{capacity: 900TiB}}\npeer: {{port: {taken.getsockname()[1]}}}\n")
        done = run_command(["doctor"], {"P2PKV_CONFIG": str(file), "P2PKV_SOCKET": shell.socket_path})
    assert done.returncode == 1 and "FAIL arena" in done.stdout and "FAIL peer port" in done.stdout


@pytest.mark.parametrize("socket_is_chosen", [False, True])
def test_an_agent_with_another_socket_is_recognized_on_its_ports(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, socket_is_chosen: bool
) -> None:
    (agent,) = cluster.start()
    unused = str(cluster.directory / "default.sock")
    monkeypatch.delenv("P2PKV_SOCKET", raising=False)
    monkeypatch.setattr("p2pkv.cli.ops.doctor.find_socket", lambda: unused)
    monkeypatch.setattr("p2pkv.cli.ops.doctor.SYSTEM", str(cluster.directory / "system"))
    monkeypatch.setattr(Config, "socket_path", unused)
    settings = {"peer.port": agent.peer_port, "http.port": agent.http_port, "state_dir": ":memory:"}
    settings |= {"transport.kind": "tcp", "store.capacity": "16MiB"}
    if socket_is_chosen:
        settings["engine.socket"] = unused
    checks = {check.name: check for check in examine(load(environ={}, overrides=settings.items()))}
    if not socket_is_chosen:
        assert f"process {agent.pid} " in checks["agent"].value and not failed(checks)
        return
    assert failed(checks) == {"peer port", "http port"}  # a second agent could not start
    for name in failed(checks):
        assert "p2pkv agent" in checks[name].value
        assert str(agent.socket) in checks[name].hint and "Stop" not in checks[name].hint


def test_another_programs_port_is_not_attributed_to_an_agent(shell: Config) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert in_agent.find_socket_by_port(taken.getsockname()[1]) == ""


def test_a_restart_frees_what_the_agent_holds() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        old = load(environ={}, overrides=[("peer.port", port)])
        report = in_agent.Report(old, [], in_agent.Room(2 << 40, 0, 1 << 20), "")
        edits = {"http.port": port, "peer.port": 0, "store.capacity": "1TiB", "store.lock_memory": True}
        checks = changes.checks_of_changes(report, load(environ={}, overrides=edits.items()), edits)
        assert failed({name: run() for _, name, run in checks}) == {"memory lock"}


def test_a_frozen_agent_fails(shell: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    pid = in_agent.find_process(shell.socket_path)
    assert pid
    os.kill(pid, signal.SIGSTOP)
    try:
        eventually(lambda: state_of(pid) == "T")
        stopped = examine(shell)[0]
        monkeypatch.setattr(running, "read_text", lambda path: "")  # a hang that /proc does not show
        monkeypatch.setattr(in_agent, "CONNECT_S", 0.05)
        monkeypatch.delattr(in_agent, "ask")
        hung = examine(shell)[0]
    finally:
        os.kill(pid, signal.SIGCONT)
    assert stopped.status is hung.status is Status.FAIL and "kill -CONT" in stopped.hint and "restart" in hung.hint


@pytest.mark.long
def test_a_starting_agent_is_not_taken_for_a_second_one(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        own = {"engine.socket": tmp_path / "s", "state_dir": tmp_path, "peer.port": taken.getsockname()[1]}
        config = load(environ={}, overrides=[*own.items(), ("http.port", 0)])
        with in_agent.answering_doctor(config):
            checks = {check.name: check for check in examine(config)}
    assert "is starting" in checks["agent"].value and "state" in checks and not failed(checks)


def test_an_unused_agent_option_is_reported(shell: Config) -> None:
    done = run_command(["doctor", "--agent", "127.0.0.1"], {"P2PKV_SOCKET": shell.socket_path})
    assert done.stdout and "requires --cluster" in done.stderr


def test_the_agent_tells_other_users_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_agent, "credentials_of", lambda sock: (1, os.geteuid() + 1))
    monkeypatch.setattr(in_agent, "_answer", lambda sock, config: sock.sendall(b"report"))
    with in_agent.answering_doctor(Config()), socket.socket(socket.AF_UNIX) as sock:
        sock.connect(in_agent._address(os.getpid()))
        assert not sock.recv(1)


def test_the_tables_name_existing_checks_and_settings() -> None:
    assert {*changes.SETTINGS, *running.OF_HOST} <= {name for _, name, _ in local_checks(Config())}
    for prefixes in changes.SETTINGS.values():
        assert all(any(key.startswith(prefix) for key in KNOWN) for prefix in prefixes), prefixes
