"""A cell that runs the real store, placement, pool and late saves. Its engines, disks and network are simulated."""

import inspect
import math
from array import array
from collections import OrderedDict
from types import SimpleNamespace

from p2pkv._native import PageTable
from p2pkv.agent.hbm.late_saves import LateSaves
from p2pkv.agent.hbm.pools import Pools
from p2pkv.agent.hbm.save_queue import DroppedSaves
from p2pkv.agent.peers.link_reads import Traffic
from p2pkv.agent.placement.bundle import Placement, TierPlacement
from p2pkv.agent.pool.link_share import LinkShare
from p2pkv.agent.pool.member import PoolMember
from p2pkv.agent.tiers.intake import Intake
from p2pkv.agent.tiers.lower_tiers import LowerTiers
from p2pkv.agent.tiers.peer_disks import PeerDisks
from p2pkv.bench.sim import pool as sim
from p2pkv.fetch.plan import Source
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.ranges import Ranges
from p2pkv.store.base import PAGE_BYTES
from p2pkv.store.quotas import Quotas
from p2pkv.types import CHECKSUM_BYTES, Tier
from p2pkv.wire.pages import AttachPool, ExpirePages, FilledPage, UpdatePages
from p2pkv.wire.pool import FEATURE

ARENA_BLOCKS = 96
PAGES = 48


def flags(keys, members):
    return bytes(key in members for key in unpack_keys(keys))


class Disk:
    """A large disk tier with the policy ``all``. Blocks are named by index key."""

    writes_through = False
    writable = True

    def __init__(self, node):
        self.demotion = self
        self.blocks = set()
        self.queued = {}  # hashes by index key
        self._node = node

    def has(self, keys):
        return flags(keys, self.blocks)

    def in_tier(self, blocks):
        return Ranges.where(self.has(blocks.keys))

    needs_no_write = in_tier

    def affords_copies(self, namespace):
        return True

    keeps_everything = affords_copies

    def offer_ahead(self, namespace, hashes):
        blocks = Chain.of(namespace, hashes)
        self.queued.update(zip(blocks.unpacked, blocks.hashes, strict=True))


class DisksOfPeers(PeerDisks):
    """The real view of peers' disks, on the cell's common index."""

    def __init__(self, node):
        super().__init__(node.cell.index, SimpleNamespace(card=SimpleNamespace(features=[FEATURE])))
        self._number = node.number

    def _is_member(self, slot):
        return slot != self._number


class Engine:
    """A pool of pages in LRU order. It is also its own ``Pool`` and ``SaveQueue``."""

    backlog = 0

    def __init__(self, node):
        self.spec = AttachPool([node.namespace], ["worker"], PAGES, PAGE_BYTES, save=True)
        self.generations = memoryview(array("Q", [0] * PAGES))
        self.number = node.pools.table.add_pool(self.spec.namespaces, self.generations)
        self.pages = OrderedDict.fromkeys(range(PAGES))  # their hashes, the next to be reused first
        self.expiring = set()
        self.is_late = False
        self._node = node
        self._generation = 0
        node.placement.pages.add_pool(self.number, self.spec)

    @property
    def blocks(self):
        return len(self.hashes())

    def holding(self, namespace, hashes):
        return list(filter(self.hashes().__contains__, hashes))

    def hashes(self, *, resident=False):
        return {block for page, block in self.pages.items() if block and not (resident and page in self.expiring)}

    def add(self, namespace, hashes):
        node = self._node
        in_pages = self.hashes()
        kept = node.placement.pages.not_deleted(Chain.of(namespace, [block for block in hashes if block in in_pages]))
        node.save_blocks(kept.hashes)
        node.late.on_saved(namespace, kept.hashes)

    async def wait_until_saved(self, timeout_s):
        pass

    async def report(self, expiring=(), renewed=()):
        self.expiring = self.expiring.difference(renewed).union(expiring) if self.is_late else set()
        message = ExpirePages(self.is_late, array("I", expiring).tobytes(), array("I", renewed).tobytes())
        response = self._node.late.on_report(self, self, message)
        if inspect.isawaitable(response):
            await response
        await self._node.cell.settle()

    async def hit(self, prompt):
        """Make the pages of a prompt the most recently used, and return the length of its cached prefix."""
        page_of = {block: page for page, block in self.pages.items()}
        pages = [page_of[block] for block in prompt if block in page_of]
        for page in reversed(pages):
            self.pages.move_to_end(page)
        await self.report(renewed=sorted(self.expiring.intersection(pages)))
        return sim.leading(bytes(block in page_of for block in prompt))

    async def fill(self, prompt, *, is_reported):
        """Put a prompt into pages. A request that is already running takes them without a report."""
        node = self._node
        cached = self.hashes()
        missing = [block for block in prompt if block not in cached]
        pages = list(self.pages)[: len(missing)]
        if is_reported:
            await self.report(expiring=list(self.pages)[: len(missing) + 2])
        filled = []
        for page, block in zip(pages, missing, strict=True):
            self._generation += 1
            self.generations[page] = self._generation
            self.pages[page] = block
            self.expiring.discard(page)
            filled.append(FilledPage(page, self._generation, 0, block))
        update = UpdatePages.of([], filled)
        node.late.before_update(self, update)
        node.pools.apply(self, update)
        node.placement.pages.unmark(node.namespace, prompt)
        after_hit = prompt[prompt.index(missing[0]) :]  # vLLM fills pages for these, even if it has some of them
        if self.is_late:
            node.late.on_filled(self, Chain.of(node.namespace, after_hit))
        else:
            self.add(node.namespace, after_hit)
        await self.hit(prompt)

    def crash(self):
        node = self._node
        loses_blocks = node.late.would_lose_blocks(self)
        node.late.remove(self)
        node.placement.pages.remove_pool(self.number)
        pages = node.pools.table.filled_pages(self.number)
        if loses_blocks:
            node.late.on_engine_gone(self, node.late.on_lost(self, pages))
        self.pages.clear()
        node.pools.apply(self, UpdatePages.of(pages))
        node.pools.table.remove_pool(self.number)


class Node(sim.Node):
    """An agent with one engine."""

    def __init__(self, cell, number):
        super().__init__(cell, number, ARENA_BLOCKS, pooled=True, block_bytes=PAGE_BYTES, bytes_per_s=math.inf)
        self.cell = cell
        self.disk = Disk(self) if cell.has_disks else None
        self.peer_disks = DisksOfPeers(self)
        self.lower = LowerTiers(self.disk, None, self.peer_disks)
        table = PageTable()
        self.pools = Pools(table, self._on_pages_changed)
        quotas = Quotas((), 0, key="")
        tiers = TierPlacement(self.store, PromptOrder(), quotas, PrefixIndex(max_nodes=1), table, cell.clock)
        self.placement = Placement(
            tiers, cell.policy, in_pool=True, state=self.state, layouts=self.layouts, lower=self.lower
        )
        self.placement.shortage.update = lambda: None
        self.eviction = self.placement.eviction
        self.intake = Intake(self.placement.admission, self.store, self._fetch)
        self.pool = PoolMember(
            store=self.store,
            placement=self.placement,
            peers=self,
            intake=self.intake,
            enabled=True,
            bytes_per_s=math.inf,
            link=LinkShare(lambda: math.inf, lambda _: Traffic(), cell.clock),
            on_claimed=lambda prompt: self.late.on_claimed(prompt),
        )
        service = SimpleNamespace(store=self.store, state=self.state, holders=SimpleNamespace(sources=self._sources))
        self.late = LateSaves(self.pools, service, self.placement, self.lower, self.pool.claims, DroppedSaves())
        self.engine = Engine(self)

    def peers(self):
        return [node for node in self.cell.nodes if node is not self]

    def in_arena(self):
        return self.store.keys(self.namespace, ARENA_BLOCKS)

    def in_memory(self):
        return set(self.in_arena()) | self.engine.hashes()

    def chain(self, hashes):
        return Chain.of(self.namespace, list(hashes))

    def put(self, hashes, namespace=None):
        now = self.cell.clock()
        with self.cell.watch_evictions(self):
            slots, _ = self.store.reserve_range(self.namespace, hashes, now)
            self.store.commit_range(slots, bytes(CHECKSUM_BYTES * len(slots)), now)
        self.announce(hashes)

    def save_blocks(self, hashes):
        self.put(hashes)
        if self.disk is not None:
            self.disk.offer_ahead(self.namespace, hashes)

    def announce(self, hashes=()):
        """Announce the fastest tier of these blocks, and of those that the arena has added or removed."""
        changes = self.store.take_changes()
        keys = set(unpack_keys(index_keys(self.namespace, hashes))).union(changes.gone if changes else ())
        tiers = {
            Tier.HBM: set(self.chain(self.engine.hashes()).unpacked),
            Tier.DRAM: set(self.store.index_keys()),
            Tier.SSD: self.disk.blocks if self.disk else set(),
            Tier.GONE: keys,
        }
        for tier, held in tiers.items():
            self.cell.index.apply(self.number, array("Q", sorted(keys & held)).tobytes(), tier)
            keys = keys - held
        if changes is not None:
            self.pool.on_blocks_stored(changes.dram)

    def write_to_disk(self):
        """Write the queued blocks that this node still owns, and that no peer's disk has."""
        if not self.disk.writable:
            return
        queued = self.chain(self.disk.queued.values())
        self.disk.queued.clear()
        owned = queued.select(self.store.core.owned(self.namespace, queued.hashes))
        written = owned.select(self.peer_disks.have(owned.keys), 0)
        self.disk.blocks.update(written.unpacked)
        self.placement.late_saves.review(written)

    def lose_from_disk(self, hashes):
        blocks = self.chain(hashes)
        self.disk.blocks.difference_update(blocks.unpacked)
        self.placement.copies.on_left_disk(blocks.keys)
        self.announce(hashes)

    def holders(self, keys, *, infer=False):
        rows = [(row.node, sum(row.by_tier[: Tier.DRAM])) for row in self.cell.index.match(keys)]
        return sorted(((node, depth) for node, depth in rows if depth and node != self.number), key=lambda row: -row[1])

    def _sources(self, blocks):
        held = [(peer.number, self.cell.index.tiers(peer.number, blocks.keys)) for peer in self.peers()]
        return [
            (range(at, at + 1), [Source(node, Tier(tiers[at])) for node, tiers in held if tiers[at] != Tier.GONE])
            for at in range(len(blocks))
        ]

    def _on_pages_changed(self, namespace, added, gone, removed_hashes):
        self.placement.late_saves.on_left_pages(Chain(namespace, removed_hashes, gone))
        self.announce([*removed_hashes, *self.engine.hashes()])


class Cell(sim.Cell):
    """Three nodes. ``watch_evictions`` returns a context manager that is given the node that stores."""

    def __init__(self, seed, watch_evictions, *, has_disks):
        super().__init__(0, ARENA_BLOCKS, seed=seed)
        self.has_disks = has_disks
        self.watch_evictions = watch_evictions
        self.nodes = [Node(self, number) for number in range(3)]
