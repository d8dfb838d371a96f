"""Partition a reader from a holder and heal the network, over both TCP and NIXL.

``tests/cluster/test_fault_partition.py`` cuts only the control connection. These tests drop all traffic.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from p2pkv.client.cache import Cache
from p2pkv_benchmarks.harness.netns import unavailable_reason
from tests.cluster.agents import FOREVER_MS, eventually, make_layout
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.peer_reads import Read
from tests.cluster.transports import NIXL, TCP
from tests.netns.hosts import Hosts

pytestmark = [pytest.mark.root, pytest.mark.cluster, pytest.mark.timeout(120)]

MIB = make_layout(1 << 20)
COUNT = 24
RATE = 200e6
"""Link rate in bits per second. The transfer then takes a second, long enough to be interrupted."""
STALL_MS = 1_000
OWNER, READER = 0, 1


@pytest.fixture(scope="module", autouse=True)
def _namespaces() -> None:
    if why := unavailable_reason():
        pytest.skip(f"NO NETWORK NAMESPACES ({why}): a full partition is not tested")


@pytest.fixture(params=[TCP, NIXL])
def hosts(request: pytest.FixtureRequest) -> Iterator[Hosts]:
    """Yield two connected hosts, an owner and a reader."""
    # UCX must not use shared memory, which would bypass the network namespaces.
    settings = {"transport.nixl_tls": "tcp", "transport.nixl_devices": "eth0"} if request.param == "nixl" else {}
    with Hosts(2, request.param, **{"transport.stall_ms": STALL_MS, **settings}) as made:
        request.node.clusters = [made.cluster]
        made.start_all()
        made.wait_converged()
        assert request.param in made.agent(READER).transports
        yield made


def caches(hosts: Hosts) -> tuple[Cache, Cache]:
    """Open the owner's and the reader's caches for 1 MiB blocks."""
    return hosts.agent(OWNER).open(MIB), hosts.agent(READER).open(MIB)


def test_partition_mid_read_times_out_once_and_recovers(hosts: Hosts) -> None:
    """Received blocks are correct, the stalled read ends, later reads skip the owner, and healing restores it."""
    at_owner, at_reader = caches(hosts)
    keys = new_keys(COUNT)
    assert all(at_owner.put(keys, blocks_of(keys, MIB.block_bytes), deadline_ms=10_000))
    eventually(lambda: at_reader.match(keys).anywhere == COUNT, why="the owner is known")
    assert Read(at_reader, keys[:2], FOREVER_MS).end() == 2
    own = new_keys(2)
    assert all(at_reader.put(own, blocks_of(own, MIB.block_bytes)))
    hosts.network.rate(OWNER, RATE)

    read = Read(at_reader, keys, FOREVER_MS)
    eventually(lambda: hosts.agent(READER).metric("p2pkv_pulls_in_flight_blocks") > 0, why="the pull begins")
    hosts.network.partition([OWNER], [READER])
    received = read.end()
    assert 2 <= received < COUNT, "the partition must interrupt the read"
    assert Read(at_reader, keys, FOREVER_MS).end() >= received  # the owner sent some data, so it may be retried once
    pulls = hosts.agent(READER).pulls()
    assert Read(at_reader, [*keys, *own], FOREVER_MS).end() >= received + len(own)
    assert hosts.agent(READER).pulls() == pulls, "the owner was asked again"

    hosts.network.heal()
    hosts.network.rate(OWNER, None)
    owner = hosts.agent(OWNER).node
    eventually(
        lambda: hosts.others(READER).get(owner, {}).get("state") == "alive", 20.0, why="the owner is reachable again"
    )
    eventually(lambda: Read(at_reader, keys, 5_000).end() == COUNT, 30.0, why="all blocks are fetched")
    assert hosts.agent(READER).metric("p2pkv_rejected_blocks_total") == 0
