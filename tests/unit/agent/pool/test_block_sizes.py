"""A simulated node forwards one model's prompts while it borrows another model's, whose blocks are smaller."""

from __future__ import annotations

from hashlib import sha256

import msgspec
import pytest

from p2pkv.bench.sim import pool
from p2pkv.bench.sim.store_replay import LAYOUT
from p2pkv.index.chain import Chain
from p2pkv.store.dram import DramStore


def prompt(name: str, length: int) -> list[bytes]:
    return [sha256(f"{name}/{position}".encode()).digest() for position in range(length)]


@pytest.mark.parametrize(("blocks", "block_bytes"), [(256, 256 << 10), (800, 80 << 20), (1_600, 20 << 20)])
async def test_borrowed_blocks_of_another_size_are_not_room(
    blocks: int, block_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The simulator's own stores have one extent, and so hold only one size.
    stores = iter([DramStore(blocks * block_bytes), DramStore(8 * blocks * block_bytes)])
    monkeypatch.setattr(pool, "DramStore", lambda *_, **__: next(stores))
    cell = pool.Cell(2, blocks, block_bytes=block_bytes)
    node, peer = cell.nodes
    layout = msgspec.structs.replace(LAYOUT, model="other", block_bytes=block_bytes // 4)
    other = node.layouts.open(layout)
    peer.layouts.open(layout)

    prompts = [prompt(f"own {number}", blocks // 20) for number in range(60)]
    for number, own in enumerate(prompts):
        cell.now += 1
        await node.look_up(own)
        borrowed = prompt(f"borrowed {number}", blocks // 40)
        peer.pool.on_lookup(Chain.of(other, borrowed))
        await cell.settle()
        await peer.save(borrowed, other)
        node.pool.on_lookup(Chain.of(other, borrowed))
        await cell.settle()
        node.read(borrowed, other)
        await cell.settle()
        await node.save(own)

    lost_blocks = sum(node.cached(Chain.of(node.namespace, own)).count(0) for own in prompts)
    assert lost_blocks == 0
