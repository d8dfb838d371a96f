"""Which checkpoints of earlier turns stay, on simulated nodes that run the agent's store, policy and pool code."""

import pytest

from p2pkv.agent.placement import superseded
from p2pkv.index.chain import Chain
from p2pkv_benchmarks.sim.pools import HybridCell
from tests.unit.agent.pool.conversations import BLOCKS, hashes, prompt
from tests.unit.agent.pool.hybrid_nodes import (
    CHAT,
    STATE,
    STATES,
    WINDOWS,
    advisor,
    chat_on_full_node,
    kept,
    serve,
    short_of_memory,
    sweep,
)


def queued_blocks(node):
    return advisor(node).room(node.namespace).queued


async def flush_queued(cell):
    """Fill the first node's free memory, and evict what is queued."""
    node = cell.nodes[0]
    room = advisor(node).room(node.namespace)
    node.put(hashes(range(900_000, 900_000 + room.free + room.queued)))
    await cell.settle()


@pytest.mark.parametrize(("layouts", "last"), [(STATES, [50]), (WINDOWS, [49, 50])], ids=["states", "windows"])
async def test_short_memory_keeps_only_the_last_checkpoint(layouts, last):
    cell = short_of_memory(HybridCell(1, BLOCKS, layouts))
    for end in 30, 40, 49, 50:
        await serve(cell, CHAT[:end])
    assert kept(cell.nodes[0], layouts[0]) == last
    await flush_queued(cell)
    assert await serve(cell, CHAT[:60]) == 50
    assert await serve(cell, CHAT[:35] + prompt(2, 5)) == 0


async def test_ample_memory_evicts_older_blocks_before_any_checkpoint():
    cell = HybridCell(1, BLOCKS, STATES)
    for end in range(10, 31):
        await serve(cell, CHAT[:end])
    assert queued_blocks(cell.nodes[0]) == 0
    await flush_queued(cell)
    assert await serve(cell, CHAT[:17] + prompt(2, 5)) == 17


async def test_checkpoint_stays_until_a_later_one_exists():
    cell = short_of_memory(HybridCell(1, BLOCKS, STATES))
    node = cell.nodes[0]
    await serve(cell, CHAT[:30])
    node.pool.on_lookup(Chain.of(node.namespace, hashes(CHAT[:40])))
    await cell.settle()
    for layout in STATES[:-1]:
        assert 30 in kept(node, STATE)
        await node.save(hashes(CHAT[39:40]), layout.namespace)
    assert kept(node, STATE) == [40]


async def test_regenerated_answer_hits_while_memory_is_short():
    cell = short_of_memory(HybridCell(1, BLOCKS, STATES))
    for end in 30, 40:
        await serve(cell, CHAT[:end])
    await flush_queued(cell)
    assert [await serve(cell, CHAT[:40]) for _ in range(2)] == [40, 40]
    assert await serve(cell, CHAT[:50]) == 40


async def test_system_prompt_of_a_peer_becomes_a_branch_at_its_second_use():
    cell = short_of_memory(HybridCell(2, BLOCKS, STATES))
    await serve(cell, CHAT[:8], 1)
    for name in 2, 3:
        assert await serve(cell, CHAT[:8] + prompt(name, 5)) == 8
    assert kept(cell.nodes[0], STATE) == [8]


@pytest.mark.parametrize(("continuation", "stay"), [(CHAT[20:30], [30]), (prompt(2, 10), [20])], ids=["rest", "fork"])
async def test_rest_of_a_partly_evicted_prompt_is_no_branch(continuation, stay):
    cell = short_of_memory(HybridCell(1, BLOCKS, STATES))
    node = cell.nodes[0]
    await serve(cell, CHAT[:30])
    node.store.delete_range(node.namespace, hashes(CHAT[20:30]))
    advisor(node).checkpoints.evict(next(iter(advisor(node).checkpoints)))
    await flush_queued(cell)
    assert await serve(cell, CHAT[:20] + continuation) == 0
    assert kept(node, STATE) == stay


async def test_end_of_an_answer_without_a_checkpoint_is_no_branch():
    cell = short_of_memory(HybridCell(1, BLOCKS, STATES))
    node = cell.nodes[0]
    for end in 10, 20, 30:
        await serve(cell, CHAT[:end])
        await node.save(hashes(CHAT[end : end + 2]), node.namespace)
    assert await serve(cell, CHAT[:40]) == 30
    assert kept(node, STATE) == [40]


@pytest.mark.parametrize("reader", [0, 1], ids=["same node", "another node"])
async def test_document_after_a_shared_system_prompt_is_a_branch(reader):
    cell = short_of_memory(HybridCell(2, BLOCKS, STATES))
    for name in 2, 3:
        await serve(cell, CHAT[:8] + prompt(name, 5))
    assert await serve(cell, CHAT[:20] + prompt(4, 5)) == 8
    assert await serve(cell, CHAT[:20] + prompt(5, 5), reader) == 8
    assert 20 in kept(cell.nodes[reader], STATE)


async def test_frequent_edits_get_their_checkpoints_back_and_lose_them_when_they_end(monkeypatch):
    monkeypatch.setattr(superseded, "RECENT_CHECKPOINTS", 4)
    cell = short_of_memory(HybridCell(1, 2 * BLOCKS, STATES))

    async def edit_last_turn(name):
        history = prompt(name, 30)
        for end in 20, 30:
            await serve(cell, history[:end])
        await flush_queued(cell)
        return await serve(cell, history[:25] + prompt(100 + name, 5))

    assert [await edit_last_turn(name) for name in (11, 12, 13)] == [0, 20, 20]
    for end in range(10, 25):
        await serve(cell, CHAT[:end])
    assert kept(cell.nodes[0], STATE) == [24]


async def test_home_drops_a_checkpoint_when_the_reader_hands_over_a_later_one():
    cell = short_of_memory(await chat_on_full_node())
    for end in 40, 50:
        assert await serve(cell, CHAT[:end], 1) == end - 10
        await sweep(cell)
    assert kept(cell.nodes[0], STATE) == [50]
