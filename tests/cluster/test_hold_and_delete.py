"""Tests for ``Cache.hold`` and ``Cache.delete`` with real agents."""

import json
import time

import pytest

from p2pkv.client import AgentClient, Status
from p2pkv.client.gets import get_through_agent
from tests.cluster.agents import eventually, make_layout, visible
from tests.cluster.blocks import blocks_of, new_keys

pytestmark = pytest.mark.cluster
MIB, PATIENT = make_layout(1 << 20), {"deadline_ms": 30_000}


def put(cache, count):
    keys = new_keys(count)
    assert all(cache.put(keys, blocks_of(keys, MIB.block_bytes), **PATIENT))
    return keys


def test_held_blocks_outlast_leases_eviction_deletion_and_the_agent(cluster):
    (agent,) = cluster.start(1, settings={"store.lease_ttl_ms": 200})
    keys = put(cache := agent.open(MIB), 4)
    with cache.hold(keys + new_keys(1), **PATIENT) as held:
        with AgentClient(agent.socket) as other:
            assert other.open(MIB).hold(put(cache, 1), **PATIENT).statuses == [Status.OK]
        eventually(lambda: agent.metric("p2pkv_leases") == 1, why="the disconnected client's hold expires")
        assert cache.delete(keys[:1]) == [True]
        put(cache, 130)
        agent.kill()
        assert held.statuses == [Status.OK] * 4 + [Status.MISS]
        assert [bytes(block) for block in held.blocks[:4]] == blocks_of(keys, MIB.block_bytes)


def test_get_beyond_the_lease_limit_succeeds_beside_a_small_hold(cluster):
    client = cluster.start(1, capacity="16MiB")[0].client()
    keys = put(cache := client.open(MIB), 12)
    with cache.hold(keys[:1], **PATIENT):
        statuses = get_through_agent(client.live, cache.namespace, keys, 1 << 20, lambda _: [], time.monotonic() + 30)
    assert set(statuses) == {Status.OK}


def test_a_hold_outlasts_its_connection(cluster):
    (agent,) = cluster.start(1, capacity="16MiB", settings={"store.lease_ttl_ms": 200})
    keys, client = put(cache := agent.open(MIB), 1), agent.client()
    with client.open(MIB).hold(keys, **PATIENT) as held:
        client.give_up(client.live, "the agent seems to hang")
        with AgentClient(agent.socket) as other:
            assert other.open(MIB).hold(put(cache, 1), **PATIENT).statuses == [Status.OK]
        eventually(lambda: agent.metric("p2pkv_leases") < 2, why="the hold that was abandoned later expires")
        cache.delete(keys)
        for _ in range(8):
            put(cache, 4)
        assert [bytes(block) for block in held.blocks] == blocks_of(keys, MIB.block_bytes)
    eventually(lambda: not agent.metric("p2pkv_leases"), why="the released hold ends")


def test_blocks_held_by_a_local_engine_do_not_make_the_node_look_busy_to_peers(cluster):
    a, b = cluster.start(2)
    here, there = a.open(MIB), b.open(MIB)
    with here.hold(put(here, 16), **PATIENT):
        visible(there, keys := put(here, 1))  # the update that announces it also carries the node's load
        _, plan = b.http("/v1/plan", body=json.dumps({"model": MIB.model, "hashes": [keys[0].hex()]}).encode())
    assert [source["busy_ms"] for each in json.loads(plan) for source in each["sources"]] == [0]


def test_one_client_holds_half_of_the_arena_at_most(cluster):
    keys = put(cache := cluster.start(1)[0].open(MIB), 40)
    with cache.hold(keys, **PATIENT) as held:
        assert held.statuses == [Status.OK] * 32 + [Status.BUSY] * 8


def test_delete_reaches_the_holder_and_copies_that_were_just_pulled(cluster):
    a, b, c = (agent.open(MIB) for agent in cluster.start(3))
    cluster.connected()
    keys = put(a, 2)
    for cache in (c, b):
        visible(cache, keys)
    b.hold(keys, **PATIENT).release()
    assert c.delete([keys[0], *new_keys(1)]) == [True, False]
    for cache in (a, b, c):
        with cache.hold(keys, **PATIENT) as held:
            assert held.statuses == [Status.MISS, Status.OK]
