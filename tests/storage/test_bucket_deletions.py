"""A client's deletion, an operator's eviction and the deletion log's replay, on real agents with each object store."""

import asyncio
import os

import pytest

from p2pkv.agent.metrics import blocks as metrics
from p2pkv.agent.tiers.shared_misses import RecentWrites
from p2pkv.config import Shared
from p2pkv.errors import Busy
from p2pkv.index.hashing import index_keys
from p2pkv.store.shared import cloud
from p2pkv.store.shared.blocks import LOOKUPS_MAX, object_name
from tests.cluster.agents import until
from tests.storage.buckets import STAND_INS
from tests.storage.stores import open_store
from tests.unit.agent import nodes
from tests.unit.agent.deletions.actions import apart, call, evict, held, join
from tests.unit.agent.nodes import BLUE, PATIENCE_S, RED

EMULATORS = [pytest.param(name, marks=pytest.mark.long) for name in ("moto", "azurite")]
on_all = pytest.mark.parametrize("bucket", [*STAND_INS, *EMULATORS], indirect=True)
on_stand_ins = pytest.mark.parametrize("bucket", STAND_INS, indirect=True)
start = nodes.start


@pytest.fixture
def shared(bucket, monkeypatch):
    """Return the settings of the bucket. Tests name this before ``start``, so that the agents stop first."""
    monkeypatch.setattr(cloud, "TIMEOUT_S", PATIENCE_S)
    monkeypatch.setattr("p2pkv.agent.ops.erase.SHARED_S", PATIENCE_S)
    return Shared(url=bucket.url, write="through", capacity="", stop_s=0)


async def stored(node, layout=BLUE):
    return set(await asyncio.to_thread(node.plane.tiers.lower.shared.store.keys, layout.namespace))


async def put_and_write(node, count, layout=BLUE):
    keys = await node.put(count, layout)
    await until(lambda: all(node.plane.tiers.lower.shared.has(index_keys(layout.namespace, keys))), PATIENCE_S)
    return keys


def fill(bucket, count):
    keys = [os.urandom(16) for _ in range(count)]
    bucket.fill(object_name(BLUE.namespace, key) for key in keys)
    return keys


def deletion_requests(bucket, objects):
    """Return the most requests that deleting stored objects in batches of 1,000 may take."""
    thousands = -(-objects // 1_000)
    return {"s3": thousands, "az": 4 * thousands, "gs": objects}[bucket.scheme]


@on_all
@pytest.mark.parametrize("count", [40, pytest.param(LOOKUPS_MAX + 40, marks=pytest.mark.long)])
async def test_three_nodes_delete_the_same_objects_at_once(bucket, shared, start, count):
    first, second, third = [await start(shared=shared) for _ in range(3)]
    await first.sees(second)
    await first.sees(third)
    keys = await put_and_write(first, count + 1)
    assert await call(first, "delete", keys[1:]) == count
    assert await stored(first) == {keys[0]}
    assert await call(second, "get_into", keys[1:]) == 0
    assert not any(node.plane.tiers.lower.shared.store.backoff.errors for node in (first, second, third))


@on_stand_ins
async def test_objects_that_another_node_deletes_after_the_lookup_spare_no_others(bucket, shared, start):
    node = await start(shared=shared)
    keys = await put_and_write(node, 40)
    other = open_store(bucket.url).objects

    def delete_first(request):
        if request.kind in ("POST", "DELETE"):
            bucket.intercept = lambda request: None
            other.delete([object_name(BLUE.namespace, key) for key in keys[:20]])

    bucket.intercept = delete_first
    assert await call(node, "delete", keys) == 40 and not bucket.blocks()


@on_stand_ins
async def test_long_prompt_is_deleted_without_lookups(bucket, shared, start):
    keys = fill(bucket, 200)
    node = await start(shared=shared)
    await until(lambda: all(node.plane.tiers.lower.shared.has(index_keys(BLUE.namespace, keys))))
    bucket.requests.clear()
    assert await call(node, "delete", keys) == 200 and not bucket.blocks()
    del bucket.requests["LIST"]  # the leader's
    assert bucket.requests.total() <= deletion_requests(bucket, 200) and not bucket.requests["HEAD"]
    assert await call(node, "delete", keys) == 0


@pytest.mark.parametrize("bucket", ["google", "moto", "azurite"], indirect=True)
@pytest.mark.parametrize("of_prompt", [False, True])
async def test_eviction_removes_the_selected_objects_without_lookups(bucket, shared, start, of_prompt):
    node = await start(shared=shared)
    blue = await put_and_write(node, 12)
    red = await put_and_write(node, 3, RED)
    bucket.requests.clear()
    selection = {"prompt": [(BLUE, index_keys(BLUE.namespace, blue[2:]))]} if of_prompt else {"tenant": "blue"}
    assert (await evict(node, **selection)).state == "complete"
    assert await stored(node) == set(blue[:2] if of_prompt else ()) and await stored(node, RED) == set(red)
    assert not bucket.requests["HEAD"]


@on_stand_ins
@pytest.mark.parametrize("count", [1_100, pytest.param(65_000, marks=[pytest.mark.long, pytest.mark.timeout(600)])])
async def test_eviction_takes_few_requests_per_thousand_objects(bucket, shared, start, count, monkeypatch):
    node = await start(shared=shared)
    await put_and_write(node, 1)
    monkeypatch.setattr(node.plane.tiers.lower.shared, "tick", lambda: None)  # or the leader's listings would count
    fill(bucket, count - 1)
    bucket.requests.clear()
    result = await evict(node, model=BLUE.model)
    while result.state == "running":
        result = await node.ops.evictions.result(result.job, PATIENCE_S)
    assert result.state == "complete" and not bucket.blocks()
    assert bucket.requests.pop("LIST") <= 5 * (1 + count / 1_000)
    assert bucket.requests.total() <= deletion_requests(bucket, count)


@on_stand_ins
async def test_object_that_cannot_be_deleted_is_reported_and_spares_no_others(bucket, shared, start, monkeypatch):
    monkeypatch.setattr("p2pkv.agent.ops.evict.DELETE_BATCH_OBJECTS", 4)
    node = await start(shared=shared)
    keys = sorted(await put_and_write(node, 20))
    name = object_name(BLUE.namespace, keys[0])
    bucket.refuse = {name: bucket.denied}.get
    result = await evict(node, tenant="blue")
    assert result.state == "incomplete" and "403" in result.unconfirmed[0].reason and bucket.blocks() == {name}
    with pytest.raises(Busy, match="shared storage failed"):
        await call(node, "delete", keys)


@pytest.mark.parametrize("bucket", ["s3"], indirect=True)
async def test_node_without_shared_storage_reports_the_failure_of_its_peer(bucket, shared, start):
    writer, other = await start(shared=shared), await start()
    keys = await put_and_write(writer, 4)
    await other.sees(writer)
    assert await call(other, "delete", keys[:2]) == 2 and len(bucket.blocks()) == 2
    bucket.refuse = lambda name: bucket.denied
    with pytest.raises(Busy, match="shared storage failed"):
        await call(other, "delete", keys)


@pytest.mark.parametrize("bucket", ["s3"], indirect=True)
async def test_failed_deletion_of_a_recent_write_is_retried(bucket, shared, start):
    node = await start(shared=shared)
    blue = await put_and_write(node, 3)
    bucket.refuse = lambda name: bucket.denied
    with pytest.raises(Busy):
        await call(node, "delete", blue[:2])
    bucket.refuse = lambda name: None
    await until(lambda: bucket.blocks() == {object_name(BLUE.namespace, blue[2])})


@pytest.mark.parametrize("bucket", ["s3"], indirect=True)
async def test_object_that_can_never_be_deleted_is_retried_ever_less_often(bucket, shared, start, monkeypatch):
    monkeypatch.setattr("p2pkv.store.backoff.PAUSE_S", 0.0)
    node = await start(shared=shared)
    keys = await put_and_write(node, 1)
    bucket.refuse = lambda name: bucket.denied
    with pytest.raises(Busy):
        await call(node, "delete", keys)
    eraser = node.ops.eraser._shared
    for _ in range(30):
        eraser.tick()
        await eraser._deleting.wait(PATIENCE_S)
    [errors] = [each for each in metrics.shared(node.plane.tiers.lower.shared) if "eviction_errors" in each.name]
    assert 5 <= errors.samples[0].value <= 10


@on_all
async def test_replay_removes_the_objects_that_a_cut_off_node_wrote(bucket, shared, start):
    coordinator = await start()
    node = await start(peer=apart(coordinator), shared=shared)
    blue = await put_and_write(node, 6)
    red = await put_and_write(node, 3, RED)
    await call(coordinator, "delete", blue[2:])
    await evict(coordinator, tenant="red")
    await join(node, coordinator)
    assert await stored(node) == set(blue[:2]) and not await stored(node, RED)
    assert (held(node, blue), held(node, red, RED)) == (2, 0)


@pytest.mark.parametrize("bucket", ["s3", "azure"], indirect=True)
async def test_replay_of_many_writes_needs_no_lookups_and_passes_a_failure(bucket, shared, start):
    coordinator = await start()
    node = await start(peer=apart(coordinator), shared=shared)
    red = await put_and_write(node, 1, RED)
    blue = fill(bucket, 2_001)
    node.plane.deletions.shared_writes.add(BLUE, blue[1:], in_minority=True)
    protected = object_name(RED.namespace, red[0])
    bucket.refuse = {protected: bucket.denied}.get
    bucket.requests.clear()
    await evict(coordinator)
    await join(node, coordinator)
    await until(lambda: bucket.blocks() == {protected, object_name(BLUE.namespace, blue[0])})
    assert bucket.requests.total() < 50


@pytest.mark.parametrize("bucket", ["s3"], indirect=True)
def test_vanished_writes_are_found_in_few_round_trips(bucket):
    store = open_store(bucket.url)
    keys = [os.urandom(16) for _ in range(100)] + fill(bucket, 200)
    withdrawn = []
    store._on_deleted = lambda namespace, missing: withdrawn.append(missing)
    recent = RecentWrites(lambda keys: b"\1")
    recent.add(BLUE.namespace, keys)
    recent.verify(store)
    assert withdrawn == [keys[:8], keys[8:24], keys[24:56], keys[56:100]] and bucket.requests["HEAD"] == 120
