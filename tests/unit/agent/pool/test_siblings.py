"""Forwarding for engines with several ranks or KV groups, over a link that is too slow for all prompts."""

import asyncio

import pytest

from p2pkv.index.chain import Chain
from p2pkv_benchmarks.sim import virtual_time
from p2pkv_benchmarks.sim.pools import TimedCell
from tests.unit.engine_shapes import SHAPES, blocks_of, hashes_of, hit_tokens, record

BLOCK_BYTES = 8 << 20
TOKENS = 3840
ARENA_PROMPTS = 12
PROMPTS = 32


async def prefill(cell, layouts, prompt):
    """Look up a prompt on the first node, and store it within a second."""
    node = cell.nodes[0]
    chains = [Chain.of(layout.namespace, hashes_of(layout, prompt, TOKENS)) for layout in layouts]
    record(node.pool.forwarder._rules._order, layouts, prompt, TOKENS)
    for chain in chains:
        node.pool.on_lookup(chain)
    await cell.settle()
    for step in range(10):
        for chain in chains:
            count = len(chain) // 10
            node.put(chain.hashes[step * count : (step + 1) * count], chain.namespace)
        await asyncio.sleep(0.1)


@pytest.mark.parametrize("shape", ["ranks", "groups"])
def test_forwarded_blocks_are_usable_prefixes_whose_order_the_peer_knows(shape):
    layouts = [layout.replace(block_bytes=BLOCK_BYTES) for layout in SHAPES[shape]]
    prompt_blocks = len(blocks_of(layouts, "any", TOKENS))

    async def scenario():
        rate = 0.3 * prompt_blocks * BLOCK_BYTES
        cell = TimedCell(
            2, ARENA_PROMPTS * prompt_blocks, pooled=True, seed=0, block_bytes=BLOCK_BYTES, bytes_per_s=rate
        )
        for node in cell.nodes:
            for layout in layouts:
                node.layouts.open(layout)
        for prompt in range(PROMPTS):
            await prefill(cell, layouts, prompt)
        await cell.nodes[0].pool.stop()
        return cell.nodes[1]

    peer = virtual_time.run(scenario())
    blocks = [block for prompt in range(PROMPTS) for block in blocks_of(layouts, prompt, TOKENS)]
    moved = {(namespace, key) for namespace, key in blocks if 1 in peer.store.present(namespace, [key])}
    usable_prompts = sum(hit_tokens(layouts, prompt, TOKENS, moved) for prompt in range(PROMPTS)) / TOKENS
    assert usable_prompts >= 0.85 * len(moved) / prompt_blocks >= 4
    assert all(Chain.of(namespace, [key]).unpacked[0] in peer.pool.forwarder._rules._order for namespace, key in moved)
