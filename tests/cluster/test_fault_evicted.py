"""Tests for stale index entries: an evicted block is an immediate miss and does not count against its source.

See ``test_gets_over_nixl.py`` for the NIXL case.
"""

from __future__ import annotations

import pytest

from p2pkv.types import Status
from tests.cluster.agents import FOREVER_MS, Cluster, in_arena, visible
from tests.cluster.peer_reads import MIB, Read, put
from tests.cluster.transports import TCP, options

pytestmark = [pytest.mark.cluster]

IN_A_ROW = 3
"""The number of consecutive failures that opens a peer's circuit breaker."""
ROUNDS = 20
MISSES = "p2pkv_pull_missing_blocks_total"


def test_stale_index_miss_does_not_open_circuit_breaker(cluster: Cluster) -> None:
    """The owner publishes evictions late. If misses counted as failures, three in a row would open its breaker."""
    [owner] = cluster.start(
        1, capacity="24MiB", **options(TCP, **{"peer.flush_ms": 600, "store.eviction": "lru", "pool.enabled": "false"})
    )
    [reader] = cluster.start(1, seeds=(owner.address,), **options(TCP))
    cluster.connected()
    mine, cache = owner.open(MIB), reader.open(MIB)
    missed = 0
    for _ in range(ROUNDS):
        keys = put(owner, MIB, 8)
        visible(cache, keys)
        while any(in_arena(mine, keys)):
            put(owner, MIB, 4)
        before = reader.metric(MISSES)
        read = Read(cache, keys, FOREVER_MS)
        assert read.end() == 0 and set(read.statuses) == {Status.MISS}
        missed += reader.metric(MISSES) > before
        assert reader.metric("p2pkv_peers_not_asked") == 0, f"the breaker opened after {missed} misses"
        if missed == IN_A_ROW:
            break
    assert missed == IN_A_ROW, f"the index was rarely stale: {missed} misses in {ROUNDS} reads"
    last = put(owner, MIB, 4)
    visible(cache, last)
    assert Read(cache, last, 10_000).end() == 4
