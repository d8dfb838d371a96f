"""A read from a node's own disk or from shared storage does not carry blocks past their deletion, on real agents."""

import asyncio

import pytest

from p2pkv.fetch.fetcher import wait_for_fetch
from p2pkv.fetch.plan import IN_SHARED
from p2pkv.index.chain import Chain
from p2pkv.wire.deletions import DeleteBlocks
from tests.cluster.agents import until
from tests.unit.agent.deletions.actions import call, disk_in, held, join, shared_blocks, shared_in
from tests.unit.agent.nodes import BLUE, PATIENCE_S

pytestmark = pytest.mark.usefixtures("patient_agents")


class PausedCalls:
    """Makes each call of an async method wait until the test sets its event."""

    def __init__(self, monkeypatch, owner, name):
        self._method = getattr(owner, name)
        self._calls = asyncio.Queue()
        monkeypatch.setattr(owner, name, self._call)

    async def _call(self, *args, **kwargs):
        resume = asyncio.Event()
        self._calls.put_nowait(resume)
        await asyncio.wait_for(resume.wait(), PATIENCE_S)
        return await self._method(*args, **kwargs)

    async def next(self):
        return await asyncio.wait_for(self._calls.get(), PATIENCE_S)


@pytest.fixture
async def node(start, tmp_path):
    node = await start(disk=disk_in(tmp_path / "disk"))
    fetcher = node.plane.transfers.stager.fetcher
    fetcher.stall_s = PATIENCE_S
    fetcher.lost_s = PATIENCE_S
    return node


async def move_to_disk(node, keys):
    blocks = node.plane.tiers.blocks
    blocks.lower.disk.demotion.write_now(BLUE.namespace, keys)
    await until(lambda: all(blocks.lower.disk.store.present(BLUE.namespace, keys)))
    await until(lambda: not blocks.lower.disk.demotion.is_writing(BLUE.namespace))
    blocks.store.delete_range(BLUE.namespace, keys)
    blocks.publish()


def stage(node, keys):
    return asyncio.create_task(node.plane.transfers.stager.stage(Chain.of(BLUE.namespace, keys), PATIENCE_S))


def delete(node, keys):
    return asyncio.create_task(node.plane.deletions.publish(DeleteBlocks(BLUE.namespace, keys)))


async def test_read_that_starts_during_a_deletion_gets_only_the_other_blocks(node, monkeypatch):
    keys = await node.put(3)
    await move_to_disk(node, keys)
    passes = PausedCalls(monkeypatch, node.plane.deletions._target, "apply")
    deleting = delete(node, keys[1:2])
    first_pass = await passes.next()
    reading = stage(node, keys[:2])
    await stage(node, keys[2:])  # does not wait for the deletion
    assert not node.plane.deletions.gate.pulls_of([DeleteBlocks(BLUE.namespace, keys)])
    assert not reading.done()

    first_pass.set()
    await asyncio.gather(deleting, reading)
    assert node.plane.tiers.store.present(BLUE.namespace, keys) == b"\1\0\1"


async def test_block_that_returns_to_the_disk_and_is_read_again_stays_deleted(node, monkeypatch):
    keys = await node.put(2)
    await move_to_disk(node, keys)
    commits = PausedCalls(monkeypatch, node.plane.tiers.io, "verify")
    fast_read = stage(node, keys[:1])
    fast_commit = await commits.next()
    slow_read = stage(node, keys[1:])
    slow_commit = await commits.next()
    target = node.plane.deletions._target
    apply = target.apply
    passes = []

    def record_pass(*args):
        passes.append(asyncio.ensure_future(apply(*args)))
        return passes[-1]

    monkeypatch.setattr(target, "apply", record_pass)
    deleting = delete(node, keys)
    await until(lambda: passes and passes[0].done())

    fast_commit.set()
    await fast_read
    await move_to_disk(node, keys[:1])
    late_read = stage(node, keys[:1])
    late_commit = await commits.next()
    slow_commit.set()
    await slow_read
    for _ in range(20):  # enough turns of the loop to start a pass that waits for nothing else
        await asyncio.sleep(0)
    await asyncio.gather(*passes)
    late_commit.set()
    await asyncio.gather(deleting, late_read)
    assert not held(node, keys)


async def test_object_that_a_slower_peer_writes_after_the_deletion_is_not_read(start, tmp_path, monkeypatch):
    monkeypatch.setattr("p2pkv.agent.deletions.replica.APPLY_S", 0)
    storage = tmp_path / "shared"
    writer = await start(shared=shared_in(storage, write="reused"))
    reader = await start(shared=shared_in(storage, write="reused"))
    await join(reader, writer)
    keys = await writer.put(2)
    passes = PausedCalls(monkeypatch, writer.plane.deletions._target, "apply")
    deleting = delete(reader, keys[:1])
    writers_pass = await passes.next()
    await until(lambda: not reader.plane.deletions._applying)

    blocks = writer.plane.tiers.blocks
    blocks.lower.shared.demotion.write_now(BLUE.namespace, keys)
    await until(lambda: shared_blocks(storage) == 2)
    blocks.store.delete_range(BLUE.namespace, keys)
    blocks.publish()
    chain = Chain.of(BLUE.namespace, keys)
    await until(lambda: reader.plane.tiers.holders.of(chain.keys) == [(IN_SHARED,)] * 2)
    await call(reader, "get_into", [bytes(len(keys[0]))])  # opens the cache
    for block in chain[1:], chain[:1]:
        await wait_for_fetch(reader.plane.transfers.fetcher.fetch(block, PATIENCE_S, lambda fetched: None))

    writers_pass.set()
    await deleting
    await until(lambda: shared_blocks(storage) == 1)
    assert reader.plane.tiers.store.present(BLUE.namespace, keys) == b"\0\1"
