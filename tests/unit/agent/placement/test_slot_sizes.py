"""A hybrid model whose state and attention blocks differ in size, on a simulated node."""

import math

import pytest

from p2pkv.bench.sim import pool
from p2pkv.bench.sim.store_replay import LAYOUT
from p2pkv.store.base import PAGE_BYTES
from p2pkv.store.dram import DramStore
from p2pkv_benchmarks.sim.hybrid import with_states
from p2pkv_benchmarks.sim.pools import HybridCell
from tests.unit.agent.pool.hybrid_nodes import serve, short_of_memory

TURNS = 7


@pytest.mark.parametrize(
    ("extents", "extent_pages", "attention_pages", "state_pages"),
    [(64, 512, 48, 34), (128, 64, 10, 7), (128, 64, 7, 10), (256, 64, 33, 47), (256, 64, 62, 59)],
)
async def test_growing_conversations_that_fit_keep_hitting(
    monkeypatch, extents, extent_pages, attention_pages, state_pages
):
    extent_bytes = extent_pages * PAGE_BYTES
    store = DramStore(extents * extent_bytes, extent_bytes=extent_bytes, copy=lambda block, slot: None)
    attention = LAYOUT.replace(block_bytes=attention_pages * PAGE_BYTES)
    states = with_states(LAYOUT.replace(block_bytes=state_pages * PAGE_BYTES))[:-1]
    cell = HybridCell(0, 1, [*states, attention])
    monkeypatch.setattr(pool, "DramStore", lambda *_, **__: store)
    cell.nodes.append(pool.Node(cell, 0, 1, pooled=True, block_bytes=attention.block_bytes, bytes_per_s=math.inf))
    short_of_memory(cell)
    conversation_pages = TURNS * attention_pages + len(states) * state_pages
    conversations = int(0.8 * extents * extent_pages / conversation_pages)
    for turn in range(TURNS):
        hits = [await serve(cell, range(100 * each, 100 * each + turn + 1)) for each in range(1, conversations + 1)]
        assert hits == [turn] * conversations
    store.check_integrity()
