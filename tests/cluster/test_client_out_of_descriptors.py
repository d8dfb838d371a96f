"""A client whose process is out of file descriptors says so, leaks none, and recovers."""

import contextlib
import gc
import os
import resource

import pytest

from p2pkv import memfd
from p2pkv.connectors.link.options import StoreOptions
from p2pkv.connectors.link.store import Store
from p2pkv.errors import AgentUnavailable
from p2pkv.types import Status
from tests.cluster.agents import eventually, make_layout
from tests.cluster.blocks import new_keys

pytestmark = [pytest.mark.cluster]

LAYOUT = make_layout()
SHORTAGE = "this process is out of file descriptors"


@contextlib.contextmanager
def free_descriptors(count):
    def take():
        taken = [os.open(os.devnull, os.O_RDONLY) for _ in range(count + 1)]
        for fd in taken:
            os.close(fd)
        return taken

    gc.collect()
    limits, unused = resource.getrlimit(resource.RLIMIT_NOFILE), take()
    resource.setrlimit(resource.RLIMIT_NOFILE, (unused[-1], limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert take() == unused


def test_connecting_names_the_shortage_also_during_the_backoff(cluster):
    [agent] = cluster.start(1)
    for count in range(4):
        client = agent.client()
        with free_descriptors(count):
            for deadline_ms in 30_000, 30_000, 900:
                with pytest.raises(AgentUnavailable, match=SHORTAGE):
                    client.open(LAYOUT, deadline_ms=deadline_ms)

    def reconnects():
        with contextlib.suppress(AgentUnavailable):
            return client.open(LAYOUT)

    eventually(reconnects)


def test_connected_engine_keeps_serving(cluster):
    [agent] = cluster.start(1)
    store = Store(StoreOptions(socket=str(agent.socket), deadline_ms=30_000), "engine")
    with contextlib.closing(store), open(memfd.create("region"), "rb") as file:
        cache, keys = store.client.open(LAYOUT), new_keys(1)
        for count in range(2):
            with free_descriptors(count):
                assert store.put(LAYOUT, keys, lambda *_: None) == [Status.LOST]
                with pytest.raises(AgentUnavailable, match=SHORTAGE):
                    cache.map_region(file.fileno(), slots=1, more=[(file.fileno(), 1)])
        assert store.put(LAYOUT, keys, lambda *_: None) == [Status.OK]
