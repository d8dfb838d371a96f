"""Serves a hybrid model's prompts on simulated nodes, and reads what those keep."""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv.bench.sim.pool import Cell, Node
from p2pkv.bench.sim.store_replay import LAYOUT
from p2pkv.bench.trace import Request
from p2pkv.index.chain import Chain
from p2pkv.store.eviction.pooled import PooledAdvisor
from p2pkv.types import Layout
from p2pkv_benchmarks.sim.hybrid import with_states, with_window
from p2pkv_benchmarks.sim.pools import HybridCell
from tests.unit.agent.pool.conversations import BLOCKS, hashes, prompt

STATES, WINDOWS = with_states(LAYOUT), with_window(LAYOUT)
STATE, WINDOW = STATES[0], WINDOWS[0]
CHAT = prompt(1, 200)


def advisor(node: Node) -> PooledAdvisor:
    found = node.eviction.pooled(node.namespace)
    assert found is not None
    return found


def ends(flags: bytes) -> list[int]:
    return [at for at, flag in enumerate(flags, start=1) if flag]


def kept(node: Node, layout: Layout) -> list[int]:
    """Return the end positions of the chat's blocks that a node protects from eviction."""
    return ends(advisor(node).tracks(Chain.of(layout.namespace, hashes(CHAT))))


def owned(node: Node, layout: Layout) -> list[int]:
    return ends(node.store.core.owned(layout.namespace, hashes(CHAT)))


async def serve(cell: Cell, blocks: Sequence[int], at: int = 0) -> int:
    """Serve a prompt with these full blocks."""
    return await cell.serve(Request(cell.now + 0.01, [*blocks, 0]), at)


async def sweep(cell: Cell, after_s: float = 0) -> None:
    cell.now += after_s
    for node in cell.nodes:
        node.pool._checkpoints.on_blocks_stored(BLOCKS)
    await cell.settle()


def short_of_memory(cell: Cell) -> Cell:
    for node in cell.nodes:
        node.placement.shortage.resume()
    return cell


async def chat_on_full_node() -> Cell:
    """Return two full nodes, of which the first has the chat's first 30 blocks."""
    cell = HybridCell(2, BLOCKS, STATES)
    for name in range(50):
        await serve(cell, prompt(1_000 + name, 20), name % 2)
    await serve(cell, CHAT[:30])
    return cell
