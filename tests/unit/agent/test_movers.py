"""Every background mover against every check of the node that receives its blocks."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from p2pkv.config import Disk
from p2pkv.errors import Busy
from p2pkv.index.hashing import index_keys
from p2pkv.wire.engine import Warm
from p2pkv.wire.peer import Prepare, Prepared
from p2pkv.wire.pool import Collect, Collected, Offer, Offered
from p2pkv.wire.prefetch import BlocksPrefetched, PrefetchBlocks
from p2pkv.wire.retention import Grant, Granted
from tests.cluster.agents import until
from tests.unit.agent.nodes import ARENA_BLOCKS, BLOCK, BLUE, PATIENCE_S, RED, Node, Start

Mover = Callable[[Node, Node, list[bytes]], Awaitable[None]]
QUOTA = [f"blue={64 * BLOCK}"]


async def pool(sender: Node, receiver: Node, keys: list[bytes]) -> None:
    usage = [(len(keys), 1, len(keys), 1, 0.0, 0.0, True)]
    await sender.network.call(receiver.node, Offer(BLUE.namespace, keys, usage), Offered, PATIENCE_S)
    await sender.network.call(receiver.node, Collect(BLUE.namespace, keys), Collected, PATIENCE_S)


async def retention(sender: Node, receiver: Node, keys: list[bytes]) -> None:
    await sender.network.call(receiver.node, Grant(BLUE, keys, "lease", 600_000, 1), Granted, PATIENCE_S)
    await receiver.plane.retention.guard.wait_for_fetch(BLUE.namespace, PATIENCE_S)


async def drain(sender: Node, receiver: Node, keys: list[bytes]) -> None:
    await sender.drain()


async def replicate(sender: Node, receiver: Node, keys: list[bytes]) -> None:
    await sender.plane.prefetcher.replicate(BLUE.namespace, keys, [receiver.node])
    await until(lambda: not receiver.plane.prefetcher._replicating)


async def warm_up(sender: Node, receiver: Node, keys: list[bytes]) -> None:
    receiver.plane.warmup.warm(Warm(1 << 30, PATIENCE_S * 1000))
    await until(lambda: not receiver.plane.warmup.warm(Warm(0, 0)).running)


async def router_prefetch(sender: Node, receiver: Node, keys: list[bytes]) -> None:
    await sender.network.call(receiver.node, PrefetchBlocks(BLUE, keys), BlocksPrefetched, PATIENCE_S)


async def move(mover: Mover, sender: Node, receiver: Node, count: int) -> int:
    """Offer a new prompt of the blue tenant, and return how many blocks were written to the receiver's arena."""
    keys, before = await sender.put(count), receiver.plane.store.stats().commits_total
    await receiver.sees(sender, keys)
    await sender.sees(receiver)
    with contextlib.suppress(Busy):
        await mover(sender, receiver, keys)
    return receiver.plane.store.stats().commits_total - before


@pytest.mark.parametrize("check", ["none", "tenant by setting", "tenant by use", "quota", "draining", "room"])
@pytest.mark.parametrize("mover", [pool, retention, drain, replicate, warm_up, router_prefetch])
async def test_mover_obeys_check(start: Start, mover: Mover, check: str) -> None:
    sender = await start()
    match check:
        case "none":
            assert await move(mover, sender, await start(tenants=["blue"]), 32) == 32
        case "tenant by setting":
            assert await move(mover, sender, await start(tenants=["red"]), 32) == 0
        case "tenant by use":
            await (receiver := await start()).put(1, RED)
            assert await move(mover, sender, receiver, 32) == 0
        case "quota":
            own = await (receiver := await start(quotas=QUOTA)).put(48)
            whole_prompts_only = mover in (pool, retention)
            assert await move(mover, sender, receiver, 100) == (0 if whole_prompts_only else 16)
            assert receiver.has(own) == 48
        case "draining":
            await (receiver := await start()).put(1)
            receiver.state.begin_drain()
            assert await move(mover, sender, receiver, 32) == 0
        case "room":
            await (receiver := await start()).put(ARENA_BLOCKS)
            may_evict = mover in (drain, router_prefetch)
            assert await move(mover, sender, receiver, ARENA_BLOCKS) == (ARENA_BLOCKS // 4 if may_evict else 0)


@pytest.mark.parametrize("mover", [retention, router_prefetch])
async def test_tenants_own_demand_may_displace_part_of_a_full_quota(start: Start, mover: Mover) -> None:
    await (receiver := await start(quotas=QUOTA)).put(64)
    assert await move(mover, await start(), receiver, 16) == 16


@pytest.mark.parametrize(("mover", "moved"), [(warm_up, 8), (drain, 0)])
async def test_unassigned_node_takes_a_named_tenant_only_in_a_warm_up(start: Start, mover: Mover, moved: int) -> None:
    assert await move(mover, await start(), await start(), 8) == moved


async def test_warmed_node_serves_only_its_engines_tenants_once_it_has_engines(start: Start) -> None:
    sender, receiver = await start(), await start()
    assert await move(warm_up, sender, receiver, 8) == 8
    await receiver.put(1, RED)
    assert await move(pool, sender, receiver, 8) == 0


async def test_warm_up_takes_larger_steps_on_a_fast_link(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.agent.prefetch.warmup.STEP_BYTES_MIN", BLOCK)
    monkeypatch.setattr("p2pkv.agent.prefetch.warmup.STEP_S", 64 * PATIENCE_S)
    sender = await start()
    assert await move(warm_up, sender, await start(), 64) == 64
    assert sender.plane.transfers.transports.server.gets < 16


async def test_warm_up_reports_a_full_quota_and_continues_with_other_tenants(start: Start) -> None:
    sender, receiver = await start(), await start(quotas=[f"red={4 * BLOCK}"])
    await sender.put(8, RED)
    assert await move(warm_up, sender, receiver, 8) == 4 + 8
    assert "store.quotas is used up for red" in receiver.plane.warmup.warm(Warm(0, 0)).why


async def test_engines_prefetch_beyond_the_quota_keeps_the_start_of_the_prompt(start: Start) -> None:
    sender, receiver = await start(), await start(quotas=QUOTA)
    await receiver.put(1)
    await receiver.sees(sender, keys := await sender.put(200))
    await receiver.plane.prefetcher.prefetch(BLUE.namespace, keys, PATIENCE_S)
    assert receiver.has(keys[:64]) == 64


async def test_blocks_of_a_former_tenant_stay_on_disk(start: Start, tmp_path: Path) -> None:
    disk = Disk(path=(str(tmp_path),), capacity="64MiB")
    keys = await (before := await start(disk=disk)).put(4)
    await before.stop()
    after, reader = await start(disk=disk, tenants=["red"]), await start()
    assert after.plane.tiers.lower.disk.store.count(BLUE.namespace) == 4
    await reader.sees(after)
    await reader.network.call(after.node, Prepare(BLUE.namespace, keys, 60_000), Prepared, PATIENCE_S)
    assert not after.has(keys)
    assert not any(after.plane.index.contains_any(index_keys(BLUE.namespace, keys)))
