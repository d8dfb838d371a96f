"""A process that does not respond properly causes an error that names the cause."""

import pytest

from p2pkv.launch.agent import LocalAgent, agent_arguments
from p2pkv.launch.child import Child, ProcessFailed


def test_failed_start_shows_the_agents_error(tmp_path):
    agent = LocalAgent("a", tmp_path, agent_arguments(settings={"store.nonsense": 1}))
    with agent, pytest.raises(ProcessFailed, match=r"(?s)a exited.*nonsense"):
        agent.wait_started()


def test_removed_log_does_not_hide_a_failure(tmp_path):
    log = tmp_path / "cat.log"
    with Child("cat", ["cat"], log) as child:
        log.unlink()
        assert child.tail() == f"its log {log} no longer exists"


def test_silent_child_times_out():
    with Child("cat", ["cat"], None) as child:
        with pytest.raises(ProcessFailed, match="cat did not respond"):
            child.line(0.01)
        assert child.ask("hello") == "hello"
    assert child.process.returncode == 0


def test_endless_line_is_rejected(monkeypatch):
    monkeypatch.setattr("p2pkv.launch.child.LINE_BYTES_MAX", 100)
    with (
        Child("head", ["head", "-c", "200", "/dev/zero"], None) as child,
        pytest.raises(ProcessFailed, match="than 100"),
    ):
        child.line()
