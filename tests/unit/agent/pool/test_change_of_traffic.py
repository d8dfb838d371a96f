"""A simulated pool yields to LRU when the order that it has learned does not suit the traffic."""

import asyncio
import itertools
import math

import pytest

from p2pkv.bench.fleet.workloads import Shape, phases
from p2pkv.bench.sim import virtual_time
from p2pkv.bench.sim.pool import TimedCell
from p2pkv.store.base import PAGE_BYTES

NODES = 4


async def missed_document_blocks(seed):
    """Play the fleet benchmark's agents, chats and documents, with eight segments to a block."""
    cell = TimedCell(NODES, 512 // NODES, pooled=True, seed=seed, block_bytes=PAGE_BYTES, bytes_per_s=math.inf)
    engines = itertools.cycle([(node, asyncio.Lock()) for node in cell.nodes])

    async def client(content, chains):
        missed = 0
        for segments, (node, busy) in zip(chains, engines, strict=False):
            chain = [f"{content}{each}".encode() for each in segments[7::8]]
            async with busy:
                found = await node.look_up(chain)
                node.read(chain[:found])
                await asyncio.sleep(0.1 + 0.07 * (len(chain) - found))
                await node.save(chain[found:])
            missed += len(chain) - found
        return missed

    missed = {}
    for phase in phases(Shape(seed=seed, runs=1)):
        chains = iter(phase.chains)
        clients = [client(phase.content, chains) for _ in range(phase.concurrency)]
        missed[phase.workload] = sum(await asyncio.gather(*clients))
    return missed["long-16"]


@pytest.mark.long
def test_new_documents_displace_chats_that_have_ended():
    """The pool misses 3 % of the blocks. If it kept the learned order, it would miss 6 %."""
    stored = 6 * 20 * 16
    assert sum(virtual_time.run(missed_document_blocks(seed)) for seed in range(6)) < 0.04 * stored
