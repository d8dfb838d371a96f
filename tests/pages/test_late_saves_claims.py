"""Claims and late saves of real agents, which run on the test's event loop so that a test can order their steps."""

import asyncio
from asyncio import to_thread

import msgspec
import pytest

from p2pkv.agent.pool import claims
from p2pkv.config import Store
from p2pkv.index.chain import Chain
from p2pkv.wire.pool import CLAIMS_FEATURE, Claim, Claimed
from p2pkv.wire.prefetch import BlocksPrefetched, PrefetchBlocks
from tests.cluster.agents import until
from tests.cluster.blocks import new_keys
from tests.pages.engine import LAYOUT, PATIENCE_S
from tests.pages.late_engine import LateEngine
from tests.unit.agent.nodes import start  # noqa: F401

pytestmark = pytest.mark.cluster


class Replica:
    """An agent with an engine that saves late."""

    def __init__(self, node, engine):
        self.node = node
        self.engine = engine

    async def serve(self, keys):
        await to_thread(self.engine.look_up, keys)
        await to_thread(self.engine.prefill, range(len(keys)), keys)
        await until(lambda: not self.node.plane.pool.busy)

    async def expire(self):
        await to_thread(self.engine.flush)

    async def sees(self, other, keys):
        last = Chain.of(LAYOUT.namespace, keys[-1:])
        await until(lambda: other.node.node in self.node.plane.tiers.holders.peers_holding(last.keys))

    def owned(self, keys):
        return sum(self.node.plane.store.core.needed(LAYOUT.namespace, keys))


@pytest.fixture
async def replicas(start):  # noqa: F811
    started = []
    for _ in range(2):
        node = await start(store=Store(capacity="16MiB", extent="1MiB", prefault="0"))
        started.append(Replica(node, await to_thread(LateEngine, str(node.config.socket_path))))
    await started[0].node.sees(started[1].node)
    await started[1].node.sees(started[0].node)
    yield started
    await asyncio.gather(*(to_thread(replica.engine.close) for replica in started))


async def move(keys, home, claimant):
    """Let a prompt reach its home's arena, and then serve it on the other node."""
    await home.serve(keys)
    await home.expire()
    assert home.owned(keys) == len(keys)
    await claimant.sees(home, keys)
    await claimant.serve(keys)


@pytest.mark.parametrize("end", ["drain", "stop"])
async def test_former_home_gives_a_prompt_up_until_the_claimant_leaves(replicas, end):
    home, claimant = replicas
    keys = new_keys(8)
    await move(keys, home, claimant)
    assert home.owned(keys) == 0
    await (claimant.node.drain() if end == "drain" else claimant.node.stop())
    await until(lambda: home.owned(keys) == 8)


@pytest.mark.parametrize("claimant_crashes", [False, True])
async def test_pages_left_behind_are_saved_only_if_they_are_the_last_copy(replicas, claimant_crashes):
    home, claimant = replicas
    keys = new_keys(8)
    await home.serve(keys)
    await claimant.sees(home, keys)
    await claimant.serve(keys)
    await home.sees(claimant, keys)
    if claimant_crashes:
        await to_thread(claimant.engine.crash)
        await until(lambda: not home.node.plane.tiers.holders.peers_holding(Chain.of(LAYOUT.namespace, keys).keys))
    await home.expire()
    assert home.owned(keys) == (8 if claimant_crashes else 0)


async def test_former_home_keeps_its_copy_when_the_claimants_engine_crashes(replicas):
    home, claimant = replicas
    keys = new_keys(8)
    await move(keys, home, claimant)
    await to_thread(claimant.engine.crash)
    await until(lambda: home.owned(keys) == 8)


async def test_stopping_agent_does_not_count_its_engines_pages_as_lost(replicas):
    replica, _ = replicas
    await replica.serve(new_keys(8))
    await replica.node.stop()
    assert not replica.node.plane.hbm.dropped_saves.blocks.total()


async def test_flush_saves_a_prompt_from_its_beginning(replicas, monkeypatch):
    replica, _ = replicas
    head = await to_thread(replica.engine.prefill, range(4, 8))
    tail = await to_thread(replica.engine.prefill, range(4))
    saved = []
    monkeypatch.setattr(replica.node.plane.tiers.blocks, "stored", lambda namespace, keys: saved.extend(keys))
    await replica.expire()
    assert saved == head + tail


async def test_claim_leaves_leased_blocks_alone(replicas):
    home, claimant = replicas
    keys = new_keys(8)
    await home.serve(keys)
    await home.node.plane.retention.retain(LAYOUT, keys[:4], "session", 3_600_000)
    await move(keys, home, claimant)
    assert home.owned(keys) == home.owned(keys[:4]) == 4


async def test_claims_of_unknown_blocks_change_nothing(replicas):
    home, claimant = replicas
    keys = new_keys(8)
    await home.serve(keys)
    await home.expire()
    for message in Claim(LAYOUT.namespace, []), Claim(LAYOUT.namespace, new_keys(8)), Claim(LAYOUT.namespace ^ 1, keys):
        await claimant.node.network.call(home.node.node, message, Claimed, PATIENCE_S)
        assert home.owned(keys) == 8


async def claim_by_hand(keys, home, claimant, *, earlier_holders=(), later_prompts=()):
    """Let both nodes serve a prompt without a claim, and then queue and send one."""
    for replica in home, claimant:
        await to_thread(replica.engine.look_up, keys)
    await to_thread(home.engine.prefill, range(len(keys)), keys)
    await home.expire()
    pool = claimant.node.plane.pool
    prompt = Chain.of(LAYOUT.namespace, keys)
    pool.claims.after_load(prompt, [*earlier_holders, home.node.node])
    for later in later_prompts:
        pool.claims.after_load(Chain.of(LAYOUT.namespace, later), [home.node.node])
    pool.claims.on_resident(prompt)
    await until(lambda: not pool.busy)


async def test_unreachable_holder_does_not_keep_a_claim_from_the_others(replicas):
    home, claimant = replicas
    keys = new_keys(8)
    await claim_by_hand(keys, home, claimant, earlier_holders=[home.node.node ^ 1])
    assert home.owned(keys) == 0


@pytest.mark.parametrize(("later_blocks", "is_dropped"), [(4, False), (5, True)])
async def test_waiting_claims_are_bounded_in_blocks(replicas, monkeypatch, later_blocks, is_dropped):
    monkeypatch.setattr(claims, "WAITING_BLOCKS_MAX", 12)
    home, claimant = replicas
    keys = new_keys(8)
    await claim_by_hand(keys, home, claimant, later_prompts=[new_keys(later_blocks)])
    assert home.owned(keys) == (8 if is_dropped else 0)


@pytest.mark.parametrize(("conversations", "turns"), [(2, 1), (1, 2)])
async def test_prefix_of_other_conversations_stays(replicas, conversations, turns):
    home, claimant = replicas
    prefix = new_keys(4)
    for _ in range(conversations):
        other = prefix
        for _ in range(turns):
            other = other + new_keys(4)
            await home.serve(other)
            await home.expire()
    keys = prefix + new_keys(8)
    await move(keys, home, claimant)
    assert home.owned(other) == len(other)
    assert home.owned(keys[4:]) == 0


async def test_simultaneous_claims_leave_an_owner(replicas):
    first, second = replicas
    keys = new_keys(8)
    prompt = Chain.of(LAYOUT.namespace, keys)
    for replica in replicas:
        await to_thread(replica.engine.look_up, keys)
    for replica in replicas:
        await to_thread(replica.engine.prefill, range(8), keys)
    await first.sees(second, keys)
    await second.sees(first, keys)
    for replica, other in (first, second), (second, first):
        replica.node.plane.pool.claims.after_load(prompt, [other.node.node])
        replica.node.plane.pool.claims.on_resident(prompt)
    await until(lambda: not any(replica.node.plane.pool.busy for replica in replicas))
    for replica in replicas:
        assert replica.node.plane.pool.stats.claimed_prompts == 1
        await replica.expire()
    assert max(first.owned(keys), second.owned(keys)) == 8


async def test_peer_without_the_feature_gets_no_claim(replicas):
    home, claimant = replicas
    card = home.node.network.card
    features = [feature for feature in card.features if feature != CLAIMS_FEATURE]
    home.node.network.set_card(msgspec.structs.replace(card, features=features))
    await until(lambda: not claimant.node.network.supports(home.node.node, CLAIMS_FEATURE))
    keys = new_keys(8)
    await move(keys, home, claimant)
    assert claimant.node.plane.pool.stats.claimed_prompts == 0
    assert home.owned(keys) == 8


async def test_prefetch_request_copies_no_block_from_the_nodes_own_pages(replicas):
    home, other = replicas
    keys = new_keys(8)
    await home.serve(keys)
    await other.sees(home, keys)
    request = PrefetchBlocks(LAYOUT, keys)
    for sender, receiver, expected in (other, home, 0), (home, other, 8):
        response = await sender.node.network.call(receiver.node.node, request, BlocksPrefetched, PATIENCE_S)
        assert response.blocks == expected
