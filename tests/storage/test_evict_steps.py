"""The races and failures of a cell-wide eviction, on in-process agents."""

import asyncio
import threading
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from p2pkv.agent.ops import evict_steps
from p2pkv.agent.ops.evict import OperatorEviction
from p2pkv.errors import Busy, InvalidArgument
from p2pkv.gossip.joining import JoinFailure, UnmetSeed
from p2pkv.gossip.views import PeerState
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import index_keys
from p2pkv.types import Status
from p2pkv.wire.eviction import Evict, MissingNode, Selection, Step
from tests.cluster.agents import make_layout, until
from tests.cluster.tiers import objects
from tests.storage import cells
from tests.storage.stores import SIZE, SPACE, key
from tests.unit.agent import nodes
from tests.unit.store.single_blocks import put_unwritten

LAYOUT = make_layout(SIZE)
FIRST = Evict(7, Step.LOCAL, True, Selection(model=LAYOUT.model), False, "alice")
cell = cells.cell
start = nodes.start


@pytest.fixture
async def agent(cell):
    await cell.start(1)
    cell.agents[1].plane.tiers.blocks.layouts.open(LAYOUT)
    return cell.agents[1]


async def evict(agent, **selection):
    evictions = agent.ops.evictions
    return await evictions.result(evictions.start(Selection(**selection), "alice", dry_run=False), 60)


async def test_transfer_that_began_earlier_does_not_land(agent):
    store = agent.plane.store
    slots, _ = store.reserve_range(LAYOUT.namespace, [key(0)], 0.0)
    assert (await evict(agent)).state == "complete"
    assert slots.count == 1 and store.commit_range(slots, bytes(16), 0.0) == b"\0"


async def test_pull_in_flight_does_not_restore_an_evicted_prompt(start, monkeypatch):
    holder, reader = await start(), await start()
    await reader.sees(holder, keys := await holder.put(1))
    pull, pulling, resume = reader.transports.tcp.pull, asyncio.Event(), asyncio.Event()

    async def slow_pull(request):
        pulling.set()
        await asyncio.wait_for(resume.wait(), 60)
        return await pull(request)

    monkeypatch.setattr(reader.transports.tcp, "pull", slow_pull)
    monkeypatch.setattr(evict_steps, "RESPONSE_S", 0.1)
    namespace = reader.plane.tiers.blocks.layouts.open(nodes.BLUE)
    fetching = reader.plane.transfers.fetcher.fetch(Chain.of(namespace, keys), 60, lambda *_: None)
    await until(pulling.is_set)
    request = Evict(7, Step.LOCAL, True, Selection(prompt=[(nodes.BLUE, index_keys(namespace, keys))]), False, "alice")
    while not (await reader.ops.evictions._steps.handle(reader.plane.node, request)).done:
        resume.set()
    resume.set()
    await fetching
    assert not reader.has(keys)


async def test_fence_covers_the_selection_until_the_coordinator_falls_silent(agent, monkeypatch):
    steps, store = agent.ops.evictions._steps, agent.plane.store
    with pytest.raises(InvalidArgument, match="only an agent"):
        await steps.handle(99, FIRST)
    await steps.handle(1, FIRST)
    opened_later, other = store.register(LAYOUT.replace(tenant="blue")), store.register(LAYOUT.replace(model="other"))
    assert store.reserve_range(LAYOUT.namespace, [key(0)], 0.0)[0].count == 0
    assert store.reserve_range(opened_later, [key(0)], 0.0)[1] == bytes([Status.MISS])
    assert not store.is_fenced(other)
    monkeypatch.setattr(evict_steps, "ABANDON_S", 0.0)
    await steps.handle(1, FIRST)
    await until(lambda: not store.is_fenced(LAYOUT.namespace))
    with pytest.raises(Busy, match="lost contact"):
        await steps.handle(1, Evict(7, Step.FINISH, False, FIRST.selection, False, "alice"))


async def test_upload_in_flight_at_a_peer_is_evicted_too(cell, agent, monkeypatch):
    tier = await cell.start(2)
    await until(lambda: agent.network.supports(2, "evict"))
    blocks, uploading, resume = cell.agents[2].plane.tiers.blocks, threading.Event(), threading.Event()
    write = tier.store.objects.write

    def slow_write(name, head, body, still_good):
        if name.endswith(key(0).hex()):
            uploading.set()
            resume.wait(60)
        return write(name, head, body, lambda: True)

    monkeypatch.setattr(tier.store.objects, "write", slow_write)
    put_unwritten(blocks.store, blocks.layouts.open(LAYOUT), [key(0)])
    tier.demotion.write_now(LAYOUT.namespace, [key(0)])
    await until(uploading.is_set)
    blocks.store.delete_range(LAYOUT.namespace, [key(0)])
    job = agent.ops.evictions.start(Selection(), "alice", dry_run=False)
    state = (await agent.ops.evictions.result(job, 0.3)).state
    resume.set()
    result = await agent.ops.evictions.result(job, 60)
    assert (state, result.state, result.blocks, objects(Path(cell.url))) == ("running", "complete", 1, 0)


async def test_shared_blocks_without_a_layout_are_reported_or_evicted(cell, agent):
    await cell.write(agent.plane.tiers.lower.shared, range(3))
    [node] = (await evict(agent, tenant="blue")).unconfirmed
    assert f"by namespace: {SPACE:016x}" in node.reason
    assert (await evict(agent)).spared == [f"{SPACE:016x} (unknown model)"]
    assert ((await evict(agent, namespace=SPACE)).blocks, objects(Path(cell.url))) == (3, 0)


@pytest.mark.parametrize("logged", [True, False])
async def test_node_that_stopped_before_the_coordinator_joined_is_left_to_the_log(cell, agent, monkeypatch, logged):
    await cell.start(2)
    await until(lambda: agent.network.supports(2, "evict"))
    await cell.agents.pop(2).stop()
    await until(lambda: agent.network.peer(2).state is PeerState.LEFT)
    await cell.start(3)
    if not logged:
        monkeypatch.setattr(cell.agents[3].plane.deletions, "publish", AsyncMock(side_effect=Busy("overloaded")))
    result = await evict(cell.agents[3])
    assert (result.confirmed, [int(each.node, 16) for each in result.unconfirmed]) == (2, [] if logged else [2])


async def test_seed_is_unconfirmed_only_if_it_runs(agent, monkeypatch):
    seeds = [UnmetSeed(why.name, why, 0) for why in (JoinFailure.REFUSED, JoinFailure.SILENT, JoinFailure.KEY)]
    monkeypatch.setattr(agent.network, "unmet_seeds", lambda: seeds)
    result = await evict(agent)
    assert [each.address for each in result.unconfirmed] == ["KEY"]
    assert "knows no other agent" in result.remains[0]


async def test_node_whose_caches_were_not_listed_is_unconfirmed(agent):
    job = agent.ops.evictions.start(Selection(), "alice", dry_run=False, unsearched=[MissingNode(1, "", "", "timeout")])
    result = await agent.ops.evictions.result(job, 60)
    assert (result.state, result.confirmed) == ("incomplete", 0)


async def test_retained_blocks_that_are_gone_free_their_share_at_once(agent, monkeypatch):
    blocks, guard = agent.plane.tiers.blocks, agent.plane.retention.guard
    monkeypatch.setattr(guard, "tick", lambda: None)
    put_unwritten(blocks.store, LAYOUT.namespace, [key(0)])
    await agent.plane.retention.retain(LAYOUT, [key(0)], "old", 3_600_000)
    guard.capacity_bytes = guard.used_bytes()
    await OperatorEviction(agent.plane, dry_run=False).evict_namespaces([LAYOUT.namespace])
    put_unwritten(blocks.store, LAYOUT.namespace, [key(1)])
    assert (await agent.plane.retention.retain(LAYOUT, [key(1)], "new", 3_600_000)).blocks == 1
