"""A real agent's disk beside a batch job, whose prompts never return."""

import asyncio
import contextlib

import pytest

from p2pkv.agent.placement.disk_share import returned_share_max
from p2pkv.agent.tiers import disk, tier_order
from p2pkv.client import AgentClient
from p2pkv.config.settings import Disk, Store
from tests.cluster.agents import make_layout, until
from tests.cluster.blocks import new_keys
from tests.unit.agent.nodes import PATIENCE_S

BLOCK = 64 << 10
LAYOUT = make_layout(BLOCK)
ARENA_BLOCKS = 128
DISK_BLOCKS = 4 * ARENA_BLOCKS
PROMPT_BLOCKS = 16
DEADLINE_MS = PATIENCE_S * 1000


class Engine:
    """An engine without a cache of its own, whose requests each end when the disk is idle."""

    def __init__(self, node, client):
        self.node = node
        self.blocks = node.plane.tiers.blocks
        self.reuse = node.plane.placement.reuse
        self._client = client

    async def request(self, keys, answer=(), layout=LAYOUT):
        """Load the cached prefix and store the rest. Return the length of the hit."""
        return await self._run(self._request, keys, answer, layout)

    async def store(self, keys, before, layout):
        buffers = [bytes(BLOCK)] * len(keys)
        cache = await asyncio.to_thread(self._client.open, layout)
        await self._run(lambda: cache.put(keys, buffers, before=before, deadline_ms=DEADLINE_MS))

    async def request_part(self, keys, start, end):
        """Look up a part of a prompt, and store it."""
        cache = await asyncio.to_thread(self._client.open, LAYOUT)
        part = keys[start:end]
        more = end < len(keys)
        await self._run(lambda: cache.match(part, before=keys[:start], more=more, deadline_ms=DEADLINE_MS))
        await self.store(part, keys[:start], LAYOUT)

    async def read(self, keys):
        buffers = [bytearray(BLOCK) for _ in keys]
        cache = await asyncio.to_thread(self._client.open, LAYOUT)
        return all(await self._run(lambda: cache.get_into(keys, buffers, deadline_ms=DEADLINE_MS)))

    async def batch(self, blocks, system=()):
        for _ in range(blocks // PROMPT_BLOCKS):
            await self.request([*system, *new_keys(PROMPT_BLOCKS)])

    def on_disk(self, keys, layout=LAYOUT):
        return self.blocks.lower.disk.store.present(layout.namespace, keys).count(1)

    def _request(self, keys, answer, layout):
        cache = self._client.open(layout)
        matched = keys[: cache.match(keys, deadline_ms=DEADLINE_MS).anywhere]
        found = cache.get_into(matched, [bytearray(BLOCK) for _ in matched], deadline_ms=DEADLINE_MS)
        hit = [*found, False].index(False)
        computed = [*keys[hit:], *answer]
        cache.put(computed, [bytes(BLOCK)] * len(computed), before=keys[:hit], deadline_ms=DEADLINE_MS)
        return hit

    async def _run(self, *call):
        result = await asyncio.to_thread(*call)
        await until(lambda: not self.blocks.lower.disk.demotion.waiting)
        return result


@pytest.fixture
def start_engine(start, tmp_path, monkeypatch):
    """Start an agent whose disks have four times its arena's blocks in total, and connect to it."""
    monkeypatch.setattr(disk, "REORDER_S", 0.0)
    monkeypatch.setattr(tier_order, "IDLE_S", 0.0)
    with contextlib.ExitStack() as clients:

        async def started(disks=1):
            paths = tuple(str(tmp_path / f"disk-{number}") for number in range(disks))
            settings = Disk(path=paths, capacity=str(DISK_BLOCKS * BLOCK // disks), stop_s=0)
            node = await start(disk=settings, store=Store(capacity=str(ARENA_BLOCKS * BLOCK), keeper="", prefault="0"))
            return Engine(node, clients.enter_context(AgentClient(str(node.config.socket_path))))

        yield started


@pytest.mark.parametrize("disks", [1, 2])
async def test_returning_chats_hit_beside_a_batch_job(start_engine, disks):
    engine = await start_engine(disks)
    chats = [new_keys(PROMPT_BLOCKS) for _ in range(13)]
    for chat in chats:
        await engine.request(chat)
        await engine.request(chat)
    for _ in range(2):
        for chat in chats:
            assert await engine.request(chat) == len(chat)
            await engine.batch(2 * PROMPT_BLOCKS)


async def test_chats_that_return_from_disk_outlast_a_job_with_several_questions_per_document(start_engine):
    engine = await start_engine()
    chats = [new_keys(PROMPT_BLOCKS) for _ in range(10)]
    for chat in chats * 2:
        await engine.request(chat)
    for _ in range(DISK_BLOCKS // PROMPT_BLOCKS):
        document = new_keys(PROMPT_BLOCKS)
        for question in new_keys(1), new_keys(1), []:
            await engine.request(document + question)
    assert sum(map(engine.on_disk, chats)) == len(chats) * PROMPT_BLOCKS


async def test_end_of_a_prompt_does_not_evict_its_beginning_from_a_full_disk(start_engine, monkeypatch):
    engine = await start_engine()
    prompt = new_keys(3 * PROMPT_BLOCKS)
    beginning, end = prompt[: 2 * PROMPT_BLOCKS], prompt[2 * PROMPT_BLOCKS :]
    await engine.request(beginning)
    await engine.batch(DISK_BLOCKS - 4 * PROMPT_BLOCKS)
    assert engine.on_disk(beginning) == len(beginning)
    monkeypatch.setattr(tier_order.TierOrder, "on_used", lambda *use: None)  # as if the next round were still due
    await engine.store(end + new_keys(3 * PROMPT_BLOCKS), beginning, LAYOUT)
    assert engine.on_disk(prompt) == len(prompt)


@pytest.mark.parametrize("ranks", [1, 2])
async def test_a_conversation_that_outgrows_the_disk_keeps_its_beginning(start_engine, ranks):
    engine = await start_engine()
    [device] = engine.blocks.lower.disk.store.all
    layouts = [LAYOUT.replace(rank=rank, world=ranks) for rank in range(ranks)]
    fitting = device.extents_bytes // BLOCK // ranks
    chat = new_keys(fitting + 4 * PROMPT_BLOCKS)
    for start in range(0, len(chat), PROMPT_BLOCKS):
        for layout in layouts:
            await engine.store(chat[start : start + PROMPT_BLOCKS], chat[:start], layout)
    for layout in layouts:
        assert engine.on_disk(chat[:fitting], layout) == engine.on_disk(chat, layout) == fitting


async def test_every_kind_of_return_outlasts_a_batch_job_and_a_restart(start_engine):
    engine = await start_engine()
    system = new_keys(8)
    await engine.batch(2 * PROMPT_BLOCKS, system)
    once, in_arena, in_engine, growing, sharded = (system + new_keys(12) for _ in range(5))
    for prompt in once, in_arena, in_engine, growing:
        await engine.request(prompt)
    await engine.request(in_arena)
    engine.reuse.on_engine_hit(LAYOUT.namespace, in_engine)
    question = new_keys(4)
    answer = new_keys(4)
    await engine.request(growing + question, answer)
    looking_up, storing = (LAYOUT.replace(rank=rank, world=2) for rank in range(2))
    for known, end in (0, 14), (14, len(sharded)):
        await engine.request(sharded[:end], layout=looking_up)
        await engine.store(sharded[known:end], sharded[:known], storing)
    await engine.node.stop()

    engine = await start_engine()
    await engine.batch(DISK_BLOCKS + ARENA_BLOCKS, system)
    assert engine.on_disk(once) == len(system)
    for prompt in in_arena, in_engine, growing + question + answer:
        assert engine.on_disk(prompt) == len(prompt)
    assert engine.on_disk(sharded, looking_up) == engine.on_disk(sharded, storing) == len(sharded)


@pytest.mark.parametrize("interleaved", [False, True])
async def test_a_later_part_of_a_request_is_no_return(start_engine, interleaved):
    engine = await start_engine()
    system = new_keys(6)
    await engine.batch(2 * PROMPT_BLOCKS, system)
    once, growing, in_engine = (system + new_keys(10) for _ in range(3))
    for prompt in once, growing, in_engine:
        for start in range(0, 16, 4):
            await engine.request_part(prompt, start, start + 4)
            if interleaved:
                await engine.request(new_keys(2))
    growing += new_keys(12)
    for start in range(0, 28, 4):
        await engine.request_part(growing, start, start + 4)
    in_engine += new_keys(4)
    await engine.request_part(in_engine, 16, 20)

    await engine.batch(DISK_BLOCKS + 2 * ARENA_BLOCKS, system)
    assert engine.on_disk(once) == len(system)
    for prompt in growing, in_engine:
        assert engine.on_disk(prompt) == len(prompt)


async def test_a_read_without_a_lookup_counts_as_a_return(start_engine):
    engine = await start_engine()
    prompt = new_keys(PROMPT_BLOCKS)
    await engine.request(prompt)
    await engine.batch(2 * ARENA_BLOCKS)
    assert await engine.read(prompt)
    await engine.batch(DISK_BLOCKS + 2 * ARENA_BLOCKS)
    assert engine.on_disk(prompt) == len(prompt)


@pytest.mark.parametrize("stays_in_memory", [True, False])
async def test_an_evicted_block_shrinks_the_share_only_if_it_is_missed(start_engine, stays_in_memory):
    engine = await start_engine()
    chats = [new_keys(PROMPT_BLOCKS) for _ in range(13)]
    for chat in chats:
        await engine.request(chat)
        await engine.request(chat)
    await engine.batch(ARENA_BLOCKS)
    prompt = new_keys(2 * PROMPT_BLOCKS)
    await engine.request(prompt)
    arena = engine.blocks.store
    arena.core.retain(LAYOUT.namespace, prompt, stays_in_memory)
    await until(lambda: engine.on_disk(prompt) == len(prompt))
    # From memory, the first victims may be written again before the disk evicts the others.
    left_max = len(prompt) - PROMPT_BLOCKS if stays_in_memory else 0
    for _ in range(4 * DISK_BLOCKS // PROMPT_BLOCKS):
        await engine.batch(PROMPT_BLOCKS)
        if engine.on_disk(prompt) <= left_max:
            break
    assert engine.on_disk(prompt) <= left_max

    engine.blocks.publish()
    if stays_in_memory:
        engine.blocks.lower.offer_cold([arena.lookup_range(LAYOUT.namespace, prompt)])
    else:
        assert await engine.request(prompt) == 0
    await until(lambda: engine.on_disk(prompt) == len(prompt))
    await engine.batch(DISK_BLOCKS // 2)
    are_chats_whole = all(engine.on_disk(chat) == len(chat) for chat in chats)
    assert are_chats_whole == stays_in_memory


@pytest.mark.parametrize(("arenas", "share"), [(0.2, 0.0), (0.5, 0.5), (1, 0.75), (2, 0.5), (4, 0.75), (30, 0.75)])
def test_new_blocks_keep_room_until_they_leave_the_arena(arenas, share):
    assert returned_share_max(int(arenas * 1000), 1000) == share
