"""Tests of the index budget between real peer networks."""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncIterator

import msgspec
import pytest

from p2pkv.index.budget import EXACT, SHARE_MAX
from p2pkv.index.hashing import pack_keys
from p2pkv.types import Tier
from p2pkv.wire.peer import Address, NodeMetadata
from tests.unit.gossip.network import Node


@contextlib.asynccontextmanager
async def running(number: int, seed: Node | None = None, budget: str = "4GiB") -> AsyncIterator[Node]:
    card = NodeMetadata(number, 1, Address("", 0), "", "", [], [])
    node = Node(card, seeds=(seed.address,) if seed else (), index_budget=budget, silence_ms=60_000)
    await node.net.start()
    try:
        yield node
    finally:
        await node.net.stop()


def store(node: Node, keys: range) -> None:
    node.log.record(keys, Tier.SSD, time.monotonic())
    node.index.apply(0, pack_keys(keys), Tier.SSD)


@pytest.mark.long
async def test_node_above_the_entry_limit_stays_visible() -> None:
    blocks = SHARE_MAX + 100_000
    async with running(7) as owner:
        store(owner, range(blocks))
        while owner.log.poll(time.monotonic(), deltas_max=4_096):  # too many to publish at the gossip rate
            pass
        store(owner, range(blocks, blocks + 100))  # tells the network how far the log is
        async with running(8, owner) as peer:
            await peer.until(lambda: peer.index.reach(pack_keys(range(1_000)), infer=True) > 990, 120)
            assert blocks // 2 < peer.net.peers()[0].entries <= SHARE_MAX
            assert not peer.net.stats().get("snapshots_refused")


async def test_peer_with_a_small_budget_makes_the_owner_sample_until_it_leaves() -> None:
    keys = range(20_000)
    async with running(7) as owner, running(8, owner) as other:
        store(owner, keys)
        await other.until(lambda: other.keys_of(owner) == set(keys))
        async with running(9, owner, "64KiB") as small:
            await small.until(lambda: small.index.reach(pack_keys(keys), infer=True) > 19_800)
            assert small.index.stats().memory_bytes <= 64 << 10
        await other.until(lambda: other.keys_of(owner) == set(keys) and not other.index.sampled_nodes)
        assert owner.log.sampling == EXACT


async def test_peer_that_cannot_sample_does_not_break_the_budget() -> None:
    async with running(7) as owner:
        owner.net._budget.tick = lambda peers, now: None  # type: ignore[method-assign]
        owner.net._budget.updated = lambda card: card  # type: ignore[method-assign]
        owner.net.set_card(msgspec.structs.replace(owner.net.card, index_room=0))
        store(owner, range(20_000))
        async with running(8, owner, "64KiB") as small:
            await small.until(lambda: bool(small.net.stats().get("over_quota")))
            assert small.index.stats().memory_bytes <= 64 << 10
