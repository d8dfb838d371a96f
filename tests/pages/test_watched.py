"""A request waits for a slow agent until its deadline, but not for a hung one."""

import contextlib
import time
from collections import deque

import pytest

from p2pkv.connectors.pages.attached import request_deadline
from p2pkv.connectors.pages.watched import WatchedConnection
from p2pkv.errors import Busy, DeadlineExceeded
from p2pkv.wire.engine import MatchKeys
from p2pkv.wire.pages import AskFabric, Fabric
from tests.cluster.agents import eventually
from tests.cluster.blocks import new_keys

pytestmark = pytest.mark.cluster
HOUR_S = 3600.0


def connect(agent, hang_timeout_s):
    connection = WatchedConnection(
        agent.socket, name="test", deadline=request_deadline(), hang_timeout_s=hang_timeout_s
    )
    return contextlib.closing(connection)


@pytest.mark.parametrize("socket_is_full", [False, True])
def test_request_gives_up_on_a_hung_agent_and_the_connection_recovers(cluster, socket_is_full):
    (agent,) = cluster.start()
    with connect(agent, 0.1) as connection:
        agent.stop_tree()
        try:
            with contextlib.suppress(Busy):
                while socket_is_full:
                    connection.submit(MatchKeys(0, new_keys(4096), False), lambda response: None)
            with pytest.raises(Busy if socket_is_full else DeadlineExceeded):
                connection.request(AskFabric(), Fabric, deadline=time.monotonic() + HOUR_S)
            assert connection.agent_hangs()
        finally:
            agent.continue_tree()
        eventually(lambda: not connection.agent_hangs(), why="the agent answers a probe")
        assert connection.broken is None


def test_request_keeps_waiting_while_the_agent_answers_probes(cluster, monkeypatch):
    (agent,) = cluster.start()
    inbox, responses = deque(), []
    with connect(agent, HOUR_S) as connection:
        on_response = connection._on_response

        def respond_after_three_probes(response):
            on_response(response)
            responses.append(response)
            if len(responses) == 3:
                inbox.append(response)

        monkeypatch.setattr(connection, "_on_response", respond_after_three_probes)
        assert isinstance(connection._wait(inbox, time.monotonic() + 60), Fabric)
