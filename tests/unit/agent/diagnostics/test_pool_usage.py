"""The nodes' parts add up to the distinct bytes of a cell."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import msgspec
import pytest

from p2pkv.agent.diagnostics.pool_usage import distinct_fraction
from p2pkv.agent.tiers.arena_sample import SAMPLE_MAX, ArenaSample
from p2pkv.cli.ops.top import pool_lines
from p2pkv.index._core import split_sample
from p2pkv.index.hashing import index_keys, pack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.monitor.cluster_stats import STATS_MAX_AGE_S, StatsSample
from p2pkv.monitor.pool_summary import FEATURE, summarize_pool
from p2pkv.store.dram import DramStore
from p2pkv.types import Layout, Tier
from p2pkv.wire.peer import OBSERVER, Address, NodeMetadata, NodeStats, PoolUsage

SMALL, LARGE = (
    Layout(model=f"m{size}", revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=size)
    for size in (4 << 10, 4 << 20)
)


def hashes(names: Iterable[int]) -> list[bytes]:
    return [name.to_bytes(16, "little") for name in names]


class Node:
    """A store and its sample."""

    def __init__(self, capacity_bytes: int = 1 << 30) -> None:
        self.store = DramStore(capacity_bytes)
        self.sample = ArenaSample(self.store)

    def put(self, layout: Layout, names: Iterable[int]) -> None:
        slots, _ = self.store.reserve_range(self.store.register(layout), hashes(names), 0.0)
        self.store.commit_range(slots, bytes(16 * len(slots)), 0.0)

    def publish(self) -> None:
        changes = self.store.take_changes()
        assert changes is not None
        self.sample.on_changes(changes)


@pytest.mark.parametrize("stride", [1.0, 50.0])
@pytest.mark.parametrize("replicated", [SMALL, LARGE])
async def test_parts_add_up_with_two_block_sizes_and_a_replicated_prefix(replicated: Layout, stride: float) -> None:
    nodes, counts = [Node(64 << 30) for _ in range(4)], {SMALL: 40_000, LARGE: 40 * int(stride)}
    for number, node in enumerate(nodes):
        for layout, count in counts.items():
            first = 0 if layout is replicated else number * count
            node.put(layout, range(first, first + count))
        node.publish()
    total = 0.0
    for node in nodes:
        index = PrefixIndex()
        for slot, peer in enumerate([each for each in nodes if each is not node], 1):
            index.apply(slot, split_sample(peer.store.core.index_keys(), stride)[0], Tier.DRAM)
        total += node.store.stats().live_bytes * await distinct_fraction(index, node.sample.weights(stride), [1, 2, 3])
    exact = sum(count * layout.block_bytes * (1 if layout is replicated else 4) for layout, count in counts.items())
    assert total == pytest.approx(exact, rel=0.06)


def test_sample_is_bounded_and_follows_evictions() -> None:
    node = Node(10_000 * SMALL.block_bytes)
    for first in range(0, 50_000, 500):
        node.put(SMALL, range(first, first + 500))
        node.publish()
        assert len(node.sample.weights()) <= SAMPLE_MAX
    weights = node.sample.weights()
    assert weights.keys() <= set(node.store.index_keys())
    assert sum(weights.values()) == pytest.approx(node.store.stats().live_bytes, rel=0.15)


def test_sample_is_complete_again_after_the_arena_was_emptied() -> None:
    node = Node()
    node.put(SMALL, range(20_000))
    node.publish()
    node.store.drop_namespace(SMALL.namespace)
    node.publish()
    node.put(SMALL, range(10))
    node.publish()
    assert list(node.sample.weights().values()) == [SMALL.block_bytes] * 10


@pytest.mark.parametrize(
    ("own", "peers", "fraction"),
    [
        (Tier.DRAM, [Tier.SSD, Tier.SHARED], 1),
        (Tier.DRAM, [Tier.HBM, Tier.DRAM], 1 / 2),
        (Tier.HBM, [Tier.HBM, Tier.DRAM], 0),
        (Tier.HBM, [Tier.HBM, Tier.HBM], 1 / 3),
        (Tier.DRAM, [Tier.DRAM] * 999, 1 / 1_000),
    ],
)
async def test_only_copies_in_arenas_count(own: Tier, peers: list[Tier], fraction: float) -> None:
    index = PrefixIndex()
    for slot, tier in enumerate([own, *peers]):
        index.apply(slot, pack_keys([7]), tier)
    assert await distinct_fraction(index, {7: 4096.0}, range(1, 1 + len(peers))) == pytest.approx(fraction)


async def test_event_loop_runs_between_peers() -> None:
    index = PrefixIndex()
    index.apply(1, index_keys(1, hashes([1])), Tier.DRAM)
    task, turns = asyncio.create_task(distinct_fraction(index, {7: 1.0}, range(1, 101))), 0
    while not task.done():
        turns += 1
        await asyncio.sleep(0)
    assert turns >= 100


def test_summary_extrapolates_missing_reports() -> None:
    features = [[FEATURE]] * 4 + [[OBSERVER]]
    cards = [NodeMetadata(n, 1, Address("", 0), "", "", [], [], features=each) for n, each in enumerate(features)]
    stats = NodeStats("", 0, 0, 0, 0, 0, 0, 0, 0, 0, [], pool=PoolUsage(300, 200, 10, 20, 5))
    ages = {0: 0.0, 1: 0.0, 2: STATS_MAX_AGE_S, 99: 0.0}  # node 3 has not reported, and node 99 has left
    summary = summarize_pool(cards, {node: StatsSample(stats, -age, []) for node, age in ages.items()}, 0.0)
    assert pool_lines(msgspec.structs.asdict(summary)) == [
        "800 B distinct of 1.2 KiB stored on 4 nodes, duplication 1.50",
        "moving 20 B/s; 40 B forwarded, 80 B returned",
        "extrapolated from the 2 of 4 nodes that have reported",
    ]
