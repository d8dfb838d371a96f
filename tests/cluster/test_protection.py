"""Real agents evict a protected prompt last."""

import asyncio

import pytest

from p2pkv.config import Config, Peer
from p2pkv.index.hashing import index_keys
from p2pkv.scheduler.routing.observer import Observer
from p2pkv.wire.protect import TTL_MS_MAX, Protect
from tests.cluster.admin_api import OPERATOR, ask, drained
from tests.cluster.agents import make_layout
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.pools import LAYOUT, SIZE, serve
from tests.cluster.retained_prompts import admin  # noqa: F401

pytestmark = pytest.mark.cluster


async def protect(agent, hashes, holders=1):
    keys, router = index_keys(LAYOUT.namespace, hashes), Observer(Config(peer=Peer(port=0, seeds=(agent.address,))))
    await router.start()
    try:
        while len(rows := router.index.match(keys)) < holders:
            await asyncio.sleep(0.02)
        for row in rows:
            await router.protect(row.node, Protect(keys, TTL_MS_MAX))
    finally:
        await router.stop()


def burst(cache, size=SIZE):
    for _ in range(12):
        keys = new_keys(64 * SIZE // size)
        assert all(cache.put(keys, blocks_of(keys, size), deadline_ms=30_000))


def test_prompt_that_a_drain_has_moved_is_protected(cluster, admin):  # noqa: F811
    leaving, staying = cluster.start(2, settings=admin)
    cluster.connected()
    cache = staying.open(LAYOUT)
    serve(leaving.open(LAYOUT), awaited := new_keys(10))
    ask(leaving, "/v1/drain", OPERATOR, top_bytes=20 * SIZE)
    drained(leaving)
    asyncio.run(protect(staying, awaited, holders=2))
    leaving.kill()
    for _ in range(40):
        serve(cache, new_keys(20))
    assert serve(cache, awaited) == 10


@pytest.mark.parametrize(("size", "settings"), [(SIZE, {}), (2 * SIZE, {}), (SIZE, {"store.quotas": "default=17MiB"})])
def test_prompt_outlasts_stores_without_a_lookup(cluster, size, settings):
    [agent] = cluster.start(settings=settings)
    serve(cache := agent.open(LAYOUT), awaited := new_keys(10))
    asyncio.run(protect(agent, awaited))
    burst(cache if size == SIZE else agent.open(make_layout(size, model="other")), size)
    assert serve(cache, awaited) == 10
