"""The thread that reconnects every part of a connector."""

import contextlib
import itertools
import queue

import pytest

from p2pkv.connectors.link import reconnect
from p2pkv.errors import AgentUnavailable, InvalidArgument


@pytest.fixture(autouse=True)
def endless_backoff(monkeypatch):
    monkeypatch.setattr(reconnect, "retry_delays_s", lambda: itertools.repeat(3600))


def test_wake_ends_the_backoff_and_each_cause_is_logged_once_per_outage(monkeypatch):
    outcomes, logged = queue.Queue(), []
    monkeypatch.setattr(reconnect.log, "warning", lambda text, consequence, cause, **_: logged.append(cause))

    def serve():
        outcome = outcomes.get()
        outcomes.task_done()
        if outcome != "connected":
            raise AgentUnavailable(outcome)
        thread.ready()

    with contextlib.closing(reconnect.ReconnectThread("no sharing", serve)) as thread:
        for outcome in ("absent", "denied", "absent", "connected", "absent", "connected"):
            outcomes.put(outcome)
            thread.wake()
            outcomes.join()
    assert logged == ["absent", "denied", "absent"]


def test_rejected_configuration_fails_the_start():
    def serve():
        raise InvalidArgument("too large")

    thread = reconnect.ReconnectThread("no sharing", serve)
    with pytest.raises(InvalidArgument, match="too large"):
        thread.start()
    assert thread.closed.is_set()
