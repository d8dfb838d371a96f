"""Real agents know which traffic is an engine's read, and hold moves back for it."""

from __future__ import annotations

import asyncio
import time

import pytest

from p2pkv.agent.hbm.shared_leases import RankLeases, _Lease
from p2pkv.agent.pool import link_share, read_backlog
from p2pkv.index.chain import Chain
from p2pkv.wire.pages import RunLease
from p2pkv.wire.pool import Offer, Offered
from tests.cluster.agents import until
from tests.unit.agent.nodes import BLOCK, BLUE, PATIENCE_S


async def fetch(node, other, *, background=False):
    """Start a read that is stuck in the transport. Like the other kinds of reads, return a function that ends it."""
    keys = await other.put(4)
    await node.sees(other, keys)
    transport = node.plane.transfers.transports.tcp
    real_pull = transport.pull
    started = asyncio.Event()
    resumed = asyncio.Event()

    async def pull(request):
        if request.node == other.node:
            started.set()
            await resumed.wait()
        return await real_pull(request)

    transport.pull = pull
    chain = Chain.of(BLUE.namespace, keys)
    node.plane.transfers.fetcher.fetch(chain, PATIENCE_S, lambda _: None, background=background)
    await started.wait()
    return resumed.set


async def serve(node, other):
    store = node.plane.store
    held = store.pin_range(BLUE.namespace, await node.put(4), PATIENCE_S, time.monotonic(), other.node)
    return lambda: store.release(held.lease_id, time.monotonic())


async def read_pages(node, other):
    reads = node.plane.hbm.reads
    rank = RankLeases(reads)
    lease = RunLease.of(other.node, 1, "worker", [0], [0])
    _Lease(reads, BLUE.namespace, lease, PATIENCE_S, lambda: None, copies=1, page_bytes=BLOCK).enter(rank)
    return rank.close


async def serve_pages(node, other):
    traffic = node.plane.hbm.leases.traffic
    traffic.start_read(BLOCK)
    return lambda: traffic.end_read(BLOCK)


@pytest.fixture
async def nodes(start, monkeypatch):
    """A sender, a receiver and a third node. Moves get no part of a link on which engines read."""
    monkeypatch.setattr(link_share, "BUSY_SHARE", 1e-12)
    monkeypatch.setattr(link_share, "TURN_S", 10 * PATIENCE_S)
    monkeypatch.setattr(read_backlog, "DRAIN_SHARE", 0)
    started = [await start(tenants=["blue"]) for _ in range(3)]
    for node in started:
        await node.put(1)
    for node in started:
        for other in set(started) - {node}:
            await node.sees(other)
    return started


@pytest.mark.parametrize("at_sender", [True, False])
async def test_move_waits_for_each_kind_of_read(nodes, at_sender):
    sender, receiver, other = nodes
    node = sender if at_sender else receiver
    link = node.plane.pool.mover._link
    lane = link.outgoing if at_sender else link.incoming
    for start_read in fetch, serve, read_pages, serve_pages:
        end_read = await start_read(node, other)
        keys = await sender.put(8)
        offer = Offer(BLUE.namespace, keys, [(8, 1, 8, 1, 0.0, 0.0, True)])
        await sender.network.call(receiver.node, offer, Offered, PATIENCE_S)
        move = asyncio.create_task(sender.plane.pool.mover.move(receiver.node, BLUE.namespace, keys))
        await until(lambda move=move: lane.is_yielding or move.done())
        arrived_early = receiver.has(keys)
        end_read()
        assert await move == keys
        assert not arrived_early, start_read.__name__


async def test_background_traffic_is_not_a_read(nodes):
    node, partner, other = nodes
    link = node.plane.pool.mover._link
    end_fetch = await fetch(node, other, background=True)
    traffic = link.traffic(partner.node)
    end_fetch()
    assert traffic.total_bytes
    assert not traffic.reading_bytes

    end_lease = await serve(node, other)
    with link.sending(other.node, 4 * BLOCK):
        assert not link.traffic(partner.node).reading_bytes
    assert link.traffic(partner.node).reading_bytes
    end_lease()
