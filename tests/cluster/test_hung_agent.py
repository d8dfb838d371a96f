"""Connectors stop waiting for a stopped agent, and use it again once it responds."""

import contextlib
import time

import pytest

from p2pkv.client.connection import Connection
from p2pkv.connectors.link.options import StoreOptions
from p2pkv.connectors.link.store import Store
from p2pkv.connectors.pages.attached import request_deadline
from p2pkv.errors import Busy, DeadlineExceeded
from p2pkv.types import Status
from p2pkv.wire.engine import MatchKeys
from p2pkv.wire.pages import AskFabric, Fabric
from tests.cluster.agents import eventually, make_layout
from tests.cluster.blocks import new_keys

pytestmark = pytest.mark.cluster
HOUR_S = 3600.0


def connect(agent, hang_timeout_s):
    connection = Connection(agent.socket, name="test", deadline=request_deadline())
    connection.watch(hang_timeout_s)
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


@pytest.mark.parametrize("was_connected", [True, False])
def test_store_skips_a_hung_agent_until_it_responds(cluster, monkeypatch, was_connected):
    (agent,) = cluster.start()
    layout, keys = make_layout(4096), new_keys(1)
    with contextlib.closing(Store(StoreOptions(socket=agent.socket, deadline_ms=100), "test")) as store:

        def get():
            return store.get(layout, keys, lambda at, block: None)

        if was_connected:
            eventually(lambda: get() == [Status.MISS], 60)
        agent.stop_tree()
        try:
            eventually(lambda: get() == [Status.TIMEOUT] and store.client.silent_s() > 0.05, 30)
            with monkeypatch.context() as patch:
                patch.setattr(store, "_caches", None)  # a call that is not skipped raises
                assert get() == store.put(layout, keys, lambda at, block: None) == [Status.TIMEOUT]
                assert store.present(layout, keys) == [False]
        finally:
            agent.continue_tree()
        eventually(lambda: get() == [Status.MISS], 60)
