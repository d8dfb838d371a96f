"""Tests that a starting agent becomes ready once it has synced its peers' indexes, or after a short timeout."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator

import pytest

from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout
from tests.cluster.blocks import blocks_of, new_keys

pytestmark = [pytest.mark.cluster]

BLOCK = 4_096
LAYOUT = make_layout(BLOCK, model="restart")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as made:
        yield made


def is_ready(agent: AgentProcess) -> bool:
    status, body = agent.http("/readyz")
    assert json.loads(body)["state"] in ("starting", "ready")
    return status == 200


def test_restarted_agent_is_ready_after_index_sync(cluster: Cluster) -> None:
    *holders, last = cluster.start(4)
    keys = new_keys(32)
    for holder in holders:
        assert all(holder.open(LAYOUT).put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
    for _ in range(2):
        assert last.terminate() == 0
        last.launch()
        last.ready()
        eventually(lambda: is_ready(last))
        body = {"model": LAYOUT.model, "seq_hashes": [key.hex() for key in keys]}
        status, answer = last.http("/query_by_hash", body=json.dumps(body).encode())
        tokens = {node: found["longest_matched"] for node, found in json.loads(answer)["default"].items()}
        assert (status, tokens) == (200, {holder.node: len(keys) * LAYOUT.block_tokens for holder in holders})


def test_agent_with_dead_seeds_is_ready_after_timeout(cluster: Cluster) -> None:
    gone = cluster.launch().ready()
    gone.kill()
    began = time.monotonic()
    alone = cluster.launch(seeds=(gone.address,)).ready()
    assert not is_ready(alone)
    eventually(lambda: is_ready(alone), 20.0)
    assert time.monotonic() - began > 4.0, "the agent waits for its seeds first"
    assert alone.metric("p2pkv_ready") == 1


def test_agent_without_seeds_is_ready_at_once(cluster: Cluster) -> None:
    assert is_ready(cluster.launch().ready())
