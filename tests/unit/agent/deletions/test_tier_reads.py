"""A read from a node's own disk does not carry blocks past their deletion, on a real agent."""

import asyncio

import pytest

from p2pkv.index.chain import Chain
from p2pkv.wire.deletions import DeleteBlocks
from tests.unit.agent.deletions.actions import disk_in, held
from tests.unit.agent.nodes import BLUE, PATIENCE_S, until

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
    blocks.disk.demotion.write_now(BLUE.namespace, keys)
    await until(lambda: not blocks.disk.demotion.is_writing(BLUE.namespace))
    assert all(blocks.disk.store.present(BLUE.namespace, keys))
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
