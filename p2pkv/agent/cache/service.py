"""Prefix lookups, fetch planning, and the components shared by the cache's read and write paths.

This code runs on the event loop thread and does no socket I/O. Block data is copied by native threads.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Final

from p2pkv.agent.cache.capacity_wait import CapacityWait
from p2pkv.agent.cache.spans import CacheSpans
from p2pkv.agent.cache.stats import CacheStats
from p2pkv.agent.placement import PromptHeads
from p2pkv.agent.pool.borrow import Borrower
from p2pkv.agent.pool.forward import Forwarder
from p2pkv.agent.state import NodeState
from p2pkv.agent.tiers.announcer import SELF_SLOT
from p2pkv.agent.tiers.holders import KnownHolders, Runs, Sources
from p2pkv.agent.tiers.local_blocks import LocalBlocks
from p2pkv.fetch.cost_model import CostModel
from p2pkv.fetch.fetcher import Fetcher
from p2pkv.fetch.plan import Plan, Prefill, Source
from p2pkv.index.chain import Chain
from p2pkv.index.prefix import PrefixIndex, is_inferable
from p2pkv.ranges import Ranges
from p2pkv.store.dram import NAMESPACES_MAX
from p2pkv.store.verifier import Verifier
from p2pkv.tracing.tracer import Tracer
from p2pkv.transport.io_workers import IoWorkers
from p2pkv.types import Status, Tier
from p2pkv.wire.engine import Matched, NodeMatch
from p2pkv.wire.engine_types import BlockOrigin
from p2pkv.wire.saved import SavedPrefill
from p2pkv.wire.token_sources import SOURCE_BY_CODE, TokenSource

_USES_MAX: Final = 255  # where a block's count of reads saturates
_PEER_IF_KNOWN: Final = bytes.maketrans(b"\0\1", bytes([BlockOrigin.NONE, BlockOrigin.PEER]))
_STATUS_OF_ORIGIN: Final = bytes(Status.MISS if origin == BlockOrigin.NONE else Status.OK for origin in range(256))


class CacheService:
    """This node's KV cache service. It answers prefix lookups, and holds the components that read and store requests
    use.

    Args:
        heads: the rules that keep new blocks from evicting the beginning of their prompt.
        fetcher: the component that fetches KV blocks from peers, disks and shared storage.
        cost_model: the model that decides how much of a prefix is faster to fetch than to recompute.
        loans: the component that knows which prompts are borrowed from peers.
        forwarder: the component that makes room by moving prompts to peers.
        verifier: the component that verifies adopted blocks, if the memory is kept.
        on_read_failed: callback that receives the blocks and the statuses of a read that did not deliver them all.
    """

    def __init__(
        self,
        *,
        node: int,
        state: NodeState,
        blocks: LocalBlocks,
        heads: PromptHeads,
        index: PrefixIndex,
        holders: KnownHolders,
        fetcher: Fetcher,
        cost_model: CostModel,
        io: IoWorkers,
        lease_ttl_s: float,
        loans: Borrower | None = None,
        forwarder: Forwarder | None = None,
        verifier: Verifier | None = None,
        on_read_failed: Callable[[Chain, bytes], None] = lambda chain, statuses: None,
        tracer: Tracer | None = None,
    ) -> None:
        self.node = node
        self.state = state
        self.blocks = blocks
        self.heads = heads
        self.store = blocks.store
        self.holders = holders
        self.fetcher = fetcher
        self.cost_model = cost_model
        self.io = io
        self.loans = loans
        self.forwarder = forwarder
        self.verifier = verifier
        self.on_read_failed = on_read_failed
        self.lease_ttl_s = lease_ttl_s
        self.prefill_rates: dict[int, Prefill] = {}  # by namespace, the latest prefill rate that an engine reported
        self.stats = CacheStats(self.store, self.prefill_rates)
        self.capacity_wait = CapacityWait()
        self.spans = CacheSpans(tracer or Tracer(), node)
        self._index = index

    def plan(self, chain: Chain, prefill: Prefill | None, deadline_s: float = math.inf) -> Plan:
        """Choose a source for each KV block of a load that starts now, and return the resulting fetch plan.

        If a prefill rate is given, the fetch plan omits the trailing blocks that are faster to recompute than to fetch.
        """
        planned = self.cost_model.plan(
            self.holders.nearest(chain),
            block_bytes=self.store.block_bytes(chain.namespace),
            prefill=prefill,
            deadline_s=deadline_s,
        )
        for run in planned.runs:
            if run.source.node:  # a direct read of a peer's GPU pages never reaches the fetcher
                self.cost_model.record_read(chain, run.positions)
        return planned

    def match(
        self,
        chain: Chain,
        *,
        engine: int,
        detail: bool,
        prefill: Prefill | None = None,
        counted: bool = True,
        with_sources: bool = False,
    ) -> Matched:
        """Look up which of a prompt's KV blocks are cached locally or on peers, using only this node's copy of the
        block index.

        If the engine's prefill rate is given, remote blocks that are faster to recompute than to fetch are reported as
        absent. If ``counted`` is false, the cost model's statistics omit the lookup. ``with_sources`` adds each block's
        fastest tier. ``engine`` identifies the connection that asks.
        """
        namespace = chain.namespace
        local = self.store.present(namespace, chain.hashes)
        present = bytearray(self.holders.locate(chain).translate(_PEER_IF_KNOWN))
        Ranges.where(local).fill(present, BlockOrigin.LOCAL)
        if prefill is not None and counted:
            self.prefill_rates[namespace] = prefill
            if len(self.prefill_rates) > NAMESPACES_MAX:
                del self.prefill_rates[next(iter(self.prefill_rates))]
        statuses = bytearray()
        remote = Ranges.where(present, BlockOrigin.PEER)
        nearest = self.holders.nearest(chain, local) if remote and (with_sources or prefill is not None) else []
        if prefill is not None and remote:
            loaded_blocks = self.cost_model.blocks_to_load(
                engine, chain, nearest, block_bytes=self.store.block_bytes(namespace), prefill=prefill, counted=counted
            )
            recomputed = remote - Ranges.span(0, loaded_blocks)
            if recomputed:
                recomputed.fill(statuses := present.translate(_STATUS_OF_ORIGIN), Status.RECOMPUTE)
                recomputed.fill(present, BlockOrigin.NONE)
        if prefill is not None and counted:
            self.cost_model.record_prefill(engine, prefill.of(_prefix_length(present), len(chain)))
        nodes: list[NodeMatch] = []
        if detail:
            infer = is_inferable(self.store.layout(namespace))
            for row in self._index.match(chain.keys, infer=infer):
                node = self.node if row.node == SELF_SLOT else self.holders.slot_node(row.node)
                if node is not None:
                    nodes.append(NodeMatch(int(node), row.depth, *row.by_tier))
        sources = _source_codes(local, nearest) if with_sources else b""
        return Matched(bytes(present), _prefix_length(local), _prefix_length(present), nodes, bytes(statuses), sources)

    def saved_prefill(self) -> SavedPrefill:
        """Count the engines' latest reads from the arena, and return this node's savings since the agent started."""
        self.stats.savings.direct_reads(self.store.core.direct_reads()[0], self.blocks.layouts.in_use)
        return self.stats.savings.confirmed()

    def read_stamp(self, namespace: int, block_hash: bytes) -> float:
        """Return a value that changes whenever a block is read from the arena, also through the block directory."""
        self.store.core.reused(namespace, [block_hash], time.monotonic())  # counts a pending read of that kind
        if (block := self.store.lookup_range(namespace, [block_hash])[0]) is None:
            return 0
        return block.uses if block.uses < _USES_MAX else block.used_at


def _source_codes(local: bytes, nearest: Runs) -> bytes:
    """Return ``sources`` of MATCHED. ``nearest`` may be empty if only the arena has any of the blocks."""
    if not nearest:
        return bytes(local).replace(b"\1", bytes([SOURCE_BY_CODE.index(TokenSource.MEMORY)]))
    return b"".join([bytes([SOURCE_BY_CODE.index(_fastest(sources))]) * len(blocks) for blocks, sources in nearest])


def _fastest(sources: Sources) -> TokenSource:
    """Return the fastest tier among a block's sources. A peer's memory comes before this node's disk."""

    def slowness(source: Source) -> tuple[Tier, bool]:
        return max(source.tier, Tier.DRAM), source.is_peer

    fastest = min(sources, key=slowness, default=None)
    if fastest is None:
        return TokenSource.ANY_TIER
    if fastest.is_peer:
        return TokenSource.PEER
    if fastest.tier == Tier.SHARED:
        return TokenSource.SHARED
    return TokenSource.DISK if fastest.tier == Tier.SSD else TokenSource.MEMORY


def _prefix_length(flags: bytes | bytearray) -> int:
    """Return the number of leading non-zero flags."""
    return (flags + b"\0").index(0)
