"""Drains between real agents: what peers confirm, and how leases and hot blocks share the time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from p2pkv.agent.ops import drain, drain_copies, drain_offers
from p2pkv.agent.ops.drain_advice import Obstacle
from p2pkv.agent.ops.drain_copies import OtherCopies
from p2pkv.agent.ops.types import DrainRequest
from p2pkv.agent.retention import service
from p2pkv.cli.ops.status import drain_progress, left_behind
from p2pkv.config import Disk
from p2pkv.errors import DeadlineExceeded, LayoutMismatch, OutOfSpace
from p2pkv.wire.hand_over import HandedOver, HandOver
from p2pkv.wire.retention import Grant, Granted
from tests.cluster.agents import until
from tests.unit.agent.nodes import BLOCK, BLUE, RED, Node, Start


async def leaving_with(start: Start, *peers: Node) -> tuple[Node, list[bytes]]:
    keys = await (leaving := await start()).put(32)
    for peer in peers:
        await leaving.sees(peer)
        await peer.sees(leaving, keys)
    return leaving, keys


@pytest.mark.parametrize("evicted", [0, 5])
async def test_count_follows_the_peers_replies_without_gossip(
    start: Start, monkeypatch: pytest.MonkeyPatch, evicted: int
) -> None:
    leaving, keys = await leaving_with(start, peer := await start(tenants=["blue"]))

    async def evict(copies: OtherCopies) -> bool:
        for key in keys[:evicted]:
            peer.plane.store.delete_range(BLUE.namespace, [key])
        return False

    monkeypatch.setattr(peer.plane.tiers.announcer, "_announce", lambda *_: None)
    monkeypatch.setattr(OtherCopies, "recheck", evict)
    state = await leaving.drain()
    assert (state.asked, state.came, state.left_behind.get("dram", 0)) == (32, 32 - evicted, evicted)
    assert state.advice[:1] == [Obstacle.NOT_KEPT] * bool(evicted)


async def test_blocks_that_one_peer_refuses_go_to_another(start: Start) -> None:
    peers = [await start(tenants=["blue"], quotas=[f"blue={blocks * BLOCK}"]) for blocks in (10, 20)]
    leaving, keys = await leaving_with(start, *peers)
    state = await leaving.drain()
    assert [peer.has(keys) for peer in peers] == [10, 20]
    assert (state.came, state.refused, state.left_behind) == (30, 2, {"dram": 2})


async def test_refusal_of_one_tenant_does_not_end_the_drain(start: Start) -> None:
    leaving, _ = await leaving_with(start, peer := await start(tenants=["red"]))
    keys = await leaving.put(8, RED)
    state = await leaving.drain()
    assert (peer.has(keys, RED), state.came, state.refused) == (8, 8, 32)


@pytest.mark.parametrize("fault", ["failed pull", "short response"])
async def test_faulty_peer_is_replaced(start: Start, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    await (preferred := await start()).put(1)
    leaving, keys = await leaving_with(start, preferred, other := await start(tenants=["blue"]))
    if fault == "failed pull":
        monkeypatch.setattr(preferred.plane.transfers.intake, "_fetch", lambda *_: asyncio.sleep(0))
    else:
        preferred.network.on(HandOver, lambda *_: HandedOver(b"\0"))
    assert (await leaving.drain()).why == drain.COMPLETE and other.has(keys) == 32


async def test_stalled_leases_hold_up_neither_other_leases_nor_hot_blocks(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "STALL_S", 3600)
    monkeypatch.setattr(drain, "LEASES_FIRST_SHARE", 0, raising=False)
    leaving, keys = await leaving_with(start, peer := await start(tenants=["blue"]))
    stalled = service.HAND_OVERS_MAX + 1
    for n in range(stalled + 1):
        await leaving.plane.retention.retain(BLUE, [keys[n]], str(n), 600_000)
    peer.network.on(Grant, lambda _, grant: Granted(bytes([grant.lease_id == str(stalled)]), grant.ttl_ms))
    leaving.ops.drain.apply(DrainRequest(within_s=600))
    await until(lambda: peer.has(keys) == 32 and leaving.plane.retention.leases_left() == stalled)


def time_out(monkeypatch: pytest.MonkeyPatch, leaving: Node, peer: Node, when: Callable[[int], bool]) -> list[HandOver]:
    """Make offers to a peer time out, given the number of earlier timeouts. Return the list of those offers."""
    call, failed = leaving.network.call, list[HandOver]()

    async def faulty(node: int, request: Any, *arguments: Any) -> Any:
        if node == peer.node and isinstance(request, HandOver) and when(len(failed)):
            failed.append(request)
            raise DeadlineExceeded("peer did not answer in time")
        return await call(node, request, *arguments)

    monkeypatch.setattr(leaving.network, "call", faulty)
    return failed


async def test_frozen_peer_costs_one_timeout_for_all_layouts(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    leaving, frozen, other = await start(), await start(), await start(tenants=["blue"])
    for model in "abcd":
        for node in leaving, frozen:
            await node.put(1, BLUE.replace(model=model))
    for peer in frozen, other:
        await leaving.sees(peer)
        await peer.sees(leaving)
    timeouts = time_out(monkeypatch, leaving, frozen, lambda _: True)
    assert ((await leaving.drain()).came, len(timeouts)) == (4, 1)


@pytest.mark.parametrize(("timeouts", "taken"), [(1, 32), (2, 8)])
async def test_peer_that_has_taken_blocks_may_miss_one_response(
    start: Start, monkeypatch: pytest.MonkeyPatch, timeouts: int, taken: int
) -> None:
    monkeypatch.setattr(drain_offers, "BATCH_BLOCKS", 8)
    leaving, keys = await leaving_with(start, peer := await start(tenants=["blue"]))
    time_out(monkeypatch, leaving, peer, lambda earlier: peer.has(keys) > 0 and earlier < timeouts)
    assert (await leaving.drain()).came == taken


async def test_peer_that_died_after_it_was_chosen_is_not_called(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    leaving, _ = await leaving_with(start, await start(tenants=["blue"]))
    monkeypatch.setattr(leaving.network, "supports", lambda *_: False)
    assert (await leaving.drain()).refused == 32


async def test_peer_keeps_the_order_of_the_blocks(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drain_offers, "BATCH_BLOCKS", 8)
    monkeypatch.setattr(drain_copies, "STEP_BLOCKS", 12)
    leaving, keys = await leaving_with(start, peer := await start(tenants=["blue"]))
    await leaving.drain()
    assert peer.plane.store.hot_page(BLUE.namespace, 32).keys == keys


async def test_beginning_on_disk_goes_before_the_end_in_memory(start: Start, tmp_path: Path) -> None:
    peer = await start(tenants=["blue"], quotas=[f"blue={20 * BLOCK}"])
    leaving = await start(disk=Disk(path=(str(tmp_path),), capacity="64MiB", write="through"))
    keys, blocks = await leaving.put(32), leaving.plane.tiers.blocks
    await until(lambda: all(blocks.lower.disk.store.present(BLUE.namespace, keys)))
    for key in keys[:16]:
        leaving.plane.store.delete_range(BLUE.namespace, [key])
    blocks.publish()
    await leaving.sees(peer)
    await peer.sees(leaving, keys)
    await leaving.drain()
    assert peer.has(keys[:20]) == 20


async def test_summary_counts_the_blocks_that_no_peer_accepts(start: Start) -> None:
    node = await start()
    await node.put(40)
    state = msgspec.to_builtins(await node.drain())
    assert "handed over 0 of 40 blocks" in drain_progress(state) and "--within" not in str(left_behind(state))
    assert Obstacle.NO_PEER in left_behind(state) and "room" not in str(left_behind(state))


@pytest.mark.parametrize(
    "name", ["TENANT", "NO_ROOM", "DRAINING", "SILENT", "PULL_FAILED", "LAYOUT", "TOO_LARGE", "TIME", "TOP"]
)
async def test_advice_names_only_the_real_obstacle(start: Start, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    peer = await start(tenants=["red" if name == "TENANT" else "blue"], quotas=[f"blue={BLOCK}"] * (name == "NO_ROOM"))
    leaving, _ = await leaving_with(start, peer)

    def refuse(*_: object) -> HandedOver:
        raise LayoutMismatch("differs") if name == "LAYOUT" else OutOfSpace("a block of this layout does not fit")

    match name:
        case "DRAINING":
            await peer.drain()
        case "SILENT":
            time_out(monkeypatch, leaving, peer, lambda _: True)
        case "PULL_FAILED":
            monkeypatch.setattr(peer.plane.transfers.intake, "_fetch", lambda *_: asyncio.sleep(0))
        case "LAYOUT" | "TOO_LARGE":
            peer.network.on(HandOver, refuse)
        case "TIME":
            peer.network.on(HandOver, lambda *_: asyncio.Event().wait())
            leaving.ops.drain.apply(DrainRequest(within_s=0.01))
        case "TOP":
            leaving.ops.drain.apply(DrainRequest(top_bytes=BLOCK))
    reason, again = (await leaving.drain()).advice
    assert reason.startswith(Obstacle[name]) and "drain again" in again


async def test_repeated_drain_follows_the_peers(start: Start) -> None:
    leaving, keys = await leaving_with(start)
    assert (await leaving.drain()).left_behind == {"dram": 32}
    await leaving.sees(peer := await start(tenants=["blue"]))
    await peer.sees(leaving, keys)
    assert (await leaving.drain()).came == 32
    await peer.stop()
    await until(lambda: leaving.ops.drain.progress().why == drain.OUTDATED)
    await until(lambda: leaving.ops.drain.apply(DrainRequest(within_s=1)).can_go)
    assert leaving.ops.drain.progress().left_behind == {"dram": 32}
