"""``p2pkv doctor`` beside a running agent judges that agent, and not its own shell."""

import os
import resource
import socket
from collections.abc import Iterator

import pytest

from p2pkv.cli.checks import host, in_agent, running
from p2pkv.cli.checks.base import Check, Status
from p2pkv.cli.checks.local import local_checks
from p2pkv.cli.ops.doctor import examine
from p2pkv.config import Config, load
from p2pkv.config.sources import KNOWN
from tests.cluster.agents import Cluster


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
    checks = {check.name: check for check in examine(shell)}
    assert checks.keys() == {"agent", "open files", *running.OF_HOST} and not failed(checks)
    assert checks["agent"].status is Status.WARN and checks["open files"].value == "limit 777 (hard 888)"


def test_the_agent_tells_other_users_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_agent, "credentials_of", lambda sock: (1, os.geteuid() + 1))
    monkeypatch.setattr(in_agent, "_answer", lambda sock, config: sock.sendall(b"report"))
    with in_agent.answering_doctor(Config()), socket.socket(socket.AF_UNIX) as sock:
        sock.connect(in_agent._address(os.getpid()))
        assert not sock.recv(1)


def test_the_tables_name_existing_checks_and_settings() -> None:
    assert {*running.SETTINGS, *running.OF_HOST} <= {name for _, name, _ in local_checks(Config())}
    for prefixes in running.SETTINGS.values():
        assert all(any(key.startswith(prefix) for key in KNOWN) for prefix in prefixes), prefixes
