"""Local hits do not wait for peers. ``p2pkv bench failover`` measures their latency while a peer dies."""

from __future__ import annotations

import pytest

from tests.cluster.agents import FOREVER_MS, Cluster, eventually, visible
from tests.cluster.peer_reads import SMALL, Read, put

pytestmark = [pytest.mark.cluster]


@pytest.mark.parametrize("directory", [True, False], ids=["read by the client", "read through the agent"])
def test_local_gets_complete_while_a_peer_hangs_and_after_it_dies(cluster: Cluster, directory: bool) -> None:
    settings = {"transport.stall_ms": FOREVER_MS, "peer.silence_ms": FOREVER_MS, "engine.directory": directory}
    serving, doomed = cluster.start(2, settings=settings)
    cache = serving.open(SMALL)
    mine, theirs = put(serving, SMALL, 32), put(doomed, SMALL, 2)
    visible(cache, theirs)
    assert Read(cache, theirs[:1], FOREVER_MS).end() == 1
    pulls = serving.pulls()
    assert Read(cache, theirs[:1], FOREVER_MS).end() == 1
    assert serving.pulls() == pulls, "a local block was fetched from its other holder"

    doomed.stop_tree()
    remote = Read(cache, theirs[1:], FOREVER_MS)
    eventually(lambda: serving.metric("p2pkv_pulls_in_flight_blocks"), why="the pull begins")
    assert Read(cache, mine, FOREVER_MS).end() == len(mine)
    assert not remote.over

    doomed.kill()
    assert Read(cache, mine, FOREVER_MS).end() == len(mine)
    assert remote.end() == 0
