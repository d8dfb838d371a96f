"""Variants of the simulated cell of :mod:`p2pkv.bench.sim.pool`: with hybrid models, and with overlapping requests."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from p2pkv.agent.pool.moves import BATCH_BYTES
from p2pkv.bench.sim.pool import Cell, block_hashes
from p2pkv.bench.trace import Request
from p2pkv.index.chain import Chain
from p2pkv.store.base import slot_bytes_for
from p2pkv.types import Layout
from p2pkv_benchmarks.sim.hybrid import HybridRequest

SETTLE_S: Final = 1e-4
"""Virtual seconds that a :class:`TimedCell` allows for the background work that needs no bandwidth."""
MOVE_BLOCKS_MAX: Final = 8
"""Number of large blocks that a :class:`TimedCell` moves in one batch. An agent moves the largest ones singly, which
would take several times as long to simulate.
"""


class HybridCell(Cell):
    """A cell whose engines serve a model with the KV groups ``layouts``. See :mod:`.hybrid`."""

    def __init__(self, nodes: int, blocks: int, layouts: Sequence[Layout], *, pooled: bool = True) -> None:
        super().__init__(nodes, blocks, pooled=pooled)
        self._layouts = layouts
        self._opened: dict[int, list[int]] = {}  # the namespaces, for each node that has an engine

    async def serve(self, request: Request, at: int) -> int:
        """Replay a request on one node, and return the length in blocks of the prefix that it loads."""
        node, hybrid, self.now = self.nodes[at], HybridRequest(self._layouts, block_hashes(request)), request.at_s
        namespaces = self._opened[at] = self._opened.get(at) or list(map(node.layouts.open, self._layouts))
        for query in hybrid.queries():
            lookup = Chain.of(namespaces[query.group], query.hashes, query.runs[0].start)
            hybrid.record(query, node.cached(lookup))
            node.pool.on_lookup(lookup)
        await self.settle()
        for namespace, hashes in zip(namespaces, hybrid.loads(), strict=True):
            node.read(hashes, namespace)
        for namespace, hashes in zip(namespaces, hybrid.saves(hybrid.found), strict=True):
            await node.save(hashes, namespace)
        return hybrid.found


class TimedCell(Cell):
    """A cell that follows the clock of the running event loop, which should be virtual.

    Args:
        block_bytes: the size of a KV block.
        bytes_per_s: each node's ``pool.bandwidth``.
    """

    def __init__(
        self, nodes: int, blocks: int, *, pooled: bool, seed: int, block_bytes: int, bytes_per_s: float
    ) -> None:
        self._loop = asyncio.get_running_loop()
        scaled = slot_bytes_for(min(block_bytes, BATCH_BYTES // MOVE_BLOCKS_MAX))
        super().__init__(
            nodes, blocks, pooled=pooled, seed=seed, block_bytes=scaled, bytes_per_s=bytes_per_s * scaled / block_bytes
        )

    def clock(self) -> float:
        """Return the event loop's time."""
        return self._loop.time()

    async def settle(self) -> None:
        """Run the nodes' background work, except for moves that wait for bandwidth."""
        await asyncio.sleep(SETTLE_S)
