"""Which checkpoints of a hybrid model's conversations a disk keeps."""

import asyncio

import pytest

from p2pkv.agent.placement.checkpoint_plan import CachedPrefix
from p2pkv.agent.placement.disk_checkpoints import DiskCheckpoints
from p2pkv.agent.tiers import arrivals, disk, tier_order
from p2pkv.client import AgentClient
from p2pkv.config.settings import Disk, Store
from p2pkv.index.chain import Chain
from p2pkv.index.prompt_order import PromptOrder
from p2pkv_benchmarks.sim.hybrid import HybridRequest, with_states
from tests.cluster.agents import make_layout, until
from tests.cluster.blocks import new_keys
from tests.unit.agent.nodes import PATIENCE_S
from tests.unit.engine_shapes import BASE, SHAPES, hashes_of, record

BLOCK = 64 << 10
STATES = with_states(make_layout(BLOCK))
DEADLINE_MS = PATIENCE_S * 1000


class Conversation:
    """One prompt's lookups, and a disk that has all its blocks. Positions count attention blocks."""

    def __init__(self, layouts=None, *, is_short=True):
        self.layouts = layouts or with_states(BASE)
        self.attention = next(each for each in self.layouts if not each.window_tokens)
        self.is_written = True
        self.unwritten_namespaces = set()
        self.remote_namespaces = set()
        self.first_to_go = set()
        order = PromptOrder()
        record(order, self.layouts, "chat", 200 * self.attention.block_tokens)
        self.rules = DiskCheckpoints(self, order, lambda: self.layouts)
        if is_short:
            self.miss_evicted(20)

    def present(self, namespace, keys):
        return bytes([self.is_written and namespace not in self.unwritten_namespaces]) * len(keys)

    def count(self, namespace):
        return 0 if namespace in self.remote_namespaces else 100

    def evict_first(self, namespace, keys, is_first):
        blocks = {(namespace, key) for key in keys}
        self.first_to_go = self.first_to_go | blocks if is_first else self.first_to_go - blocks

    def prompt(self, name, blocks):
        return Chain.of(self.attention.namespace, hashes_of(self.attention, name, blocks * self.attention.block_tokens))

    def miss_evicted(self, blocks):
        prompt = self.prompt("evicted", blocks + 1)
        self.rules.on_lookup(prompt, CachedPrefix(blocks, blocks))
        self.rules.on_lookup(prompt, CachedPrefix(0, 0))

    def turns(self, *hits):
        for hit in hits:
            self.fork(hit, hit)

    def fork(self, hit, attention):
        self.rules.on_lookup(self.prompt("chat", attention + 4), CachedPrefix(hit, attention))

    def kept(self, positions):
        """Return the positions whose state is not evicted first."""
        state = self.layouts[0].namespace
        hashes = self.prompt("chat", 200).hashes
        return [at for at in positions if (state, hashes[at - 1]) not in self.first_to_go]


def test_the_first_the_last_and_a_few_spaced_checkpoints_stay():
    chat = Conversation()
    ends = range(10, 131, 10)
    chat.turns(*ends)
    assert chat.kept(ends) == [10, 50, 100, 130]


def test_branches_stay():
    chat = Conversation()
    chat.turns(5, 10, 10)
    chat.fork(10, 20)
    chat.turns(30, 40)
    assert chat.kept([10, 20, 30, 40]) == [10, 20, 40]


def test_the_end_of_an_answer_without_a_checkpoint_is_no_branch():
    chat = Conversation()
    for hit in 5, 10, 20, 30:
        chat.fork(hit, hit + 2)
    assert chat.kept([12, 22]) == []


def test_an_earlier_layout_of_the_model_holds_up_no_checkpoint():
    earlier = with_states(BASE.replace(kv_dtype="fp8"))
    chat = Conversation(with_states(BASE) + earlier)
    chat.unwritten_namespaces = {layout.namespace for layout in earlier}
    chat.turns(5, 10, 20, 30)
    assert chat.kept([10, 20, 30]) == [30]


def test_the_rest_of_a_partly_evicted_prompt_is_no_branch():
    chat = Conversation(is_short=False)
    chat.turns(5, 22)
    chat.fork(5, 20)
    chat.turns(30)
    assert chat.kept([20]) == []


def test_a_checkpoint_stays_until_the_disk_has_a_later_one():
    chat = Conversation()
    chat.turns(5, 10)
    chat.is_written = False
    chat.turns(20, 30)
    assert chat.kept([10, 20]) == [10, 20]
    chat.is_written = True
    chat.turns(40)
    assert chat.kept([10, 20, 30, 40]) == [40]


def test_a_checkpoint_stays_while_any_group_lacks_a_later_one():
    for layout in SHAPES["hybrid"]:
        chat = Conversation(SHAPES["hybrid"])
        chat.unwritten_namespaces = {layout.namespace}
        chat.turns(4, 20, 40)
        assert not chat.first_to_go


@pytest.mark.parametrize("is_remote", [False, True])
def test_an_unwritten_rank_holds_up_checkpoints_unless_it_is_on_another_host(is_remote):
    chat = Conversation(SHAPES["hybrid"])
    chat.unwritten_namespaces = {layout.namespace for layout in chat.layouts if layout.rank == 1}
    if is_remote:
        chat.remote_namespaces = chat.unwritten_namespaces
    chat.turns(4, 20, 40)
    assert bool(chat.first_to_go) == is_remote


@pytest.mark.parametrize("hit", [5, 10])
def test_an_edited_turn_gets_its_checkpoints_back(hit):
    chat = Conversation()
    chat.turns(5, 10, 20, 30)
    states = Chain.of(chat.layouts[0].namespace, chat.prompt("chat", 14).hashes[9::4])
    assert len(chat.rules.superseded(states.keys)) == 2
    chat.fork(hit, 10)
    assert chat.kept([10, 14, 20]) == [10, 14]
    assert not chat.rules.superseded(states.keys)


def test_checkpoints_go_first_only_while_evictions_cost_more_than_edits():
    chat = Conversation(is_short=False)
    chat.turns(5, 10, 20)
    assert not chat.first_to_go
    chat.miss_evicted(3)
    chat.turns(30)
    assert chat.kept([10, 20]) == []
    chat.fork(5, 20)
    chat.turns(35, 40)
    assert chat.kept([30, 35]) == [30, 35]


def test_all_ranks_and_block_sizes_lose_the_same_tokens():
    chat = Conversation(SHAPES["hybrid"])
    chat.turns(4, 20, 40)
    windowed = [each for each in chat.layouts if each.window_tokens]
    first_token = 4 * chat.attention.block_tokens
    end_token = 37 * chat.attention.block_tokens
    superseded = {
        (each.namespace, key)
        for each in windowed
        for key in hashes_of(each, "chat", end_token)[first_token // each.block_tokens :]
    }
    assert chat.first_to_go <= superseded
    assert len(superseded - chat.first_to_go) <= 2 * len(windowed)


class Engine:
    """An engine with recurrent state and no cache of its own, whose requests each end when the disk is idle."""

    def __init__(self, node, client):
        self.disk = node.plane.tiers.lower.disk
        self._client = client

    async def request(self, prompt):
        """Load the cached prefix and store the rest. Return the length of the hit."""
        hit = await asyncio.to_thread(self._request, prompt)
        await until(lambda: not self.disk.demotion.waiting)
        return hit

    def _request(self, prompt):
        caches = [self._client.open(layout) for layout in STATES]
        request = HybridRequest(STATES, [*prompt, b"partial"])
        for query in request.queries():
            match = caches[query.group].match(query.hashes, deadline_ms=DEADLINE_MS)
            request.record(query, bytes(map(bool, match.present)))
        for cache, keys in zip(caches, request.loads(), strict=True):
            cache.get_into(keys, [bytearray(BLOCK) for _ in keys], deadline_ms=DEADLINE_MS)
        for cache, keys in zip(caches, request.saves(request.found), strict=True):
            cache.put(keys, [bytes(BLOCK)] * len(keys), deadline_ms=DEADLINE_MS)
        return request.found


async def test_a_short_disk_evicts_superseded_checkpoints_before_an_older_conversation(start, tmp_path, monkeypatch):
    monkeypatch.setattr(disk, "REORDER_S", 0.0)
    monkeypatch.setattr(tier_order, "IDLE_S", 0.0)
    monkeypatch.setattr(arrivals, "GATHER_S", 0.0)
    settings = Disk(path=(str(tmp_path),), capacity=str(192 * BLOCK), stop_s=0)
    node = await start(disk=settings, store=Store(capacity=str(64 * BLOCK), keeper="", prefault="0"))
    with AgentClient(str(node.config.socket_path)) as client:
        engine = Engine(node, client)
        evicted = new_keys(4)
        await engine.request(evicted[:3])
        await engine.request(evicted)
        for layout in STATES:
            node.plane.store.delete_range(layout.namespace, evicted)
            engine.disk.delete(layout.namespace, evicted)
        node.plane.tiers.blocks.publish()
        assert await engine.request(evicted) == 0
        older = new_keys(20)
        await engine.request(older)
        await engine.request(older)
        chat = new_keys(2)
        for _ in range(45):
            await engine.request(chat)
            chat += new_keys(1)
        assert engine.disk.store.present(STATES[-1].namespace, older).count(1) == len(older)
        assert await engine.request(older) == len(older)

        # A GPU page may hold a checkpoint for longer than the disk. Late saves must not wait for its write.
        superseded = Chain.of(STATES[0].namespace, chat[5:6])
        assert 1 not in engine.disk.store.present(superseded.namespace, superseded.hashes)
        assert not node.plane.placement.late_saves.at_risk(superseded)
        states = await asyncio.to_thread(client.open, STATES[0])
        node.plane.store.delete_range(superseded.namespace, superseded.hashes)
        await asyncio.to_thread(states.put, superseded.hashes, [bytes(BLOCK)], deadline_ms=DEADLINE_MS)
        await engine.request([*chat, *new_keys(1)])
        assert 1 not in engine.disk.store.present(superseded.namespace, superseded.hashes)
