"""Tests that a prompt counts as one use and loses its end first, however an engine divides it. Time is virtual."""

import asyncio
import random
import time

import pytest

from p2pkv.agent.engine import prompts as prompts_module
from p2pkv.agent.engine.prompts import EnginePrompts, PromptListeners
from p2pkv.agent.placement.prompt_heads import PromptHeads
from p2pkv.connectors.link import store as store_module
from p2pkv.index.chain import Chain
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.store.base import Reservation
from p2pkv.store.eviction.pooled import PooledAdvisor
from p2pkv.wire.engine import MatchKeys, Store
from tests.cluster.agents import Cluster
from tests.unit.agent.tiers.prompts import LAYOUT, PAGE, keys_of, put
from tests.unit.store.single_blocks import SingleBlockStore


class Node:
    """A real store under ``reuse``, and one engine's connection."""

    def __init__(self, blocks: int = 256) -> None:
        self.store, self.now, self.uses = SingleBlockStore(blocks * PAGE, extent_bytes=blocks * PAGE), 0.0, list[int]()
        self.namespace = self.store.register(LAYOUT)
        self.advisor = PooledAdvisor(self.store, self.namespace)
        listeners = PromptListeners(self._on_lookup, lambda batch: self.advisor.extend(batch, self.now))
        self.prompts = EnginePrompts(order := PromptOrder(), listeners)
        self.heads = PromptHeads(self.store, order, None, lambda prompt: False, time.monotonic)

    def store_batch(self, keys: list[bytes], before: list[bytes]) -> None:
        batch = self.prompts.of_store(Store(self.namespace, keys, 0, [], 0, before))
        self.heads.protect_batch(batch)
        put(self.store, self.namespace, keys)
        self.heads.protect_batch(batch, len(keys))

    def _on_lookup(self, prompt: Chain, start: int, counts: bool, follows_miss: bool) -> None:
        self.uses.append(len(prompt))
        self.advisor.use(prompt, self.now)
        self._select()

    def _select(self) -> None:
        self.advisor.select_victims(self.now)  # once: the engine's store may arrive before the next step

    def usable(self, keys: list[bytes]) -> int:
        return (self.store.present(self.namespace, keys) + b"\0").index(0)

    def behind_gap(self, keys: list[bytes]) -> int:
        return sum(self.store.present(self.namespace, keys)) - self.usable(keys)

    def look_up(self, batch: list[bytes], before: list[bytes]) -> Chain:
        at = len(before)
        message = MatchKeys(self.namespace, batch, False, first=at, before=before[-1:], more=True, unplaced=at > 0)
        return self.match(message)

    def match(self, message: MatchKeys) -> Chain:
        asked = self.prompts.of_lookup(message)
        self.prompts.on_matched(missed=False, counts=True)
        return asked

    def serve(self, keys: list[bytes], lookup_batch: int = 1_000, store_batch: int = 32) -> int:
        hits = self.usable(keys)
        for at in range(0, min(hits + 1, len(keys)), lookup_batch):
            batch = keys[at : at + lookup_batch]
            self.look_up(batch, keys[:at])
        self.prompts.finish_lookup()
        for at in range(hits, len(keys), store_batch):
            self.prompts.of_store(Store(self.namespace, batch := keys[at : at + store_batch], 0, [], 0, keys[:at][-1:]))
            for key in batch:
                if isinstance(slot := self.store.reserve(self.namespace, key, self.now), Reservation):
                    self.store.commit(slot, bytes(16), self.now)
            if (changes := self.store.take_changes()) is not None:
                self.advisor.on_blocks_stored(changes.dram)
            self._select()
        return hits


@pytest.mark.parametrize("pause_s", [0.01, 5.0])
async def test_batched_lookups_hit_as_often_as_whole_ones(pause_s: float) -> None:
    prompts, hits = [keys_of(f"prompt {n}", 128) for n in range(14)], {128: 0, 32: 0}
    for batch in hits:
        node = Node(1_024)
        for keys in random.Random(0).choices(prompts, k=400):
            node.now += pause_s
            hits[batch] += node.serve(keys, batch)
        assert len(node.uses) == 400 and not sum(map(node.behind_gap, prompts))
    assert hits[32] >= 0.95 * hits[128]


@pytest.mark.parametrize("length", [40, 100, 150])
async def test_rejected_prompt_arrives_whole_and_leaves_from_its_end(length: int) -> None:
    node, prompts = Node(), [keys_of(f"prompt {n}", length) for n in range(12)]
    for keys in prompts:
        node.now += 0.05
        node.serve(keys)
        assert node.usable(keys) == length, "a lower tier needs time to write it"
        assert not sum(map(node.behind_gap, prompts))


async def test_policy_survives_lookups_that_start_inside_a_prompt() -> None:
    node = Node()
    for n in range(12):
        node.now += 10
        node.serve(keys := keys_of(f"prompt {n}", 60))
        assert node.serve(keys[30:]) == 30


async def test_lookup_is_reported_if_no_batch_follows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prompts_module, "NEXT_BATCH_S", 0.0)
    reported = asyncio.Event()
    prompts = EnginePrompts(PromptOrder(), PromptListeners(lambda *_: reported.set(), lambda *_: None))
    prompts.of_lookup(MatchKeys(1, keys_of("prompt", 4), False, more=True))
    assert not reported.is_set()
    await reported.wait()


async def test_unplaced_lookup_uses_its_whole_prompt_unless_it_has_one_key() -> None:
    node, keys = Node(), keys_of("prompt", 12)
    node.serve(keys[:8])
    for part in keys[6:], keys[3:4]:
        assert node.match(MatchKeys(node.namespace, part, False, unplaced=True)).hashes == part
    assert node.uses == [8, 12]


@pytest.mark.parametrize(("misses", "uses"), [(False, [200]), (True, [10, 200])])
async def test_batches_are_joined_once(monkeypatch: pytest.MonkeyPatch, misses: bool, uses: list[int]) -> None:
    node, keys, joins, join = Node(), keys_of("prompt", 200), [], Chain.join
    monkeypatch.setattr(Chain, "join", lambda ranges: joins.append(len(ranges)) or join(ranges))
    for at in range(0, 200, 10):
        assert node.look_up(keys[at : at + 10], keys[:at]).first == at
        if misses:
            node.prompts.on_matched(missed=True, counts=True)
    node.prompts.finish_lookup()
    assert (node.uses, joins) == (uses, [20])


@pytest.mark.parametrize(("looked_up", "before"), [(400, 0), (400, 1), (10, 1), (10, 400)])
async def test_continued_store_visits_only_its_own_blocks(
    monkeypatch: pytest.MonkeyPatch, looked_up: int, before: int
) -> None:
    node, keys = Node(1_024), keys_of("prompt", 400)
    node.match(MatchKeys(node.namespace, keys[:looked_up], False))
    for at in range(0, 400, 10):
        if at == 20:
            monkeypatch.delattr(Chain, "join")
            monkeypatch.delattr(PromptHeads, "protect")
        node.store_batch(keys[at : at + 10], keys[max(0, at - before) : at])
    assert node.store.hot_page(node.namespace, 400).keys == keys, "the last block is evicted first"
    assert node.advisor.tracked_depth(Chain.of(node.namespace, keys)) == 400


async def test_continued_store_protects_a_prompt_that_has_become_cold() -> None:
    node, keys = Node(), keys_of("prompt", 60)
    node.store_batch(keys[:30], [])
    node.store_batch(keys_of("other", 226), [])
    node.store_batch(keys[30:], keys[29:30])
    assert node.usable(keys) == 60


async def test_batch_after_a_report_still_finds_its_prompt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prompts_module, "LOOKUP_BLOCKS_MAX", 20)
    node, keys = Node(), keys_of("prompt", 30)
    for at in 0, 10, 20:
        node.look_up(keys[at : at + 10], keys[:at])
    assert node.uses == [20, 30]


@pytest.mark.cluster
def test_client_reads_one_preceding_key_per_batch(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    [agent] = cluster.start()
    cache, names, hashed, key_of = agent.open(LAYOUT), [str(n) for n in range(40)], [], store_module.key_of
    monkeypatch.setattr(store_module, "key_of", lambda name: hashed.append(name) or key_of(name))
    for at in 10, 20, 30:
        batch = [key_of(name) for name in names[at : at + 10]]
        cache.match(batch, before=store_module.LazyKeys(names[:at]), more=True, deadline_ms=30_000)
    assert hashed == [*names[:10], "19", "29"]
