"""How real agents with disks serve each other: what they keep in memory, and how they leave the cell."""

import asyncio
import os

import pytest

from p2pkv.config import Disk
from p2pkv.errors import Busy
from p2pkv.index.chain import Chain
from p2pkv.wire.pool import AskPrice, Price
from tests.cluster.agents import until
from tests.unit.agent.deletions.actions import call
from tests.unit.agent.nodes import ARENA_BLOCKS, BLOCK, BLUE, PATIENCE_S


def disk_in(directory, write="all"):
    return Disk(path=(str(directory),), capacity=str(16 * ARENA_BLOCKS * BLOCK), write=write, stop_s=PATIENCE_S)


@pytest.fixture
async def cell(start, tmp_path):
    """Return a holder, a reader, and the keys of a prompt that is only on the holder's disk."""
    holder = await start(disk=disk_in(tmp_path / "holder"))
    keys = await holder.put(4)
    blocks = holder.plane.tiers.blocks
    await until(lambda: all(blocks.lower.disk.store.present(BLUE.namespace, keys)))
    blocks.store.delete_range(BLUE.namespace, keys)
    blocks.publish()
    reader = await start(disk=disk_in(tmp_path / "reader"))
    await reader.sees(holder, keys)
    return holder, reader, keys


async def test_blocks_that_were_staged_for_a_peer_are_evicted_first(cell):
    holder, reader, keys = cell
    older = await holder.put(4)
    assert await call(reader, "get_into", keys) == 4
    await until(lambda: set(holder.plane.store.core.evictable(BLUE.namespace, 4).hashes()) == set(keys))
    assert holder.has(older) == 4

    blocks = holder.plane.tiers.blocks
    blocks.lower.disk.delete(BLUE.namespace, keys[2:])
    blocks.publish()
    assert list(holder.plane.store.core.needed(BLUE.namespace, keys)) == [0, 0, 1, 1], "the last copies are needed"


@pytest.mark.parametrize(
    ("write", "is_busy", "is_full", "refuses"),
    [
        ("all", True, True, True),
        ("all", False, True, False),
        ("all", True, False, False),
        ("reused", True, True, False),
    ],
)
async def test_busy_node_takes_over_no_prompt_that_a_disk_keeps(start, tmp_path, write, is_busy, is_full, refuses):
    node = await start(disk=disk_in(tmp_path / "disk", write))
    for _ in range(8 if is_full else 1):
        await node.put(ARENA_BLOCKS // 8)
    if is_busy:
        node.plane.tiers.peer_disks.on_lookup(Chain.of(BLUE.namespace, [os.urandom(16)]))
    ask_price = node.plane.pool.handlers[AskPrice]
    request = AskPrice(BLUE.namespace, blocks=4)
    if refuses:
        with pytest.raises(Busy):
            ask_price(7, request)
    else:
        assert isinstance(ask_price(7, request), Price)


async def test_stopping_agent_serves_peers_during_its_flush(cell, monkeypatch):
    holder, reader, keys = cell
    loaded = []

    async def flush(until):
        loaded.append(await call(reader, "get_into", keys))

    monkeypatch.setattr(holder.plane.tiers.lower.disk.demotion, "_flush", flush)
    await holder.stop()
    assert loaded == [4]


async def test_stopping_agent_stays_in_the_cell_while_it_reads_its_disk_for_a_peer(cell, monkeypatch):
    holder, reader, keys = cell
    monkeypatch.setattr("p2pkv.agent.daemon.SETTLE_S", PATIENCE_S)
    verify = holder.plane.tiers.io.verify
    serves_disk_reads = holder._serves_disk_reads
    checks = []

    def record_check():
        checks.append(serves_disk_reads())
        return checks[-1]

    async def verify_during_shutdown(*args, **kwargs):
        await until(lambda: len(checks) > 1 or holder.network.cell.leaving)
        return await verify(*args, **kwargs)

    monkeypatch.setattr(holder, "_serves_disk_reads", record_check)
    monkeypatch.setattr(holder.plane.tiers.io, "verify", verify_during_shutdown)
    stager = holder.plane.transfers.stager
    stager.fetcher.stall_s = PATIENCE_S
    stager.fetcher.lost_s = PATIENCE_S
    reading = asyncio.create_task(call(reader, "get_into", keys))
    await until(lambda: stager.fetcher.in_flight)
    await holder.stop()
    await reading
    assert checks[:2] == [True, True]
    assert checks[-1] is False
