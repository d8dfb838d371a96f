"""A training loop with real agents, in which every step gives the engines new weights."""

import json
import os

import pytest

from p2pkv.agent.placement.retired_weights import KEPT_LAYOUTS_MAX
from tests.cluster.agents import eventually, in_arena, make_layout, visible
from tests.cluster.blocks import new_keys
from tests.cluster.forked import run_command

pytestmark = pytest.mark.cluster
BLOCK_BYTES = 65_536
OTHER_MODEL = make_layout(model="other")
TOKEN = "an-operator-s-token-of-tests"


class Replica:
    """An engine that reconnects with each update, as the connector does."""

    def __init__(self, agent, revision):
        self._agent = agent
        self._connect(revision)

    def _connect(self, revision):
        self.client = self._agent.client()
        self.cache = self.client.open(make_layout(revision=revision), deadline_ms=30_000)

    def update(self, revision):
        self.client.close()
        self._connect(revision)


def serve(cache, blocks):
    """Store prompts of ten blocks, look each up again, and return their keys."""
    keys = new_keys(blocks)
    for first in range(0, blocks, 10):
        prompt = keys[first : first + 10]
        cache.match(prompt)
        assert all(cache.put(prompt, [bytes(BLOCK_BYTES)] * 10, deadline_ms=30_000))
        cache.match(prompt)
    return keys


def wait_for_retired(agent, blocks):
    eventually(lambda: agent.metric("p2pkv_pool_borrowed_bytes") == blocks * BLOCK_BYTES, 30)


def operator_settings(tmp_path):
    (tmp_path / "tokens").write_text(f"operator alice {TOKEN}\n")
    return {"http.tokens": tmp_path / "tokens"}


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"store.quotas": "default=50MiB"},
        pytest.param({"store.eviction": "reuse"}, marks=pytest.mark.long),
        pytest.param({"store.eviction": "s3-fifo"}, marks=pytest.mark.long),
    ],
    ids=["lru", "quota", "reuse", "s3-fifo"],
)
def test_old_weights_go_first_and_are_not_moved(cluster, tmp_path, settings):
    agent, peer = cluster.start(2, settings=settings | operator_settings(tmp_path))
    cluster.connected(agent, peer)
    other = agent.open(OTHER_MODEL)
    other_keys = serve(other, 50)
    replica = Replica(agent, "memory-1")
    serve(replica.cache, 550)
    replica.update("memory-2")
    wait_for_retired(agent, 550)
    current_keys = serve(replica.cache, 550)
    assert all(in_arena(other, other_keys))
    assert all(in_arena(replica.cache, current_keys))
    assert peer.metric("p2pkv_blocks") == 0
    assert agent.metric("p2pkv_evictions_total") == 0

    output = run_command(["drain"], {**os.environ, "P2PKV_HTTP_PORT": str(agent.http_port), "P2PKV_TOKEN": TOKEN})
    assert "The drain is complete" in output.stdout
    assert peer.metric("p2pkv_blocks") == 600


def test_weights_stay_while_a_peer_has_them_and_return_with_a_rollback(cluster):
    agent, peer = cluster.start(2)
    straggler = Replica(peer, "memory-1")
    straggler_keys = serve(straggler.cache, 10)
    replica = Replica(agent, "from-files")
    serve(replica.cache, 40)
    replica.update("memory-1")
    visible(replica.cache, straggler_keys)
    keys = serve(replica.cache, 20)
    replica.update("own-1")
    serve(replica.cache, 10)
    replica.update("memory-2")
    wait_for_retired(agent, 10)
    findings = json.loads(agent.http("/v1/status")[1])["findings"]
    assert "layouts-differ" not in [finding["name"] for finding in findings]
    straggler.update("memory-2")
    wait_for_retired(agent, 30)
    straggler.update("memory-1")
    wait_for_retired(agent, 10)
    visible(straggler.cache, keys)


@pytest.mark.long
def test_old_weights_are_not_flushed_to_shared_storage(cluster, tmp_path):
    [agent] = cluster.start(settings={"shared.url": f"file://{tmp_path}"})
    replica = Replica(agent, "memory-1")
    assert all(replica.cache.put(new_keys(20), [bytes(BLOCK_BYTES)] * 20, deadline_ms=30_000))  # not reused
    replica.update("memory-2")
    serve(replica.cache, 10)
    wait_for_retired(agent, 20)
    assert agent.terminate() == 0
    assert [json.loads(path.read_text())["revision"] for path in tmp_path.rglob("layout.json")] == ["memory-2"]


@pytest.mark.long
def test_disk_evicts_old_weights_first_also_after_a_restart(cluster, tmp_path):
    [agent] = cluster.start(settings={"disk.path": tmp_path, "disk.capacity": "64MiB", "disk.write": "through"})
    other_keys = serve(agent.open(OTHER_MODEL), 50)
    serve(Replica(agent, "memory-1").cache, 600)
    agent.wait_for_counter("p2pkv_disk_written_blocks_total", 650)
    assert agent.terminate() == 0
    agent.end()
    agent.launch()
    replica = Replica(agent.ready(), "memory-2")
    serve(replica.cache, 10)
    replica.update("memory-3")
    wait_for_retired(agent, 10)
    serve(replica.cache, 600)
    eventually(lambda: agent.metric("p2pkv_disk_written_blocks_total") >= 600, 30)
    visible(agent.open(OTHER_MODEL), other_keys)


def test_oldest_layouts_are_deleted_except_for_retained_blocks(cluster, tmp_path):
    [agent] = cluster.start(settings=operator_settings(tmp_path))
    replica = Replica(agent, "memory-retained")
    replica.cache.retain(serve(replica.cache, 20)[:10], ttl_s=600)
    replica.update("memory-deleted")
    serve(replica.cache, 10)
    for step in range(KEPT_LAYOUTS_MAX + 1):
        replica.update(f"memory-{step}")
    eventually(lambda: b"memory-deleted" not in agent.http("/v1/blocks", token=TOKEN)[1], 30)
    assert agent.metric("p2pkv_blocks") == 10
