"""Tests for a flapping source: every read promptly returns correct data or a miss."""

from __future__ import annotations

import pytest

from tests.cluster.agents import FOREVER_MS, Cluster, alive_peers, eventually, visible
from tests.cluster.blocks import block_of, new_keys
from tests.cluster.peer_reads import SMALL, Read, owner_and_reader, put
from tests.cluster.transports import NIXL, NIXL_TCP, TCP, options

pytestmark = [pytest.mark.cluster]

FLAPS = 3
RESTARTS = 2
BATCH = 4
FAILED = ('p2pkv_pulls_total{result="incomplete"}', "p2pkv_pull_failed_blocks_total")
UNREACHABLE_AFTER_MS = 1_500
"""Milliseconds without a heartbeat before the source is marked unreachable and pending reads from it fail."""


@pytest.mark.parametrize("kind", [TCP, NIXL_TCP])
@pytest.mark.long
def test_repeatedly_paused_source_times_out_once_per_pause(cluster: Cluster, kind: str) -> None:
    """Only the first read waits for the source to be marked unreachable; later reads do not contact it."""
    owner, reader = owner_and_reader(
        cluster, kind, **{"peer.silence_ms": UNREACHABLE_AFTER_MS, "peer.heartbeat_ms": UNREACHABLE_AFTER_MS // 15}
    )
    all_keys = put(owner, SMALL, (3 * FLAPS + 1) * BATCH)
    keys = iter(all_keys)
    cache = reader.open(SMALL)

    def read() -> Read:
        return Read(cache, [next(keys) for _ in range(BATCH)], FOREVER_MS)

    visible(cache, all_keys)
    warm = read()
    assert warm.end() == BATCH
    for flap in range(FLAPS):
        failed = [reader.metric(name) for name in FAILED]
        owner.stop_tree()
        assert read().end() == 0
        pulls = reader.pulls()
        assert all(reader.metric(name) > before for name, before in zip(FAILED, failed, strict=True))
        assert read().end() == 0
        assert reader.pulls() == pulls, f"the unresponsive source was contacted again in flap {flap}"
        owner.continue_tree()
        assert Read(cache, warm.keys, 5_000).end() == BATCH, "fetched blocks remain local"
        eventually(lambda: owner.node in alive_peers(reader), 20.0, why="the source is alive again")
        visible(cache, all_keys)
        batch = [next(keys) for _ in range(BATCH)]
        eventually(lambda k=batch: Read(cache, k, 5_000).end() == BATCH, 30.0, why="the source serves reads again")
    assert reader.metric("p2pkv_rejected_blocks_total") == 0


@pytest.mark.parametrize("kind", [TCP, NIXL])
@pytest.mark.long
def test_repeatedly_restarted_source_is_rediscovered(cluster: Cluster, kind: str) -> None:
    """Blocks stored after each restart are readable, and blocks from earlier runs are immediate misses."""
    [owner] = cluster.start(1, **options(kind, state_dir=cluster.directory / "state"))
    [reader] = cluster.start(1, seeds=(owner.address,), **options(kind))
    owner.arguments[owner.arguments.index("--peer-port") + 1] = str(owner.peer_port)  # keep the same address
    cache = reader.open(SMALL)
    lost: list[bytes] = []
    for _ in range(RESTARTS):
        cluster.connected()
        keys = put(owner, SMALL, 2 * BATCH)
        visible(cache, keys)
        first = keys[:BATCH]
        eventually(lambda k=first: Read(cache, k, 10_000).end() == BATCH, 20.0, why="the new run serves reads")  # type: ignore[misc]
        node = owner.node
        owner.kill()
        lost += keys[BATCH:]
        assert Read(cache, lost, FOREVER_MS).end() == 0
        owner.launch()
        assert Read(cache, lost, 10_000).end() == 0
        assert owner.ready().node == node
    cluster.connected()
    [key] = keys = new_keys(1)
    assert owner.open(SMALL).put(keys, [block_of(key, SMALL.block_bytes)]) == [True]
    visible(cache, keys)
    eventually(lambda: Read(cache, keys, 5_000).end() == 1, 10.0, why="the last run serves reads")
