"""Protected prompts are evicted last, also if the eviction policy does not know them or has no time to act."""

import itertools
import random
from array import array
from functools import partial

import msgspec
import pytest

from p2pkv.agent.placement.copies import Reason
from p2pkv.agent.placement.eviction import Eviction
from p2pkv.index.chain import Chain
from p2pkv.store.dram import DramStore
from p2pkv.store.quotas import Quotas, used_by_tenant
from p2pkv.types import Status
from p2pkv.wire.protect import Protect
from tests.unit.agent.tiers.prompts import LAYOUT, PAGE, keys_of, turns

PAGES = 256
EXTENT = 16


class Node:
    """A real store with three block sizes. ``memory`` has the hash that was last written at each offset."""

    def __init__(self, policy="reuse", quotas=()):
        self.now, self.memory, self._names = 1.0, {}, itertools.count()
        self.store = DramStore(PAGES * PAGE, extent_bytes=EXTENT * PAGE, copy=self._copy)
        layouts = [msgspec.structs.replace(LAYOUT, model=f"m{n}", block_bytes=n * PAGE) for n in (1, 2, 4)]
        self.small, self.medium, self.large = self.sizes = [self.store.register(each) for each in layouts]
        self.eviction = Eviction(self.store, policy, clock=lambda: self.now)
        self.quotas = Quotas(quotas, PAGES * PAGE, key="")

    def _copy(self, block, slot):
        self.memory[slot.offset] = self.memory[block.offset]

    def prompt(self, blocks=8, namespace=None):
        return Chain.of(namespace or self.small, keys_of(str(next(self._names)), blocks))

    def put(self, chain):
        self.now += 0.01
        slots, statuses = self.store.reserve_range(chain.namespace, chain.hashes, self.now)
        assert set(statuses) == {Status.OK}
        self.memory.update(zip(array("Q", slots.offsets(0)), chain.hashes, strict=True))
        self.store.commit_range(slots, bytes(16 * len(slots)), self.now)
        self.store.touch(chain.namespace, chain.hashes, self.now)
        for namespace, keys in self.quotas.excess(self.store).items():
            self.store.delete_range(namespace, keys)
        self.store.check_integrity()
        return chain

    def burst(self, namespace=None):
        for _ in range(PAGES // 2):
            self.put(self.prompt(4, namespace))

    def protect(self, chain, ttl_ms=60_000):
        self.eviction.on_protect(Protect(chain.keys, ttl_ms))
        return chain

    def stored(self, chain):
        blocks = self.store.lookup_range(chain.namespace, chain.hashes).compact()
        assert [self.memory[offset] for offset in array("Q", blocks.offsets(0))] == blocks.hashes()
        return list(self.store.present(chain.namespace, chain.hashes))


@pytest.mark.parametrize("policy", ["reuse", "lru"])
@pytest.mark.parametrize("quotas", [(), ("default=25%",)])
@pytest.mark.parametrize("size", ["small", "large"])
async def test_prompts_outlast_a_burst_however_they_arrived(policy, quotas, size):
    node = Node(policy, quotas)
    node.eviction.on_lookup(tracked := node.prompt())
    await turns()
    idle, late = node.put(node.prompt()), node.put(node.protect(node.prompt()))
    awaited = [late, node.protect(node.put(tracked)), node.protect(node.put(node.prompt()))]
    node.burst(getattr(node, size))
    assert [sum(node.stored(each)) for each in awaited] == [8, 8, 8]
    assert size == "large" or not any(node.stored(idle))


def test_protection_lasts_until_its_latest_deadline():
    node = Node()
    awaited = node.put(node.prompt())
    for ttl_ms in 100, 10_000, 100:
        node.protect(awaited, ttl_ms)
    node.burst()
    assert all(node.stored(awaited))
    node.now += 10
    node.burst()
    assert not any(node.stored(awaited))


@pytest.mark.parametrize("others_deleted", [False, True])
def test_protected_blocks_in_every_extent_make_way_for_another_size(others_deleted):
    node = Node()
    prompts = [node.put(node.prompt(EXTENT)) for _ in range(PAGES // EXTENT)]
    for each in prompts:
        node.protect(each[:4])
        if others_deleted:
            node.store.delete_range(node.small, each.hashes[4:])
    node.now += 30
    node.burst(node.large)
    assert all(all(node.stored(each[:4])) for each in prompts)
    assert 4 * node.store.count(node.large) == PAGES * 3 // 4


def test_any_other_size_gives_way_before_a_protected_block():
    node = Node()
    awaited = node.protect(node.put(node.prompt(EXTENT))[:-1])  # the coldest block, but it frees no extent
    node.put(node.prompt((PAGES - EXTENT) // 2, node.medium))
    node.put(node.prompt(4, node.large))
    assert all(node.stored(awaited))


def test_quota_takes_the_unprotected_blocks_of_a_smaller_layout_first():
    node = Node(quotas=["default=25%"])
    awaited = node.protect(node.put(node.prompt(56)))
    node.burst(node.medium)
    assert all(node.stored(awaited))


@pytest.mark.parametrize(("quotas", "room"), [((), PAGES), (("default=25%",), PAGES // 4)])
def test_oldest_prompt_loses_its_end_if_all_are_protected(quotas, room):
    node = Node(quotas=quotas)
    oldest, *_ = [node.put(node.protect(node.prompt(blocks))) for blocks in (8, room - 8, 3)]
    assert node.stored(oldest) == [1] * 5 + [0] * 3


@pytest.mark.parametrize(("seed", "percent"), [(1, 100), (2, 100), (3, 50)])
def test_random_use_refuses_no_store_and_keeps_the_quota(seed, percent):
    node, rng, prompts = Node(quotas=[f"default={percent}%"]), random.Random(seed), []
    core = node.store.core
    for _ in range(1_000):
        prompt = node.prompt(rng.randint(1, 8), rng.choice(node.sizes))
        prompts.append(node.put(node.protect(prompt, rng.choice([0, 300, 5_000]))))
        assert used_by_tenant(node.store)[""] <= node.quotas.limit("")
        node.stored(other := rng.choice(prompts[-30:]))
        rng.choice([core.choose, partial(core.add_reasons, reasons=Reason.PEER), core.spare_needed, core.present])(
            other.namespace, other.hashes
        )
        core.cool_ranges(0.25)
        assert len(node.store.hot_page(node.small, PAGES).keys) == node.store.count(node.small)


def test_response_shows_that_the_table_is_full():
    node = Node()
    node.store.core.protect(array("Q", range(2_000_000 - 3)), 1.0, node.now)
    request = Protect(node.prompt().keys, 1_000)
    assert node.eviction.on_protect(request).blocks == 3
    node.now += 1
    assert node.eviction.on_protect(request).blocks == 8


async def test_policy_keeps_control_if_all_prompts_are_protected():
    """If the store kept the policy's victims, the policy would select more, until it tracked and priced nothing."""
    node, prompts = Node(), []
    for _ in range(3 * PAGES // 8):
        node.eviction.on_lookup(prompt := node.prompt())
        await turns()
        prompts.append(node.put(node.protect(prompt)))
        await turns()
    assert sum(map(node.eviction.pool_advisor.tracked_depth, prompts)) >= PAGES // 2
