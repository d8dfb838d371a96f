"""A simulated pool yields to LRU when the order that it has learned does not suit the traffic."""

import asyncio
import itertools
import math
import random
from statistics import fmean

import pytest

from p2pkv.store.base import PAGE_BYTES
from p2pkv_benchmarks.sim import virtual_time
from p2pkv_benchmarks.sim.pools import TimedCell

NODES = 4


def sessions(rng, system, lengths, pause):
    """Return the prompts, as segment numbers, of interleaved sessions that fill the pool one and a half times."""
    made, numbers, distinct = [], itertools.count(system), 0
    while distinct < 6_144:
        chain, now, turns = list(range(system)), 0.0, []
        for added in itertools.takewhile(lambda added, chain=chain: len(chain) + added <= 192, lengths()):
            chain += itertools.islice(numbers, added)
            turns.append((now, list(chain)))
            now, distinct = now + pause(), distinct + added
        made.append(turns)
    window = 2 * fmean(turns[-1][0] for turns in made if len(turns) > 1)
    starts = [rng.uniform(0, window) for _ in made]
    return [c for _, c in sorted((start + at, c) for start, turns in zip(starts, made, strict=True) for at, c in turns)]


def phases(rng):
    """Yield the content, concurrency and prompts of agents, chats, new documents, and questions about those."""

    def agent():
        return [rng.randint(32, 80), *(rng.randint(2, 8) for _ in range(rng.randint(3, 11)))]

    def chat():
        yield rng.randint(16, 80)
        while rng.random() < 0.45:
            yield rng.randint(8, 32)

    yield "agents", 4, sessions(rng, 16, agent, lambda: rng.lognormvariate(0, 1))
    yield "chats", 4, sessions(rng, 4, chat, lambda: rng.expovariate(1))
    yield "documents", 4, (documents := [range(128 * each, 128 * (each + 1)) for each in range(20)])
    yield "documents", 16, rng.choices(documents, k=96)


async def missed_document_blocks(seed):
    """Play all phases, with eight segments to a block, and return the misses of the last."""
    cell = TimedCell(NODES, 512 // NODES, pooled=True, seed=seed, block_bytes=PAGE_BYTES, bytes_per_s=math.inf)
    engines = itertools.cycle([(node, asyncio.Lock()) for node in cell.nodes])

    async def client(content, chains):
        missed = 0
        for segments, (node, busy) in zip(chains, engines, strict=False):
            chain = [f"{seed}/{content}/{each}".encode() for each in segments[7::8]]
            async with busy:
                found = await node.look_up(chain)
                node.read(chain[:found])
                await asyncio.sleep(0.1 + 0.07 * (len(chain) - found))
                await node.save(chain[found:])
            missed += len(chain) - found
        return missed

    for content, concurrency, prompts in phases(random.Random(seed)):
        chains = iter(prompts)
        missed = sum(await asyncio.gather(*(client(content, chains) for _ in range(concurrency))))
    return missed


@pytest.mark.long
def test_new_documents_displace_chats_that_have_ended():
    """The pool misses 3 % of the blocks. If it kept the learned order, it would miss 6 %."""
    stored = 6 * 20 * 16
    assert sum(virtual_time.run(missed_document_blocks(seed)) for seed in range(6)) < 0.04 * stored
