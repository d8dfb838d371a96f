"""The default limit of the pool, with full-size prompts on simulated links, in virtual time."""

from __future__ import annotations

import asyncio
import math
import os
from functools import partial

import pytest

from p2pkv.agent.peers.link_reads import Traffic
from p2pkv.agent.peers.link_watch import UNKNOWN_LINK_BYTES_PER_S
from p2pkv.agent.pool.limits import Limit
from p2pkv.agent.pool.link_share import QUEUE_S, TURN_S, Lane, LinkShare
from p2pkv.agent.pool.member import PoolMember
from p2pkv.agent.pool.throughput import PERIOD_S, Throughputs
from p2pkv.bench.sim.pool import Cell, leading
from p2pkv.index.chain import Chain
from p2pkv_benchmarks.sim import virtual_time

PROMPT_BLOCKS = 64
ARENA_PROMPTS = 64
OVERFLOW_PROMPTS = 30
ROUND_TRIP_S = 0.001


def steady_reads(now, bytes_per_s, request_s=0.1):
    """Return the counters of reads that never pause, because they always have two requests in flight."""
    request_bytes = int(bytes_per_s * request_s)
    return Traffic((2 + int(now / request_s)) * request_bytes, 2 * request_bytes)


class Rack(Cell):
    """Nodes whose moves take time on a link that reports no speed. Engines always read on the ``reading`` nodes."""

    def __init__(self, link, *, block_bytes=16 << 20, nodes=2, reading=(), fixed_rate=None):
        super().__init__(nodes, ARENA_PROMPTS * PROMPT_BLOCKS, block_bytes=block_bytes)
        self.link = link
        self.block_bytes = block_bytes
        self.used_s = 0.0
        self.read_share = 1.0
        self.request_s = 0.1
        for node in self.nodes:
            traffic = self._traffic if node.number in reading else lambda _: Traffic()
            node.intake._fetch = partial(self._transfer, node.intake._fetch)
            node.pool = PoolMember(
                store=node.store,
                placement=node.placement,
                peers=node,
                intake=node.intake,
                enabled=True,
                bytes_per_s=fixed_rate,
                link=LinkShare(lambda: UNKNOWN_LINK_BYTES_PER_S, traffic, self.clock),
            )
        self.stats = self.nodes[0].pool.stats

    def clock(self):
        try:
            return asyncio.get_running_loop().time()
        except RuntimeError:  # the nodes are built before the virtual time begins
            return 0.0

    def _traffic(self, ignored_bytes):
        traffic = steady_reads(self.clock(), self.read_share * self.link, self.request_s)
        traffic.total_bytes += int(self.used_s * self.link)
        return traffic

    async def settle(self):
        await asyncio.sleep(1e-6)

    async def _transfer(self, fetch, namespace, hashes, *arguments):
        link_s = len(hashes) * self.block_bytes / self.link
        await asyncio.sleep(ROUND_TRIP_S + link_s)
        self.used_s += link_s
        await fetch(namespace, hashes, *arguments)

    def overflow(self, share):
        """Save at a share of the link's speed. Return the overflow's usable fraction, and the link's used one."""
        return virtual_time.run(self._overflow(share))

    async def _overflow(self, share):
        busy = self.nodes[0]
        prompts = [[os.urandom(8) for _ in range(PROMPT_BLOCKS)] for _ in range(ARENA_PROMPTS + OVERFLOW_PROMPTS)]
        for number, prompt in enumerate(prompts):
            await busy.look_up(prompt)
            await busy.save(prompt)
            if number >= ARENA_PROMPTS - 6:
                await asyncio.sleep(PROMPT_BLOCKS * self.block_bytes / (share * self.link))
        await busy.pool.stop()
        usable_blocks = sum(leading(busy.cached(Chain.of(busy.namespace, prompt))) for prompt in prompts)
        return (usable_blocks / PROMPT_BLOCKS - ARENA_PROMPTS) / OVERFLOW_PROMPTS, self.used_s / self.clock()

    def counted(self):
        """Return the fraction of the overflow that was counted as throttled."""
        return self.stats.throttled_bytes / (OVERFLOW_PROMPTS * PROMPT_BLOCKS * self.block_bytes)


LINKS = [(12.5e6, 64 << 10), (125e6, 16 << 20), (11.5e9, 4 << 20), (11.5e9, 16 << 20), (100e9, 64 << 20)]


@pytest.mark.parametrize(("link", "block_bytes"), LINKS)
def test_overflow_survives_on_an_idle_link_of_unknown_speed(link, block_bytes):
    rack = Rack(link, block_bytes=block_bytes)
    kept, _ = rack.overflow(0.4)
    assert kept == 1
    assert not rack.stats.throttled


@pytest.mark.parametrize(("link", "block_bytes"), LINKS)
def test_pool_leaves_headroom_and_counts_what_that_loses(link, block_bytes):
    rack = Rack(link, block_bytes=block_bytes)
    kept, used = rack.overflow(1.5)
    assert 0.5 < used < 0.75
    assert set(rack.stats.throttled) == {Limit.LINK}
    assert rack.counted() == pytest.approx(1 - kept, abs=0.15)


@pytest.mark.parametrize("reading", [[0], [1], [0, 1]])
def test_pool_yields_at_either_end_without_starving(reading, caplog):
    rack = Rack(11.5e9, reading=reading)
    kept, used = rack.overflow(0.4)
    assert 0.01 < used < 0.05
    assert set(rack.stats.throttled) == {Limit.READS}
    assert rack.counted() == pytest.approx(1 - kept, abs=0.15)
    assert caplog.text.count("yield to engines' reads") == 1


@pytest.mark.parametrize("request_s", [0.002, 0.1], ids=["small hits", "slow disk"])
@pytest.mark.parametrize("reading", [[0], [1], [0, 1]])
def test_overflow_survives_beside_reads_that_use_little_of_the_link(reading, request_s):
    rack = Rack(11.5e9, reading=reading)
    rack.read_share = 0.15
    rack.request_s = request_s
    kept, _ = rack.overflow(0.35)
    assert kept > 0.9


@pytest.mark.parametrize("read_share", [0.3, 0.5, 0.7])
def test_reads_come_out_of_the_pools_share(read_share):
    rack = Rack(11.5e9, reading=[0])
    rack.read_share = read_share
    _, used = rack.overflow(0.7)
    assert 0.5 < used + read_share < 0.8


def test_read_that_only_its_lease_shows_claims_the_link_for_as_long_as_its_bytes_need():
    async def run():
        clock = asyncio.get_running_loop().time
        lane = Lane(lambda: 1e9, lambda _: Traffic(reading_bytes=200_000_000), clock)
        await lane.wait(1, 100_000_000)
        assert 0.2 < clock() < 0.35

    virtual_time.run(run())


def test_prompts_go_to_the_peer_whose_link_is_idle():
    kept, _ = Rack(11.5e9, nodes=5, reading=[1, 2, 4]).overflow(0.4)
    assert kept == 1


@pytest.mark.parametrize("share", [0.001, 0.01, 0.1, 0.8])
def test_fixed_rate_neither_yields_nor_adapts_and_counts_its_losses(share):
    rack = Rack(11.5e9, reading=[0, 1], fixed_rate=share * 11.5e9)
    kept, used = rack.overflow(1.2)
    assert used == pytest.approx(share, rel=0.15, abs=0.005)
    assert rack.counted() == pytest.approx(1 - kept, abs=0.15)
    assert rack.stats.throttled.most_common(1)[0][0] is Limit.SETTING


def test_evictions_without_a_peer_are_not_blamed_on_a_limit():
    rack = Rack(11.5e9, nodes=1, fixed_rate=1e6)
    rack.overflow(1.0)
    assert not rack.stats.throttled


@pytest.mark.parametrize(("reads_end_at", "granted"), [(0.1, 100), (math.inf, 11)])
def test_queue_resumes_when_reads_end_and_is_bounded_if_they_do_not(reads_end_at, granted):
    async def run():
        clock = asyncio.get_running_loop().time
        lane = Lane(lambda: 1e9, lambda _: steady_reads(clock(), 1e9) if clock() < reads_end_at else Traffic(), clock)
        turns = await asyncio.gather(*(lane.wait(node, 20_000_000) for node in range(100)))
        assert sum(turn.granted for turn in turns) == granted
        assert 2.9 < clock() < QUEUE_S + TURN_S

    virtual_time.run(run())


def test_throughput_follows_a_path_that_has_slowed_and_ignores_small_transfers():
    throughputs = Throughputs(lambda: 5.0)
    throughputs.record(1, 4096, 1.0, now=0)
    assert throughputs.bytes_per_s(1) == 5.0
    for period, (size, expected) in enumerate([(10**10, 1e10), (10**8, 1e10), (10**8, 1e8)]):
        throughputs.record(1, size, 1.0, now=period * PERIOD_S)
        assert throughputs.bytes_per_s(1) == expected
    assert throughputs.bytes_per_s(2) == 1e8  # in a large cell, most moves go to an unmeasured peer
