"""Pages under a hash from inside a block, on simulated nodes that run the agent's store, policy and pool code."""

from p2pkv.index.chain import Chain
from p2pkv.store.eviction.checkpoints import TAILS_MAX
from p2pkv.wire.engine import Tail
from p2pkv_benchmarks.sim.pools import HybridCell
from tests.unit.agent.pool.conversations import BLOCKS, hashes, prompt
from tests.unit.agent.pool.hybrid_nodes import CHAT, STATE, STATES, advisor, chat_on_full_node, serve, sweep

PARTIAL = b"partial!" * 4


async def leave_partial(node, tails, blocks, partial=PARTIAL, resumed=None):
    """Report and save the pages of a prompt that ends after some whole blocks of the chat."""
    tail = Tail(partial, (node.namespace, hashes(CHAT)[blocks - 1]), resumed)
    for layout in STATES:
        tails.on_report(layout.namespace, tail, is_windowed=bool(layout.window_tokens))
        await node.save([partial], layout.namespace)


def keeps(node, partial):
    return 1 in advisor(node).tracks(Chain.of(STATE.namespace, [partial]))


def owners(cell, layout):
    return [1 in node.store.core.owned(layout.namespace, [PARTIAL]) for node in cell.nodes]


async def test_partial_pages_are_forwarded_with_their_prompt():
    cell = HybridCell(2, BLOCKS, STATES)
    await serve(cell, CHAT[:30])
    await leave_partial(cell.nodes[0], cell.nodes[0].placement.tails, 30)
    for name in range(35):
        await serve(cell, prompt(1_000 + name, 20))
    assert [owners(cell, layout) for layout in STATES] == [[False, True]] * len(STATES)


async def test_reader_hands_its_partial_pages_to_the_home():
    cell = await chat_on_full_node()
    await serve(cell, CHAT[:40], 1)
    await leave_partial(cell.nodes[1], cell.nodes[1].placement.tails, 40)
    await sweep(cell)
    assert [owners(cell, layout) for layout in STATES] == [[True, False]] * len(STATES)


async def test_checkpoint_keeps_the_ends_of_its_latest_prompts_until_they_continue():
    cell = HybridCell(1, BLOCKS, STATES)
    node = cell.nodes[0]
    tails = node.placement.tails
    await serve(cell, CHAT[:30])
    ends = [bytes([number]) * 32 for number in range(TAILS_MAX + 1)]
    for end in ends:
        await leave_partial(node, tails, 30, end)
    await leave_partial(node, tails, 30, resumed=ends[-1])
    await serve(cell, CHAT[:30])
    assert [end for end in [*ends, PARTIAL] if keeps(node, end)] == [*ends[1:-1], PARTIAL]
