"""Replays a trace on a cell of simulated nodes, which run the agent's real store, eviction policy and pool code.

Messages arrive instantly, no block data is copied, and every node knows at once which blocks the others hold.
:class:`Cell` serves one request at a time.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

import msgspec

from p2pkv._native import PageTable
from p2pkv.agent.misses.checkpoints import has_departed
from p2pkv.agent.misses.counter import HISTORY_RECORDS
from p2pkv.agent.peers.link_reads import Traffic
from p2pkv.agent.placement import Placement, Protection, TierPlacement
from p2pkv.agent.pool.link_share import LinkShare
from p2pkv.agent.pool.member import PoolMember
from p2pkv.agent.state import NodeState
from p2pkv.agent.tiers.intake import Intake
from p2pkv.agent.tiers.layouts import Layouts
from p2pkv.agent.tiers.lower_tiers import LowerTiers
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, make_report, rounded
from p2pkv.bench.sim.cache import CacheRow, distinct_blocks
from p2pkv.bench.sim.store_replay import LAYOUT
from p2pkv.bench.trace import Request
from p2pkv.fetch.plan import Source
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import index_keys, pack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.store.base import PAGE_BYTES
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.advisor import STORE_BATCH_BLOCKS
from p2pkv.store.eviction.policy import LRU
from p2pkv.store.quotas import Quotas
from p2pkv.types import CHECKSUM_BYTES, Layout, Tier
from p2pkv.wire.causes import EVICTION_AGES_S
from p2pkv.wire.protect import Protect

NODES_MAX: Final = 256


class Totals(NamedTuple):
    """Block counts of the measured requests. ``sent`` includes engines' reads from peers and the pool's own moves."""

    requested: int
    hits: int
    sent: int


class Node:
    """One simulated agent. It also implements :class:`p2pkv.agent.pool.peers.Peers` for its own pool member."""

    def __init__(
        self, cell: Cell, number: int, blocks: int, *, pooled: bool, block_bytes: int, bytes_per_s: float
    ) -> None:
        self._cell = cell
        self.number = number
        self.store = DramStore(blocks * block_bytes, extent_bytes=blocks * block_bytes)
        self.layouts = layouts = Layouts(self.store, lambda: None, lambda: None)
        self.namespace = layouts.open(msgspec.structs.replace(LAYOUT, block_bytes=block_bytes))
        self.state = NodeState()
        quotas = Quotas((), 0, key="")
        tiers = TierPlacement(self.store, PromptOrder(), quotas, PrefixIndex(max_nodes=1), PageTable(), cell.clock)
        self.placement = Placement(
            tiers, cell.policy, in_pool=pooled, state=self.state, layouts=layouts, lower=LowerTiers()
        )
        self.eviction = self.placement.eviction
        self.intake = Intake(self.placement.admission, self.store, self._fetch)
        self.pool = PoolMember(
            store=self.store,
            placement=self.placement,
            peers=self,
            intake=self.intake,
            enabled=pooled,
            bytes_per_s=bytes_per_s,
            link=LinkShare(lambda: math.inf, lambda _: Traffic(), cell.clock),
        )

    def put(self, hashes: Sequence[bytes], namespace: int | None = None) -> None:
        """Store blocks, and announce the changes."""
        store, namespace, now = self.store, namespace or self.namespace, self._cell.clock()
        for first in range(0, len(hashes), STORE_BATCH_BLOCKS):
            slots, _ = store.reserve_range(namespace, hashes[first : first + STORE_BATCH_BLOCKS], now)
            store.commit_range(slots, bytes(CHECKSUM_BYTES * len(slots)), now)
        if (changes := store.take_changes()) is not None:
            self._cell.index.apply(self.number, pack_keys(changes.gone), Tier.GONE)
            self._cell.index.apply(self.number, pack_keys(changes.dram), Tier.DRAM)
            self.pool.on_blocks_stored(changes.dram)

    async def look_up(self, chain: Sequence[bytes]) -> int:
        """Handle an engine's lookup, and return how many of the prompt's leading blocks exist in the cell."""
        found = leading(self._cell.index.contains_any(index_keys(self.namespace, chain)))
        self.pool.on_lookup(Chain.of(self.namespace, chain))
        await self._cell.settle()
        return found

    def read(self, prefix: Sequence[bytes], namespace: int | None = None) -> None:
        """Deliver a cached prefix to the engine, through this node's arena."""
        if not prefix:
            return
        store, namespace, now = self.store, namespace or self.namespace, self._cell.clock()
        window = self.pool.borrower.window(namespace, prefix[-1]) or len(prefix)
        for first in range(0, len(prefix), window):
            part = prefix[first : first + window]
            lease = store.pin_range(namespace, part, 1.0, now, 1).lease_id
            self._cell.sent += store.present(namespace, part).count(0)
            self.put(part, namespace)
            store.release(lease, now)
            self.pool.borrower.on_delivered(Chain.of(namespace, part))

    async def save(self, computed: Sequence[bytes], namespace: int | None = None) -> None:
        """Store the blocks that the engine has computed."""
        for first in range(0, len(computed), STORE_BATCH_BLOCKS):
            self.put(computed[first : first + STORE_BATCH_BLOCKS], namespace)
            await self._cell.settle()
        self.store.touch(namespace or self.namespace, computed, self._cell.clock())
        await self._cell.settle()

    def holders(self, keys: bytes, *, infer: bool = False) -> list[tuple[int, int]]:
        """Return (node, depth) for the peers that have a prompt's first blocks, deepest first."""
        rows = [(row.node, row.depth) for row in self._cell.index.match(keys) if row.node != self.number]
        return sorted(rows, key=lambda row: -row[1])

    def cached(self, chain: Chain) -> bytes:
        """Return a byte per block: 1 if any node has it, including this one."""
        return self._cell.index.contains_any(chain.keys)

    def has_left(self, blocks: Chain) -> bool:
        """Return whether the first of some blocks of a prompt was in the cell, and is gone."""
        return has_departed(self._cell.index, blocks)

    def announce_all(self) -> bool:
        """Return whether the index has all blocks of all peers, and not only a sample."""
        return True

    def supports(self, node: int, feature: str) -> bool:
        """Return whether a peer advertises a feature."""
        return True

    def on_moved(self, node: int, namespace: int, hashes: Sequence[bytes]) -> None:
        """Do nothing, because the simulated index is never behind."""

    def announce_soon(self) -> None:
        """Do nothing, because the simulated index is never behind."""

    async def protect(self, protection: Protection) -> None:
        """Do nothing, because a simulated load never fails."""

    def sample(self, count: int) -> list[int]:
        """Return up to ``count`` random peers."""
        others = [node.number for node in self._cell.nodes if node is not self]
        return self._cell.rng.sample(others, min(count, len(others)))

    async def request(self, node: int, message: msgspec.Struct) -> msgspec.Struct:
        """Run a peer's handler for a request."""
        while self._cell.nodes[node].eviction.busy:  # a real peer's policy runs while the request travels
            await asyncio.sleep(0)
        response = self._cell.nodes[node].pool.handlers[type(message)](self.number, message)
        return await response if inspect.isawaitable(response) else response

    async def _fetch(self, namespace: int, hashes: Sequence[bytes], timeout_s: float, source: Source | None) -> None:
        """Store those of the blocks that a peer has."""
        await asyncio.sleep(0)  # lets the policy make room, as it does while a real request travels
        assert source is not None
        there = self._cell.nodes[source.node].store.present(namespace, hashes)
        self._cell.sent += sum(there)
        self.put([key for key, present in zip(hashes, there, strict=True) if present], namespace)

    def layout(self, node: int, namespace: int) -> Layout | None:
        """Return the layout that a peer advertises for a namespace, if any."""
        return self._cell.nodes[node].store.layout(namespace)


class Cell:
    """``nodes`` simulated agents with ``blocks`` blocks each. Unless ``pooled``, they only read from each other."""

    def __init__(
        self,
        nodes: int,
        blocks: int,
        *,
        pooled: bool = True,
        seed: int = 0,
        block_bytes: int = PAGE_BYTES,
        bytes_per_s: float = math.inf,
        policy: str = LRU,
    ) -> None:
        self.policy = policy
        self.now = 0.0
        self.sent = 0
        self.rng = random.Random(seed)
        self.index = PrefixIndex()
        self.index.keep_history(HISTORY_RECORDS, EVICTION_AGES_S)
        self.nodes = [
            Node(self, number, blocks, pooled=pooled, block_bytes=block_bytes, bytes_per_s=bytes_per_s)
            for number in range(nodes)
        ]

    def clock(self) -> float:
        """Return the simulated time in seconds."""
        return self.now

    async def serve(self, request: Request, at: int) -> int:
        """Replay a request on one node: look it up, read the cached prefix and store the rest. Return the hits."""
        node, chain, self.now = self.nodes[at], block_hashes(request), request.at_s
        found = await node.look_up(chain)
        node.read(chain[:found])
        await node.save(chain[found:])
        return found

    async def protect(self, slot: int, request: Protect) -> int:
        """Deliver a router's request to a node, and return the number of protected blocks."""
        return self.nodes[slot].eviction.on_protect(request).blocks

    async def settle(self) -> None:
        """Run the nodes' background work until none is left."""
        await asyncio.sleep(0)
        while any(node.pool.busy or node.eviction.busy for node in self.nodes):
            await asyncio.sleep(0)


def block_hashes(request: Request) -> list[bytes]:
    """Return the block hashes of a traced request."""
    return [key.to_bytes(8, "little") for key in request.chain]


def leading(flags: bytes) -> int:
    """Return the number of bytes before the first zero."""
    return (flags + b"\0").index(0)


def replay(cell: Cell, trace: Sequence[Request], route: Callable[[int], int], tick: Callable[[int], None]) -> Totals:
    """Replay a trace, and count its second half. ``route`` maps a request's number to the node that serves it."""

    async def serve_all() -> Totals:
        first, requested, hits = len(trace) // 2, 0, 0
        for number, request in enumerate(trace):
            if number == first:
                requested = hits = cell.sent = 0
            if request.chain:
                hits += await cell.serve(request, route(number))
            requested += len(request.chain)
            if not number % 256:
                tick(number)
        return Totals(requested, hits, cell.sent)

    return asyncio.run(serve_all())


def run(
    trace: Sequence[Request], node_counts: Sequence[int], sizes: Sequence[int], policy: str, progress: Progress
) -> Report:
    """Simulate cells of each number of nodes, with each size in blocks per node. Requests go to random nodes."""
    distinct, rows = distinct_blocks(trace), []
    for size in sizes:
        percent = {}
        for nodes in node_counts:
            name, rng = f"{nodes} node{'s' * (nodes > 1)}", random.Random(1)
            route = [rng.randrange(nodes) for _ in trace]
            tick = partial(_report_progress, progress, f"{name} of {size} blocks", len(trace))
            totals = replay(Cell(nodes, size, policy=policy), trace, route.__getitem__, tick)
            percent[name] = rounded(100 * totals.hits / max(1, totals.requested))
        rows.append(CacheRow(blocks=size, share_percent=rounded(100 * size / distinct), hit_percent=percent))
    progress.step("all", 1, 1)
    return make_report("sim-cache", rows, [])


def _report_progress(progress: Progress, name: str, total: int, done: int) -> None:
    progress.step(name, done, total)
