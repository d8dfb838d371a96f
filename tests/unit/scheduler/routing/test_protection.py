"""Waiting requests keep their prefixes. The router and the agents' stores are real, and time is virtual."""

import asyncio
import itertools
import random

import pytest

from p2pkv.bench.sim.pool import block_hashes
from p2pkv.bench.trace import Request
from p2pkv.errors import InvalidArgument, PeerUnavailable
from p2pkv.index.hashing import index_keys
from p2pkv.scheduler.routing import protection
from p2pkv.scheduler.routing.protection import RENEW_S, TTL_MS, Protections
from p2pkv.wire.protect import Protect
from p2pkv_benchmarks.sim.pools import TimedCell
from tests.unit.scheduler.routing.virtual_time import in_virtual_time

BLOCKS = 400
PROMPT = 20


class Cell(TimedCell):
    def __init__(self, nodes=1):
        super().__init__(nodes, BLOCKS, pooled=True, seed=1, block_bytes=4096, bytes_per_s=1e9)
        self.protections, self._ids = Protections(self, lambda: nodes), itertools.count(1)

    async def store(self, at=0):
        request = Request(0.0, list(itertools.islice(self._ids, PROMPT)))
        await self.serve(request, at)
        await asyncio.sleep(0.5)
        return index_keys(self.nodes[0].namespace, block_hashes(request))

    async def turn_over(self):
        for number in range(3 * len(self.nodes) * BLOCKS // PROMPT):
            await self.store(number % len(self.nodes))


@pytest.mark.parametrize("nodes", [1, 3])
@in_virtual_time
async def test_prefix_stays_for_as_long_as_its_request_waits(nodes):
    cell = Cell(nodes)
    awaited, idle = await cell.store(), await cell.store()
    waiting = cell.protections.start(lambda: [awaited])
    await cell.turn_over()
    assert (cell.index.reach(awaited), cell.index.reach(idle)) == (PROMPT, 0)
    waiting.cancel()
    await cell.turn_over()
    assert (cell.index.reach(awaited), cell.protections.active) == (0, 0)


@in_virtual_time
async def test_prefix_is_taken_back_from_the_eviction_queue():
    cell = Cell()
    awaited, *_ = [await cell.store() for _ in range(BLOCKS // PROMPT - 1)]
    node = cell.nodes[0]
    advisor = node.eviction.pool_advisor
    assert advisor.tracked_depth(advisor.chain_of(awaited)) == 0
    cell.protections.start(lambda: [awaited])
    await asyncio.sleep(RENEW_S)
    await cell.turn_over()
    assert cell.index.reach(awaited) == PROMPT


@in_virtual_time
async def test_protecting_more_than_fits_refuses_no_store_and_leaks_no_block():
    cell, prompts, rng = Cell(), [], random.Random(1)
    for _ in range(2 * BLOCKS // PROMPT):
        prompts.append(await cell.store())
        assert cell.index.reach(prompts[-1]) == PROMPT
        for keys in prompts:
            await cell.protect(0, Protect(keys[: 8 * rng.randint(0, 2 * PROMPT)], TTL_MS))
    await cell.turn_over()
    assert 1 not in cell.index.contains_any(b"".join(prompts))


@in_virtual_time
async def test_malformed_keys_are_refused():
    with pytest.raises(InvalidArgument):
        await Cell().protect(0, Protect(b"odd", TTL_MS))


@in_virtual_time
async def test_failures_and_the_limit_are_counted(monkeypatch):
    async def fail(slot, request):
        raise PeerUnavailable("the agent is gone")

    monkeypatch.setattr(protection, "PROMPTS_MIN", 1)
    monkeypatch.setattr(protection, "PROMPTS_PER_ENGINE", 1)
    cell = Cell()
    cell.protect, keys = fail, await cell.store()
    first, _ = [cell.protections.start(lambda: [keys]) for _ in range(2)]
    await asyncio.sleep(RENEW_S)
    assert (cell.protections.active, cell.protections.failures) == (0, 2)
    first.cancel()
    await asyncio.sleep(RENEW_S)
    assert (cell.protections.active, cell.protections.failures) == (0, 3)


@pytest.mark.parametrize(("engines", "prompts", "protected"), [(1, 1, 512), (10, 1, 640), (10, 64, 10)])
@in_virtual_time
async def test_the_limit_grows_with_the_fleet_and_counts_prompts(engines, prompts, protected):
    cell = Cell()
    protections, keys = Protections(cell, lambda: engines), await cell.store()
    for _ in range(protected + 1):
        protections.start(lambda: [keys], prompts=prompts)
    await asyncio.sleep(RENEW_S)
    assert (protections.active, protections.failures) == (protected, 1)


@pytest.mark.parametrize(("blocks", "active", "failures"), [(None, 0, 0), (0, 0, 2), (1, 1, 2), (PROMPT, 1, 0)])
@in_virtual_time
async def test_the_metrics_follow_the_agents_responses(blocks, active, failures):
    cell = Cell()
    keys = await cell.store()
    cell.protections.start(lambda: [keys])
    cell.protections.start(lambda: [b"uncached"])
    await asyncio.sleep(RENEW_S)
    assert cell.protections.active == 1
    cell.protect = lambda *_: asyncio.sleep(0, blocks)
    await asyncio.sleep(2 * RENEW_S)
    assert (cell.protections.active, cell.protections.failures) == (active, failures)
