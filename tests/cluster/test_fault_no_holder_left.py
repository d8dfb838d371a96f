"""When every holder of a chain fails, a get ends with misses before its deadline, and the next one sends no pull."""

from __future__ import annotations

import pytest

from tests.cluster.agents import FOREVER_MS, Cluster, alive_peers, eventually, visible, wait_for_holders
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.peer_reads import MIB, SMALL, Read, put
from tests.cluster.transports import NIXL, NIXL_TCP, TCP, options

pytestmark = [pytest.mark.cluster]

STALL_MS = 2_000
COUNT = 32
BEFORE, IN_MID_READ = False, True


@pytest.mark.parametrize(
    ("kind", "fault", "in_mid_read"),
    [
        (TCP, "kill", IN_MID_READ),
        (TCP, "stop_tree", BEFORE),
        pytest.param("nixl", "kill", BEFORE, marks=NIXL.marks),
        pytest.param("nixl-tcp", "stop_tree", IN_MID_READ, marks=NIXL_TCP.marks),
        pytest.param("nixl-tcp", "stop_tree", BEFORE, marks=[*NIXL_TCP.marks, pytest.mark.long]),
    ],
)
def test_get_ends_early_when_all_holders_fail_and_the_next_sends_no_pull(
    cluster: Cluster, kind: str, fault: str, in_mid_read: bool
) -> None:
    """Each holder is awaited once and not once per block, and a holder with an open breaker gets no pull."""
    # The handshake expires before the stall timeout, so a timed-out dial must itself open the breaker.
    settings = {"transport.stall_ms": STALL_MS, "peer.handshake_ms": STALL_MS // 2}
    reader, *holders = cluster.start(3, capacity="128MiB", **options(kind, **settings))
    cluster.connected()
    keys = new_keys(COUNT)
    for holder in holders:
        assert all(holder.open(MIB).put(keys, blocks_of(keys, MIB.block_bytes), deadline_ms=20_000))
    local = put(reader, SMALL, 4)
    cache, small = reader.open(MIB), reader.open(SMALL)
    wait_for_holders(cache, keys, 2)

    def begin() -> Read:
        return Read(cache, keys, FOREVER_MS)

    if in_mid_read:
        read = begin()
        eventually(lambda: read.over or reader.metric("p2pkv_pulls_in_flight_blocks") > 0, why="the pull begins")
    for holder in holders:
        getattr(holder, fault)()
    if not in_mid_read:
        read = begin()
    received = read.end()
    assert in_mid_read or received == 0
    if fault == "kill":  # a refused connection fails at once, so it may be retried until the holder is unreachable
        eventually(lambda: not alive_peers(reader), 30.0, why="the holders are unreachable")
    pulls = reader.pulls()
    assert begin().end() == received, "received blocks are kept"
    assert reader.pulls() == pulls, "a failed holder got another pull"
    assert Read(small, local, 5_000).end() == 4, "local hits are unaffected"
    if fault == "kill":
        eventually(lambda: cache.match(keys).anywhere <= received, 10.0, why="the holders' entries are hidden")
    if fault == "stop_tree":
        for holder in holders:
            holder.continue_tree()
        cluster.connected()
        visible(cache, keys)
        eventually(lambda: Read(cache, keys, 10_000).end() == COUNT, 30.0, why="all blocks are fetched after recovery")
