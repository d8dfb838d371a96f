"""A real disk that is slow, small or limited gets usable prefixes, and continued prompts first."""

import asyncio
from concurrent.futures import Executor, Future
from unittest.mock import Mock

import msgspec
import pytest

from p2pkv.agent.placement.arena_pressure import ArenaPressure
from p2pkv.agent.placement.copies import Reason
from p2pkv.agent.placement.write_budget import DAY_S
from p2pkv.agent.tiers.demotion import Demotion, Writers
from p2pkv.index.chain import Chain
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.arena import Arena
from p2pkv.store.disks import Disks
from p2pkv.store.dram import DramStore
from p2pkv.store.quotas import Quotas
from p2pkv.types import Tier
from tests.unit.agent.cache.parts import tier_placement
from tests.unit.engine_shapes import BASE, SHAPES, blocks_of, hashes_of, hit_tokens

TOKENS = 768
BLOCK = BASE.block_bytes
PROMPT_BLOCKS = TOKENS // BASE.block_tokens
SHAPED = pytest.mark.parametrize("shape", SHAPES)


class SteppedThread(Executor):
    """Holds a batch until the test lets the disk write."""

    job = None

    def submit(self, write, batch):
        self.job = (Future(), write, batch)
        return self.job[0]


class Node:
    """Memory for ten prompts, and a disk that writes a given number of blocks at a time."""

    def __init__(self, path, layouts, write="all", **options):
        self.layouts = layouts
        self.prompt_blocks = len(blocks_of(layouts, "", TOKENS))
        self.store = DramStore(10 * self.prompt_blocks * BLOCK, extent_bytes=4 * BLOCK)
        for layout in layouts:
            self.store.register(layout)
        self.disk = Disks([str(path)], 384 << 20, None)
        self.index = PrefixIndex(max_nodes=2)
        self.now = 0.0
        placement = tier_placement(self.store, self.index, lambda: self.now)
        self.history = placement.history
        self.order = placement.prompts
        limits = {name: options.pop(name) for name in ("write_max", "capacity_bytes", "quotas") if name in options}
        writes = placement.writes_to(self.disk, write, **limits)
        options = {"stop_s": 60, "writers": Writers(1, lambda size: 1)} | options
        self.demotion = Demotion(
            self.store, Arena.create(8 << 20), self.disk, writes, clock=lambda: self.now, **options
        )
        self.thread = self.demotion._threads = SteppedThread()

    def request(self, name, tokens=TOKENS, layouts=None):
        chains = [Chain.of(layout.namespace, hashes_of(layout, name, tokens)) for layout in layouts or self.layouts]
        self.now += 0.001
        for chain in chains:
            self.order.record(chain)
            self.history.on_lookup(chain)
            slots = self.store.reserve_range(chain.namespace, chain.hashes, self.now)[0].compact()
            self.store.commit_range(slots, bytes(16 * len(slots)), self.now)
            self.store.touch(chain.namespace, chain.hashes, self.now)
        self.publish()
        for chain in chains:
            self.demotion.stored(chain.namespace, chain.hashes)

    def publish(self):
        changes = self.store.take_changes()
        self.index.apply(0, changes.gone, Tier.GONE)
        self.index.apply(0, changes.dram, Tier.DRAM)
        self.history.evicted.add(changes.gone.tobytes())
        self.demotion.offer(ArenaPressure(self.store).take_cold_blocks())

    async def write(self, blocks=1 << 20):
        while blocks and (self.thread.job or self.demotion._next_step):
            if self.thread.job:
                future, write, batch = self.thread.job
                self.thread.job = None
                future.set_result(write(batch[:blocks]).ljust(len(batch), b"\0"))
                blocks -= min(blocks, len(batch))
            for _ in range(3):
                await asyncio.sleep(0)

    def written(self):
        return {(layout.namespace, key) for layout in self.layouts for key in self.disk.keys(layout.namespace)}

    def hits(self, names, layouts=None):
        written = self.written()
        return [hit_tokens(layouts or self.layouts, name, TOKENS, written) for name in names]

    async def flush(self, blocks):
        """Stop, with time for this many blocks."""
        stopping = asyncio.create_task(self.demotion.stop())
        while not stopping.done() and len(self.written()) < blocks:
            await self.write(blocks - len(self.written()))
            await asyncio.sleep(0)
        self.now += 60
        await stopping


@pytest.fixture
def make_node(tmp_path, monkeypatch):
    monkeypatch.setattr("os.fdatasync", lambda fd: None)  # closing would wait seconds for the scattered writes
    # A slow real disk would cut batches short, which `Node.write` counts in full.
    monkeypatch.setattr("p2pkv.agent.tiers.demotion.BATCH_S", 600.0)
    nodes = []

    def make(layouts=(BASE,), **options):
        nodes.append(Node(tmp_path, layouts, **options))
        return nodes[-1]

    yield make
    for node in nodes:
        node.disk.close()


@SHAPED
@pytest.mark.parametrize("options", [{}, {"early": True}, {"write": "through"}], ids=str)
async def test_slow_disk_gets_usable_prefixes(make_node, shape, options):
    node = make_node(SHAPES[shape], **options)
    for name in range(30):
        node.request(name)
        await node.write(int(0.4 * node.prompt_blocks))
    usable_blocks = sum(node.hits(range(30))) / TOKENS * node.prompt_blocks
    assert usable_blocks >= 0.9 * len(node.written())
    assert usable_blocks >= 0.3 * 30 * node.prompt_blocks
    assert node.demotion.missed_blocks


@pytest.mark.parametrize("at_peer", [False, True])
async def test_nothing_is_written_behind_a_hole_in_any_rank(make_node, at_peer):
    node = make_node(SHAPES["ranks"])
    node.demotion.suspended = True
    node.request("a")
    hole = Chain.of(node.layouts[2].namespace, hashes_of(BASE, "a", TOKENS)[10:11])
    node.store.delete_range(hole.namespace, hole.hashes)
    if at_peer:
        node.index.apply(1, hole.keys, Tier.SSD)
    node.publish()
    node.demotion.resume()
    await node.write()
    assert len(node.written()) == (4 * PROMPT_BLOCKS - 1 if at_peer else 4 * 10)


@pytest.mark.parametrize("beginning", ["in flight", "written before a loss", "lost"])
async def test_growing_prompt_is_surveyed_in_proportion_to_its_new_blocks(make_node, beginning):
    threads = 100 if beginning == "in flight" else 1
    node = make_node(early=True, writers=Writers(threads, lambda size: threads), batch_bytes_min=1 << 30)
    hashes = hashes_of(BASE, "a", 6 * TOKENS)
    node.order.record(Chain.of(BASE.namespace, hashes))
    if beginning == "written before a loss":
        node.demotion._backlog.on_hole()
        node.demotion._backlog.on_idle = lambda: None
    node.disk.present = Mock(wraps=node.disk.present)

    async def store(start):
        batch = hashes[start : start + 16]
        slots = node.store.reserve_range(BASE.namespace, batch, 0.0)[0]
        node.store.commit_range(slots, bytes(16 * len(slots)), 0.0)
        node.demotion.stored(BASE.namespace, batch)
        if beginning != "in flight":
            await node.write()

    for start in range(16 if beginning == "lost" else 0, len(hashes) - 16, 16):
        await store(start)
    assert sum(len(call.args[1]) for call in node.disk.present.call_args_list) < 2 * len(hashes)
    if beginning == "lost":
        assert not node.written()
        await store(0)
        await store(len(hashes) - 16)
        assert len(node.written()) == len(hashes)


async def test_borrower_leaves_new_blocks_to_the_home(make_node):
    node = make_node(early=True)
    node.demotion.suspended = True
    node.request("older")
    node.request("a")
    node.store.core.add_reasons(BASE.namespace, hashes_of(BASE, "a", TOKENS)[:40], Reason.PEER)
    node.demotion.resume()
    await node.write()
    assert node.written() == set(blocks_of([BASE], "older", TOKENS))


async def test_write_through_does_not_copy_a_borrowed_beginning(make_node):
    node = make_node(write="through")
    hashes = hashes_of(BASE, "a", TOKENS)
    node.demotion.suspended = True
    node.request("a")
    node.demotion.cancel(BASE.namespace, hashes[:40])  # as if they had been fetched
    node.store.core.add_reasons(BASE.namespace, hashes, Reason.PEER)
    node.demotion.resume()
    await node.write()
    assert set(node.disk.keys(BASE.namespace)) == set(hashes[40:])


async def test_small_disk_is_not_written_early(make_node):
    node = make_node(early=True, capacity_bytes=10 * PROMPT_BLOCKS * BLOCK)
    node.request("older")
    node.request("a")
    await node.write()
    assert node.hits(["a"]) == [0]


async def test_slow_disk_takes_continued_prompts_first(make_node):
    node = make_node(early=True)
    for name in range(30):
        if name % 3 == 0:
            node.request(name, TOKENS // 2)
        node.request(name)
        await node.write(PROMPT_BLOCKS // 2)
    assert node.hits(range(0, 24, 3)) == [TOKENS] * 8


async def test_single_prompts_leave_part_of_the_daily_limit(make_node):
    node = make_node(early=True, write_max=8 * PROMPT_BLOCKS * BLOCK)
    for name in range(12):
        node.request(name)
        await node.write()
    node.request("chat", TOKENS // 2)
    node.request("chat")
    await node.write()
    assert node.hits(["chat"]) == [TOKENS] and node.demotion.write_limit_reached
    node.now += 0.99 * DAY_S
    node.request("late")
    await node.write()
    assert len(node.written()) == 8 * PROMPT_BLOCKS


@SHAPED
async def test_short_flush_keeps_the_latest_prompts_of_all_tenants(make_node, shape):
    tenants = [[layout.replace(tenant=tenant) for layout in SHAPES[shape]] for tenant in "ab"]
    node = make_node(tenants[0] + tenants[1], write="reused")
    for name in range(4):
        for layouts in tenants:
            node.request(name, layouts=layouts)
    await node.flush(2 * node.prompt_blocks)
    for layouts in tenants:
        assert node.hits(range(4), layouts) == [0, 0, TOKENS, TOKENS]


@pytest.mark.parametrize("scarce", ["bandwidth", "budget", "nothing"])
async def test_a_tenant_with_a_quota_leaves_scarce_writes_to_others(make_node, scarce):
    capacity = 100 * PROMPT_BLOCKS * BLOCK
    quotas = Quotas(["batch=10%"], capacity, key="disk.quotas")
    write_max = 40 * PROMPT_BLOCKS * BLOCK if scarce == "budget" else 0
    node = make_node(write="through", capacity_bytes=capacity, quotas=quotas, write_max=write_max)
    batch = msgspec.structs.replace(BASE, tenant="batch")
    node.store.register(batch)
    for name in range(50):
        node.request(name, layouts=[batch if name % 5 else BASE])
        await node.write(PROMPT_BLOCKS // 2 if scarce == "bandwidth" else PROMPT_BLOCKS)
    assert node.hits(range(0, 50, 5)) == [TOKENS] * 10
    batch_prompts = {"bandwidth": 10, "budget": 4, "nothing": 40}[scarce]
    assert node.disk.count(batch.namespace) >= batch_prompts * PROMPT_BLOCKS
    node.now += 1  # the next sweep finds the losses
    node.demotion.offer([])
    assert bool(node.demotion.missed_blocks) == (scarce != "nothing")
