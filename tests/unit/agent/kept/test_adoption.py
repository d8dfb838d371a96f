"""Real agents on the test's event loop adopt a real keeper's memory, or start cold."""

import asyncio
import os
import socket
from functools import partial
from unittest.mock import AsyncMock

import pytest

from p2pkv.agent.diagnostics.kept import kept_findings
from p2pkv.agent.kept.runs import CRASHES_MAX, Cause
from p2pkv.agent.peers.transports import Transports
from p2pkv.agent.placement import arena_pressure
from p2pkv.agent.tiers.bundle import Tiers
from p2pkv.client import AgentClient
from p2pkv.config.settings import Disk, Peer, Retention
from p2pkv.errors import ConfigError, TransportUnavailable
from p2pkv.gossip.identity import Identity
from p2pkv.index.chain import Chain
from tests.cluster.agents import until
from tests.cluster.keepers import keeper_thread
from tests.unit.agent.nodes import ARENA_BLOCKS, BLOCK, BLUE, RED

HOUR_MS = 3_600_000


@pytest.fixture
def kept(start, tmp_path):
    with keeper_thread() as path:
        yield partial(start, keeper=path, state_dir=str(tmp_path / "state"))


def cause(node):
    return (cold := node.plane.tiers.adoption.cold) and cold.cause


def findings(node):
    return [each.name for each in kept_findings(node.plane.tiers.adoption, 0)]


async def stopped_with_blocks(node):
    keys = await node.put(8)
    await node.stop()
    return keys


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ({"tenants": ["blue"]}, {"tenants": ["blue", "red"]}, None),
        ({"tenants": ["blue", "red"]}, {"tenants": ["red"]}, Cause.SETTINGS),
        ({}, {"tenants": ["blue"]}, Cause.SETTINGS),
        ({}, {"peer": Peer(port=0, cell="other")}, Cause.SETTINGS),
    ],
)
async def test_changed_settings(kept, caplog, before, after, expected):
    keys = await stopped_with_blocks(await kept(**before))
    caplog.clear()
    node = await kept(**after)
    assert (cause(node), node.has(keys)) == (expected, 0 if expected else 8)
    assert caplog.text.count("cold start") == findings(node).count("cold-start") == bool(expected)


async def test_agent_without_the_keeper_makes_the_memory_stale(kept):
    keys = await stopped_with_blocks(await kept())
    await (await kept(keeper="")).stop()
    node = await kept()
    assert (cause(node), node.has(keys)) == (Cause.STALE, 0)
    node.plane.identity.renew(50)
    keys = await stopped_with_blocks(node)
    assert (await kept()).has(keys) == 8


async def test_death_right_after_taking_an_epoch_changes_nothing(kept, tmp_path):
    keys = await stopped_with_blocks(await kept())
    Identity.load(str(tmp_path / "state"), with_keeper=True).close()
    node = await kept()
    assert node.has(keys) == 8
    await node.stop()
    for with_keeper in (False, True):
        Identity.load(str(tmp_path / "state"), with_keeper=with_keeper).close()
    assert cause(await kept()) is Cause.STALE


async def test_only_crashes_count_towards_a_cold_start(kept, monkeypatch):
    keys = await stopped_with_blocks(await kept())
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for _ in range(CRASHES_MAX):
            with pytest.raises(ConfigError):
                await kept(peer=Peer(port=taken.getsockname()[1]))
    for crashes, expected in (CRASHES_MAX - 1, (None, 8)), (CRASHES_MAX, (Cause.CRASHES, 0)):
        with monkeypatch.context() as patch:
            patch.setattr(Tiers, "recover", lambda *_: 1 / 0)
            for _ in range(crashes):
                with pytest.raises(ZeroDivisionError):
                    await kept()
        node = await kept()
        assert (cause(node), node.has(keys)) == expected
        await node.stop()


@pytest.mark.parametrize("error", [TransportUnavailable("NIXL cannot run"), OSError("too many open files")])
async def test_starts_that_the_host_fails_do_not_cost_the_memory(kept, monkeypatch, error):
    keys = await stopped_with_blocks(await kept())
    with monkeypatch.context() as patch:
        patch.setattr(Transports, "start", AsyncMock(side_effect=error))
        for _ in range(CRASHES_MAX):
            with pytest.raises(type(error)):
                await kept()
    assert (await kept()).has(keys) == 8


@pytest.mark.parametrize(
    "name", ["run", "layouts", "slots", "eviction", "retention", "prompts.0", "deletions", "checkpoints"]
)
async def test_file_with_an_unknown_format(kept, name):
    node = await kept()
    with os.fdopen(os.dup(node.plane.tiers.adoption.memory.file(name)), "rb") as file:
        keys = await stopped_with_blocks(node)
        os.pwrite(file.fileno(), b"\x63", 8)
    node = await kept()
    cold, warm = (Cause.UNREADABLE, 0, ["cold-start"]), (None, 8, ["memory-not-kept"])
    assert (cause(node), node.has(keys), findings(node)) == (cold if name in ("run", "layouts", "slots") else warm)
    keys = await stopped_with_blocks(node)
    node = await kept()
    assert (node.has(keys), findings(node)) == (8, [])


async def test_layouts_tenants_and_prompt_order_are_resumed(kept):
    node, other = await kept(), BLUE.replace(block_tokens=32)
    await node.put(8, other)
    node.plane.tiers.blocks.layouts.adopt(RED)
    keys = await stopped_with_blocks(node)
    node = await kept()
    tiers = node.plane.tiers
    assert set(node.network.card.layouts) == {BLUE, RED, other} and tiers.store.stats().blocks_live == 16
    assert tiers.blocks.layouts.serves("blue") and not tiers.blocks.layouts.serves("red")
    assert tiers.prompts.complete(Chain.of(BLUE.namespace, keys[-1:])).hashes == keys


async def test_lowered_quota_evicts_the_oldest_blocks_that_are_not_retained(kept, monkeypatch):
    monkeypatch.setattr(arena_pressure, "CATCH_UP_BLOCKS", 8)
    node = await kept()
    other, retained = await node.put(20, RED), await node.put(10)
    await node.plane.retention.retain(BLUE, retained, "lease", HOUR_MS)
    old, new = await node.put(40), await node.put(20)
    await node.stop()
    node = await kept(quotas=[f"blue={35 * BLOCK}"])
    await until(lambda: node.plane.store.count(BLUE.namespace) == 35)
    assert [node.has(other, RED), node.has(retained), node.has(old[:5]), node.has(new)] == [20, 10, 5, 20]


async def test_lease_beyond_a_lowered_limit_ends(kept):
    node = await kept()
    fits, exceeds = await node.put(4), await node.put(40)
    for name, keys in ("fits", fits), ("exceeds", exceeds):
        await node.plane.retention.retain(BLUE, keys, name, HOUR_MS)
    await node.stop()
    node = await kept(retention=Retention(share="2%"))
    await until(lambda: node.plane.retention.refused)
    for _ in range(5):
        await node.put(ARENA_BLOCKS // 4)
    assert (node.has(fits), node.has(exceeds), len(node.plane.retention.table)) == (4, 0, 1)


async def test_lease_survives_a_restart_after_another_tenant_has_arrived(kept):
    node = await kept()
    keys = await node.put(100)  # more than half of retention.share
    await node.plane.retention.retain(BLUE, keys, "lease", HOUR_MS)
    await node.put(1, RED)
    await node.stop()
    retention = (await kept()).plane.retention
    await until(lambda: retention.refused or retention.guard.used_bytes())
    assert all(retention.guard.protected(BLUE.namespace, keys))


async def test_lease_survives_the_pause_of_a_replaced_disk_at_startup(kept, start, tmp_path):
    node = await kept(disk=Disk(path=(str(tmp_path / "old"),), capacity="64MiB", stop_s=0))
    keys = await node.put(200)  # more than the arena's retention.share
    await node.plane.retention.retain(BLUE, keys, "lease", HOUR_MS)
    await node.sees(await start())  # the next run writes nothing until it has this peer's deletions
    await node.stop()
    node = await kept(disk=Disk(path=(str(tmp_path / "new"),), capacity="64MiB", stop_s=0))
    retention = node.plane.retention
    await until(lambda: retention.refused or all(retention.guard.protected(BLUE.namespace, keys)))
    assert not retention.refused, retention.last_refusal


async def test_adopted_blocks_are_demoted_and_retained_on_a_new_disk(kept, tmp_path, monkeypatch):
    monkeypatch.setattr("p2pkv.keeper.room.UNMAP_S", 0)  # a disk tier maps the old arena until this process exits
    node = await kept()
    cold, retained, _ = await node.put(10), await node.put(10), await node.put(40)
    await node.plane.retention.retain(BLUE, retained, "lease", HOUR_MS)
    await node.stop()
    disk = Disk(path=(str(tmp_path / "disk"),), capacity="64MiB", write="all", stop_s=0)
    node = await kept(disk=disk)
    await until(lambda: all(node.plane.tiers.lower.disk.store.present(BLUE.namespace, cold + retained)))
    await node.stop()
    node = await kept(disk=disk, tenants=["blue"])
    assert cause(node) is Cause.SETTINGS
    await until(lambda: all(node.plane.retention.guard.protected(BLUE.namespace, retained)))


async def test_holds_across_restarts_cannot_fence_the_whole_arena(kept):
    def hold(keys):
        with AgentClient(str(node.config.socket_path)) as client:
            return client.open(BLUE).hold(keys, deadline_ms=60_000)

    node, holds = await kept(), []
    for count in 240, 240, 100:
        holds.append(await asyncio.to_thread(hold, await node.put(count)))
        await node.stop()
        node = await kept()
    assert [sum(block is not None for block in each.blocks) for each in holds] == [240, 144, 0]
    assert node.has(await node.put(ARENA_BLOCKS // 4)) == ARENA_BLOCKS // 4
    assert [each.name for each in kept_findings(node.plane.tiers.adoption, 60)] == ["memory-fenced"]


async def test_deleted_block_of_a_lease_is_not_fetched_again(kept):
    node = await kept()
    keys = await node.put(4)
    await node.plane.retention.retain(BLUE, keys, "lease", HOUR_MS)
    node.plane.store.delete_range(BLUE.namespace, [keys[-1]])
    await node.stop()
    guard = (await kept()).plane.retention.guard
    await until(guard.used_bytes)
    assert guard.used_bytes() == 3 * BLOCK


async def test_drain_waits_for_a_restarting_peer(kept, start, caplog):
    caplog.set_level("INFO")
    node, peer = await start(), await kept(tenants=["blue"])
    keys = await node.put(8)
    await node.sees(peer)
    await peer.stop()
    await until(lambda: not node.network.live_with("keeper"))
    await node.plane.retention.retain(BLUE, keys[:2], "lease", HOUR_MS)
    draining = asyncio.create_task(node.drain())
    await until(lambda: "no peer took over" in caplog.text)
    peer = await kept(tenants=["blue"])
    state = await draining
    assert (peer.has(keys), state.left_behind, state.leases_left, state.refused) == (8, {}, 0, 0)


STATE = BLUE.replace(group=1, window_tokens=1)


async def serve_hybrid(node, keys):
    def serve():
        with AgentClient(str(node.config.socket_path)) as client:
            attention, states = client.open(BLUE), client.open(STATE)
            attention.match(keys, deadline_ms=HOUR_MS // 60)
            for cache, stored in (attention, keys), (states, keys[-1:]):
                assert all(cache.put(stored, [bytes(BLOCK)] * len(stored), deadline_ms=HOUR_MS // 60))

    await asyncio.to_thread(serve)


def checkpoints(node):
    return [each.anchor.hashes[0] for each in node.plane.placement.eviction.pool_advisor.checkpoints if each.windows]


async def test_adopted_checkpoints_stay_as_long_as_their_prompt(kept):
    node, keys = await kept(), [os.urandom(16) for _ in range(12)]
    for end in 10, 11, 12:  # the last turn replaces the first one's checkpoint
        await serve_hybrid(node, keys[:end])
    for _ in range(2):
        await node.stop()
        node = await kept()
    await until(lambda: node.plane.placement.eviction.pool_advisor)
    assert checkpoints(node) == keys[-2:]
    for _ in range(20):
        await node.put(ARENA_BLOCKS // 16)
        node.plane.placement.eviction.on_lookup(Chain.of(BLUE.namespace, keys))
    assert (node.has(keys), node.has(keys, STATE)) == (12, 2)


async def test_checkpoint_of_a_request_during_the_adoption_is_recorded(kept, monkeypatch):
    await serve_hybrid(node := await kept(), [b"old" * 8])
    await node.stop()
    with monkeypatch.context() as patch:
        patch.setattr("p2pkv.agent.kept.checkpoints.STEP_CHECKPOINTS", 0)
        await serve_hybrid(node := await kept(), [b"new" * 8])
    await until(lambda: not node.plane.placement.eviction.restoring and checkpoints(node) == [b"old" * 8, b"new" * 8])
