"""Real agents read from a disk whose writes lag behind."""

import asyncio
import threading

import pytest

from p2pkv.client import AgentClient
from p2pkv.config.settings import Disk, Pool
from p2pkv.fetch.plan import Source
from p2pkv.index.chain import Chain
from p2pkv.types import Status, Tier
from tests.cluster.agents import until
from tests.unit.agent.nodes import ARENA_BLOCKS, BLOCK, BLUE, PATIENCE_S

PROMPT_BLOCKS = ARENA_BLOCKS // 16


@pytest.fixture
def quotas():
    return ()


@pytest.fixture
async def owner(start, tmp_path, quotas, monkeypatch):
    # Otherwise each small block counts as a whole disk slot, and the next tick evicts most prompts for the quota.
    monkeypatch.setattr("p2pkv.store.quotas.SLOT_BYTES_MIN", BLOCK)
    disk = Disk(path=(str(tmp_path),), capacity="128MiB", quotas=quotas, write="all", stop_s=0)
    node = await start(disk=disk, pool=Pool(enabled=False))
    node.plane.transfers.stager.fetcher.stall_s = PATIENCE_S
    return node


def read(node, keys):
    with AgentClient(str(node.config.socket_path)) as client:
        cache, out = client.open(BLUE), [bytearray(BLOCK) for _ in range(PROMPT_BLOCKS)]
        return cache.get_statuses(keys, out, PATIENCE_S * 1000).count(Status.OK)


@pytest.mark.parametrize("quotas", [(), (f"blue={ARENA_BLOCKS * BLOCK * 7 // 4}",)], ids=["early", "late"])
@pytest.mark.parametrize("by_peer", [False, True])
async def test_reads_from_disk_do_not_evict_unwritten_blocks(owner, start, monkeypatch, by_peer):
    disk, prompts = owner.plane.tiers.lower.disk, []
    for _ in range(24):
        prompts.append(await owner.put(PROMPT_BLOCKS))
        await until(lambda: not disk.demotion.waiting)
    reader = await start() if by_peer else owner
    if by_peer:
        await reader.sees(owner, [key for keys in prompts for key in keys])
    resumed, write = threading.Event(), disk.store.write_range
    monkeypatch.setattr(disk.store, "write_range", lambda *arguments: resumed.wait() and write(*arguments))
    try:
        for keys in prompts:
            assert await asyncio.to_thread(read, reader, keys) == PROMPT_BLOCKS
            await until(lambda: not owner.plane.store.stats().leases)
    finally:
        resumed.set()


@pytest.mark.parametrize("published", [False, True])
async def test_block_that_is_evicted_right_after_its_write_is_found(owner, published):
    chain, tiers = Chain.of(BLUE.namespace, await owner.put(1)), owner.plane.tiers
    tiers.lower.disk.demotion._write(tiers.store.lookup_range(chain.namespace, chain.hashes))
    tiers.store.delete_range(chain.namespace, chain.hashes)
    if published:
        tiers.blocks.publish()
    assert not tiers.placement.history.evicted.among(chain.keys)
    assert list(await owner.plane.transfers.stager.stage(chain, PATIENCE_S)) == [Status.OK]


async def test_staged_blocks_are_released_at_once(owner, start, monkeypatch):
    keys, blocks = await owner.put(PROMPT_BLOCKS), owner.plane.tiers.blocks
    blocks.lower.disk.demotion.write_now(BLUE.namespace, keys)
    await until(lambda: not blocks.lower.disk.demotion.waiting)
    blocks.store.delete_range(BLUE.namespace, keys)
    blocks.publish()
    reader, packed = await start(), Chain.of(BLUE.namespace, keys).keys
    await until(lambda: set(reader.plane.tiers.holders.of(packed)) == {(Source(owner.node, Tier.SSD),)})
    monkeypatch.setattr("p2pkv.transport.tcp.pool.RELEASE_S", 10 * PATIENCE_S)
    monkeypatch.setattr(blocks.store, "expire", lambda now: 0)
    assert await asyncio.to_thread(read, reader, keys) == PROMPT_BLOCKS
    await until(lambda: not blocks.store.stats().leases)
