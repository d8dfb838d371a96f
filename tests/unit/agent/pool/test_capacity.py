"""A working set of 80 % of a simulated cell's memory stays cached, wherever and however concurrently it is used."""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Iterator

import pytest

from p2pkv.bench.sim.pool import block_hashes
from p2pkv.bench.trace import Request
from p2pkv.store.base import PAGE_BYTES
from p2pkv_benchmarks.sim import virtual_time
from p2pkv_benchmarks.sim.pools import TimedCell

LENGTH = 128


@pytest.mark.parametrize(
    ("nodes", "per_node", "first_at", "in_flight"),
    [(2, 16, 2, 16), (2, 16, 2, 32), (2, 16, 1, 32), (2, 16, 1, 1), (4, 12, 2, 16)],
)
def test_working_set_has_no_capacity_misses(nodes: int, per_node: int, first_at: int, in_flight: int) -> None:
    """Documents arrive at ``first_at`` of the nodes. Each later request asks a random node a new question about one."""
    rng, documents = random.Random(7), range(1, 1 + int(0.8 * nodes * per_node))

    async def client(cell: TimedCell, requests: Iterator[int], busy: int) -> int:
        missed = 0
        for document in requests:
            chain = block_hashes(Request(0, [*range(1_000 * document, 1_000 * document + LENGTH), rng.getrandbits(60)]))
            node = cell.nodes[rng.randrange(busy)]
            found = await node.look_up(chain)
            await asyncio.sleep(rng.random())  # in the engine's queue
            node.read(chain[:found])
            await asyncio.sleep(rng.random())
            await node.save(chain[found:])
            missed += LENGTH - found
        return missed

    async def play() -> int:
        cell = TimedCell(nodes, per_node * LENGTH, pooled=True, seed=1, block_bytes=PAGE_BYTES, bytes_per_s=math.inf)
        first, again = iter(documents), iter([*rng.choices(documents, k=150), *documents])
        await asyncio.gather(*(client(cell, first, first_at) for _ in range(in_flight)))
        return sum(await asyncio.gather(*(client(cell, again, nodes) for _ in range(in_flight))))

    assert virtual_time.run(play()) == 0
