"""Tests for fetching blocks before they are needed: prefetch, replication and warm-up of a new node."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from p2pkv.errors import Busy
from p2pkv.types import Status
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout, visible
from tests.cluster.blocks import block_of, blocks_of, new_keys
from tests.cluster.transports import NIXL, TCP, long, options
from tests.cluster.warming import warmed

pytestmark = [pytest.mark.cluster]

LAYOUT = make_layout(1 << 20)
SIZE = LAYOUT.block_bytes


def fill(agent: AgentProcess, keys: list[bytes]) -> None:
    """Store a prefix chain. Its first block counts as the most recently used."""
    cache = agent.open(LAYOUT)
    for first in range(0, len(keys), 16):
        part = keys[first : first + 16]
        assert all(cache.put(part, blocks_of(part, SIZE), deadline_ms=10_000))


def here(agent: AgentProcess, keys: list[bytes]) -> list[bytes]:
    """Return the keys that are in the agent's local store."""
    present = agent.open(LAYOUT).match(keys).present
    return [key for key, where in zip(keys, present, strict=True) if where == "local"]


@pytest.mark.parametrize("kind", [TCP, *long(NIXL)])
def test_cold_node_warms_up_with_recent_blocks_without_an_engine(cluster: Cluster, kind: str) -> None:
    first, second, cold = cluster.start(3, **options(kind))
    cluster.connected()
    both, old, used = new_keys(8), new_keys(8), new_keys(8)
    fill(first, both + old + used)
    fill(second, both)
    buffers = [bytearray(SIZE) for _ in used]
    assert all(first.open(LAYOUT).get_into(used, buffers, deadline_ms=30_000))
    visible(second.open(LAYOUT), used)
    eventually(lambda: cold.metric("p2pkv_index_entries") >= 32)

    state = warmed(cold, 16 * SIZE)
    assert (state.complete, state.peers, state.blocks_pulled, state.blocks_failed) == (True, 2, 16, 0), state
    assert (state.seen_bytes, state.bytes_pulled) == (16 * SIZE, 16 * SIZE)
    assert here(cold, both) == both, "the most replicated blocks are fetched first"
    assert here(cold, used) == used and here(cold, old) == [], "then the most recently used"
    assert all(cold.open(LAYOUT).get_into(used, buffers, deadline_ms=30_000))
    assert [bytes(buffer) for buffer in buffers] == [block_of(key, SIZE) for key in used]

    state = warmed(cold, 1 << 30)
    assert (state.complete, state.blocks_here, state.blocks_pulled) == (True, 16, 8), state
    assert state.why.startswith("peers have no more blocks in memory") and here(cold, old) == old


def test_warm_up_evicts_nothing(cluster: Cluster) -> None:
    owner, full = cluster.start(2)
    cluster.connected()
    fill(owner, new_keys(48))
    mine = new_keys(56)
    fill(full, mine)
    state = warmed(full, 1 << 30)
    assert state.complete and state.why == "there is no free memory left"
    assert 0 < state.blocks_pulled < 8
    assert here(full, mine) == mine


def test_warm_command_waits_and_reports_results(cluster: Cluster) -> None:
    owner, cold = cluster.start(2)
    cluster.connected()
    keys = new_keys(8)
    fill(owner, keys)
    eventually(lambda: cold.metric("p2pkv_index_entries") >= 8)
    command = [sys.executable, "-m", "p2pkv.cli", "warm", "--socket", cold.socket]

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([*command, *arguments], capture_output=True, text=True, timeout=60, check=False)

    done = run("--from-peers", "--top", "1GiB", "--json")
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert (report["complete"], report["blocks_pulled"], report["bytes_pulled"]) == (True, 8, 8 * SIZE)
    assert here(cold, keys) == keys
    assert "8 blocks fetched" in run().stdout, "without arguments, show the last warm-up"
    wrong = run("--from-peers")
    assert wrong.returncode == 2 and "--top" in wrong.stderr


def test_one_warm_up_at_a_time_and_it_can_be_stopped(cluster: Cluster) -> None:
    owner, cold = cluster.start(2)
    cluster.connected()
    fill(owner, new_keys(8))
    eventually(lambda: cold.metric("p2pkv_index_entries") >= 8)
    owner.stop_tree()  # the owner never responds
    client = cold.client()
    assert client.warm(1 << 30).running
    with pytest.raises(Busy):
        client.warm(1 << 30)
    assert not client.warm(stop=True).running
    state = client.warm()
    assert (state.complete, state.why) == (False, "it was stopped")


def test_warm_up_skips_unresponsive_peer(cluster: Cluster) -> None:
    still, owner, cold = cluster.start(3)
    cluster.connected()
    fill(still, new_keys(4))
    keys = new_keys(8)
    fill(owner, keys)
    eventually(lambda: cold.metric("p2pkv_index_entries") >= 12)
    still.stop_tree()
    state = warmed(cold, 1 << 30)
    assert state.complete and state.blocks_pulled == 8 and here(cold, keys) == keys


def test_prefetch_caches_blocks_and_reports_misses(cluster: Cluster) -> None:
    owner, reader = cluster.start(2)
    cluster.connected()
    keys, nowhere = new_keys(8), new_keys(2)
    fill(owner, keys)
    cache = reader.open(LAYOUT)
    visible(cache, keys)
    assert cache.prefetch(keys + nowhere, deadline_ms=10_000) == [True] * 8 + [False] * 2
    assert here(reader, keys) == keys
    assert cache.prefetch(keys) == [True] * 8, "a repeated prefetch transfers nothing"
    assert reader.metric('p2pkv_ahead_blocks_total{result="prefetched"}') == 8


def test_replicate_uses_only_free_memory(cluster: Cluster) -> None:
    owner, other = cluster.start(2)
    full = cluster.launch(seeds=(owner.address,)).ready()
    cluster.connected()
    keys, mine = new_keys(16), new_keys(62)
    fill(full, mine)
    fill(owner, keys)
    eventually(lambda: other.metric("p2pkv_index_entries") >= 16 + 62)
    cache = owner.open(LAYOUT)
    nodes = [other.node, full.node, owner.node, "00000000000000ff"]
    results = cache.replicate(keys, nodes)
    assert results[other.node] == (0, 16, ""), "a node that has no engine of this layout yet"
    assert results[full.node].begun < 2 and not results[full.node].reason
    assert "itself" in results[owner.node].reason and "unknown" in results["00000000000000ff"].reason
    eventually(lambda: here(other, keys) == keys)
    assert cache.replicate(keys, [other.node])[other.node] == (16, 0, "")
    assert here(full, mine) == mine
    buffer = bytearray(SIZE)
    assert other.open(LAYOUT).get_statuses([keys[0]], [buffer]) == [Status.OK] and buffer == block_of(keys[0], SIZE)
