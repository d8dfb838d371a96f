"""Late saves on real agents with a disk tier or shared storage, where an engine's crash must lose nothing more."""

import asyncio
import contextlib
import time
from asyncio import to_thread
from unittest.mock import patch

import pytest

from p2pkv.agent.placement.copies import Reason
from p2pkv.config import Disk, Shared, Store
from p2pkv.index.chain import Chain
from p2pkv.store.eviction.advisor import ARRIVAL_TIMEOUT_S
from p2pkv.wire.pool import Claim
from tests.cluster.agents import until
from tests.cluster.blocks import new_keys
from tests.pages.engine import LAYOUT
from tests.pages.late_engine import LateEngine
from tests.unit.agent.nodes import start  # noqa: F401

pytestmark = pytest.mark.cluster
NAMESPACE = LAYOUT.namespace
ARENA = Store(capacity="4MiB", extent="1MiB", prefault="0")
PAGES = range(8)


class Replica:
    def __init__(self, node, engine):
        self.node = node
        self.engine = engine
        self.blocks = node.plane.tiers.blocks

    async def serve(self, keys, pages=None):
        await to_thread(self.engine.look_up, keys)
        await to_thread(self.engine.prefill, pages or range(len(keys)), keys)
        await until(lambda: not self.node.plane.pool.busy)
        return keys

    def reasons(self, keys):
        return set(self.node.plane.store.core.reasons(NAMESPACE, keys))

    def needed(self, keys):
        return sum(self.node.plane.store.core.needed(NAMESPACE, keys))

    def written(self, keys, tier):
        return sum(getattr(self.blocks.lower, tier).store.present(NAMESPACE, keys))

    def evict(self, keys):
        self.blocks.store.delete_range(NAMESPACE, keys)
        self.blocks.publish()


@pytest.fixture
async def replica(start, tmp_path_factory):  # noqa: F811
    engines = []
    storage = tmp_path_factory.mktemp("shared")

    async def started(*, disk=None, shared=None, disk_capacity="64MiB", is_short=True):
        sections = {}
        if disk:
            sections["disk"] = Disk(path=(str(tmp_path_factory.mktemp("disk")),), capacity=disk_capacity, write=disk)
        if shared:
            sections["shared"] = Shared(url=str(storage), write=shared)
        node = await start(store=ARENA, **sections)
        engines.append(await to_thread(LateEngine, str(node.config.socket_path), is_short=is_short))
        return Replica(node, engines[-1])

    yield started
    await asyncio.gather(*(to_thread(engine.close) for engine in engines))


@contextlib.contextmanager
def writes_held(tier):
    with patch.object(tier.demotion, "_accepts_writes", lambda: False):
        yield
    tier.demotion.resume()


@pytest.mark.parametrize("tier", ["disk", "shared"])
async def test_copy_of_a_page_is_needed_until_it_is_written_and_after_the_page_expires(replica, tier):
    home = await replica(**{tier: "all"})
    keys = new_keys(8)
    with writes_held(getattr(home.blocks.lower, tier)):
        await home.serve(keys)
        await until(lambda: home.needed(keys) == 8)
        await to_thread(home.engine.look_up, keys)
        await until(lambda: not home.node.plane.pool.busy and not home.node.plane.placement.eviction.busy)
        assert home.needed(keys) == 8
    await until(lambda: home.reasons(keys) == {Reason.PAGES})
    assert home.written(keys, tier) == 8

    home.evict(keys[4:])
    await to_thread(home.engine.report, PAGES)
    assert home.needed(keys) == 8


async def test_tier_that_writes_through_gets_a_block_before_its_copy_goes(replica):
    home = await replica(disk="all", shared="through")
    keys = new_keys(8)
    with writes_held(home.blocks.lower.shared):
        await home.serve(keys)
        await until(lambda: home.written(keys, "disk") == 8 and not home.blocks.lower.disk.demotion.waiting)
        assert home.needed(keys) == 8
    await until(lambda: home.reasons(keys) == {Reason.PAGES})
    assert home.written(keys, "shared") == 8


@pytest.mark.parametrize("tier", ["disk", "shared"])
async def test_policy_reused_keeps_a_prompt_in_the_arena_until_its_next_turn(replica, tier):
    home = await replica(**{tier: "reused"})
    keys = await home.serve(new_keys(8))
    await until(lambda: home.needed(keys) == 8 and not getattr(home.blocks.lower, tier).demotion.waiting)
    assert home.written(keys, tier) == 0
    await to_thread(home.engine.look_up, new_keys(2), keys)
    await until(lambda: home.reasons(keys) == {Reason.PAGES})
    assert home.written(keys, tier) == 8


async def test_crash_of_an_engine_loses_no_written_block_and_is_no_warning(replica, monkeypatch):
    home = await replica(disk="all")
    counted = []
    monkeypatch.setattr("p2pkv.agent.hbm.late_saves.RETURN_S", 0)
    monkeypatch.setattr(home.node.plane.hbm.dropped_saves, "add", lambda *counts: counted.append(counts))
    keys = await home.serve(new_keys(8))
    await until(lambda: home.reasons(keys) == {Reason.PAGES})
    home.evict(keys)
    await to_thread(home.engine.crash)
    await until(lambda: ("engine_gone", 0) in counted)
    assert not any(blocks for _, blocks in counted)
    assert sum(home.blocks.present(NAMESPACE, keys)) == 8


async def claim(home, claimant, keys, answer):
    """Let a prompt reach its home's arena, and then serve its next turn on the other node."""
    await to_thread(home.engine.flush)
    last = Chain.of(NAMESPACE, keys[-1:]).keys
    await until(lambda: claimant.node.plane.tiers.holders.peers_holding(last))
    await claimant.serve(keys + answer)
    assert claimant.node.plane.pool.stats.claimed_prompts == 1
    assert home.needed(keys) == 0


@pytest.fixture
async def pair(replica):
    home = await replica(disk="all")
    claimant = await replica(disk="all")
    await home.node.sees(claimant.node)
    return home, claimant


@pytest.mark.parametrize("is_written", [True, False])
async def test_claimed_prompt_reaches_exactly_one_disk(pair, is_written):
    home, claimant = pair
    keys = new_keys(8)
    answer = new_keys(2)
    with contextlib.nullcontext() if is_written else writes_held(home.blocks.lower.disk):
        await home.serve(keys)
        await until(lambda: home.reasons(keys) == {Reason.PAGES} if is_written else home.needed(keys) == 8)
        await claim(home, claimant, keys, answer)
        await until(lambda: claimant.written(answer, "disk") == 2)
        await until(lambda: claimant.written(keys, "disk") == (0 if is_written else 8))
    await until(lambda: not home.blocks.lower.disk.demotion.waiting and not claimant.blocks.lower.disk.demotion.waiting)
    assert home.written(keys, "disk") + claimant.written(keys, "disk") == 8


@pytest.mark.parametrize("end", ["timeout", "too many claims", "another home"])
async def test_writes_wait_for_a_claim_only_until_it_is_dropped(pair, monkeypatch, end):
    home, claimant = pair
    keys = await home.serve(new_keys(8))
    prompt = Chain.of(NAMESPACE, keys)
    plane = claimant.node.plane
    await until(lambda: plane.tiers.holders.peers_holding(prompt[-1:].keys))
    await to_thread(claimant.engine.look_up, keys)
    await until(lambda: len(plane.placement.lower.postponed(prompt)) == 8 and not plane.placement.eviction.busy)
    if end == "timeout":
        monkeypatch.setattr(plane.placement.eviction, "clock", lambda: time.monotonic() + ARRIVAL_TIMEOUT_S)
        plane.pool.tick()
    elif end == "too many claims":
        monkeypatch.setattr("p2pkv.agent.pool.claims.CLAIMS_MAX", 1)
        plane.pool.claims.after_load(Chain.of(NAMESPACE, new_keys(2)), [home.node.node])
    else:
        plane.pool.claims.on_claim(home.node.node, Claim(NAMESPACE, keys))
        plane.pool.claims.on_resident(prompt)
    assert not plane.placement.lower.postponed(prompt)
    assert plane.pool.stats.claimed_prompts == 0


async def test_claimed_prompt_is_written_again_when_its_former_home_is_gone(pair, monkeypatch):
    monkeypatch.setattr("p2pkv.agent.hbm.late_saves.RECHECK_S", 0)
    home, claimant = pair
    keys = await home.serve(new_keys(8))
    await until(lambda: home.reasons(keys) == {Reason.PAGES})
    await to_thread(claimant.engine.report, reporting=False)
    await to_thread(claimant.engine.report)
    await claim(home, claimant, keys, new_keys(2))
    await home.node.stop()
    await until(lambda: not claimant.node.plane.placement.lower.written(Chain.of(NAMESPACE, keys)))
    await to_thread(claimant.engine.report)
    await until(lambda: claimant.written(keys, "disk") == 8)


async def test_copy_of_a_page_is_needed_again_when_the_disk_loses_the_block(replica):
    home = await replica(disk="all")
    keys = await home.serve(new_keys(8))
    await until(lambda: home.reasons(keys) == {Reason.PAGES})
    with writes_held(home.blocks.lower.disk):
        home.blocks.lower.disk.delete(NAMESPACE, keys)
        await to_thread(home.engine.look_up, new_keys(2), keys)
        await until(lambda: home.needed(keys) == 8)
    await until(lambda: home.written(keys, "disk") == 8)


async def test_lost_peer_leaves_the_copies_of_pages_spare(replica):
    home = await replica(disk="all")
    peer = await replica(disk="all")
    await home.node.sees(peer.node)
    keys = await home.serve(new_keys(8))
    await until(lambda: home.reasons(keys) == {Reason.PAGES})
    await peer.node.stop()
    await until(lambda: peer.node.node not in home.node.plane.pool.epochs)
    assert home.reasons(keys) == {Reason.PAGES}


@pytest.mark.parametrize("tiers", [{"disk": "all", "disk_capacity": "6MiB"}, {"shared": "none"}], ids=str)
async def test_small_or_read_only_tier_keeps_eager_saves(replica, tiers):
    home = await replica(**tiers)
    assert not await to_thread(home.engine.report)
    keys = await home.serve(new_keys(8))
    await until(lambda: home.needed(keys) == 8)


async def test_hits_that_the_gpu_would_add_make_memory_short_without_any_miss(replica):
    home = await replica(disk="all", is_short=False)
    arena_blocks = home.blocks.arena.capacity_bytes // LAYOUT.block_bytes
    prompts = [new_keys(8) for _ in range(arena_blocks // 8 + 1)]
    for repeated in prompts[:2], prompts:
        for keys in repeated:
            await to_thread(home.engine.look_up, keys)
        for keys in repeated:
            await to_thread(home.engine.look_up, keys + new_keys(1))
        await until(lambda: not home.node.plane.pool.busy and not home.node.plane.placement.eviction.busy)
        assert await to_thread(home.engine.report, reporting=False) == (repeated is prompts)
    assert not home.node.plane.store.stats().evictions_total
