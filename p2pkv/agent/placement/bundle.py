"""Builds the parts of placement that every node has. Those that concern peers belong to its pool member."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from p2pkv.agent.kept.checkpoints import KeptCheckpoints
from p2pkv.agent.kept.journal import Journal
from p2pkv.agent.placement.admission import Admission, LayoutTable
from p2pkv.agent.placement.checkpoints import CheckpointRecords
from p2pkv.agent.placement.copies import Copies, Reason
from p2pkv.agent.placement.eviction import Eviction
from p2pkv.agent.placement.facts import LowerTierFacts, PeerFacts
from p2pkv.agent.placement.forwarding import Forwarding
from p2pkv.agent.placement.homes import Homes
from p2pkv.agent.placement.late_pages import LatePages
from p2pkv.agent.placement.late_saves import LateSaveRules
from p2pkv.agent.placement.prompt_heads import PromptHeads
from p2pkv.agent.placement.quota_room import QuotaRoom
from p2pkv.agent.placement.reuse_history import ReuseHistory
from p2pkv.agent.placement.reuse_listener import ReuseListener
from p2pkv.agent.placement.shard_groups import ShardGroups
from p2pkv.agent.placement.shortage import MemoryShortage, Totals
from p2pkv.agent.placement.stop_order import StopOrder
from p2pkv.agent.placement.stop_saves import StopSaves
from p2pkv.agent.placement.stray_checkpoints import StrayCheckpoints
from p2pkv.agent.placement.superseded import SupersededCheckpoints
from p2pkv.agent.placement.tails import Tails
from p2pkv.agent.placement.use_times import UseTimes
from p2pkv.agent.state import NodeState
from p2pkv.index.chain import Chain
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.reuse import History
from p2pkv.store.quotas import Quotas


class PoolPlacement(NamedTuple):
    """The decisions that depend on what peers hold."""

    homes: Homes
    forwarding: Forwarding
    checkpoints: CheckpointRecords
    strays: StrayCheckpoints


class Placement:
    """The placement of one node's blocks.

    Args:
        policy: the name of the eviction policy. See :class:`Eviction` for the last three arguments.
        in_pool: whether the node shares its memory with peers.
        reuse: the history that the lower tiers' write policies consult.
        totals: returns the counters that show whether memory is short.

    Raises:
        ConfigError: no eviction policy has the given name.
    """

    def __init__(
        self,
        store: DramStore,
        policy: str,
        *,
        in_pool: bool,
        state: NodeState,
        layouts: LayoutTable,
        pages: LatePages,
        lower: LowerTierFacts,
        quotas: Quotas,
        prompts: PromptOrder,
        reuse: ReuseHistory,
        clock: Callable[[], float],
        totals: Callable[[], Totals] = lambda: Totals(0, 0, 0, 0),
        on_chosen: Callable[[], None] = lambda: None,
        journal: Journal[History] | None = None,
        checkpoints: KeptCheckpoints | None = None,
    ) -> None:
        self._in_pool = in_pool
        self._store = store
        self.prompts = prompts
        self.pages = pages
        self.lower = lower
        self.admission = Admission(state=state, store=store, layouts=layouts, quotas=quotas)
        self._shard_groups = ShardGroups(store.layouts, pages)
        self.heads = PromptHeads(store, prompts, quotas, lower.keeps_beginning, clock)
        self.reuse = ReuseListener(reuse, lower)
        self.copies = Copies(store)
        self.shortage = MemoryShortage(store.stats().capacity_bytes, totals, clock)
        self.stop_order = StopOrder(store, UseTimes(store, pages), quotas, clock)
        self.late_saves = LateSaveRules(store, self.copies, pages, lower, self.stop_order, self.shortage)
        self._superseded = SupersededCheckpoints(store, pages, lower, self.shortage)
        self.eviction = Eviction(
            store,
            policy,
            late_saves=self.late_saves,
            superseded=self._superseded,
            on_chosen=on_chosen,
            clock=clock,
            journal=journal,
            checkpoints=checkpoints,
            has_lower_tier=bool(lower),
        )
        self.stop_saves = StopSaves(pages, self.late_saves, self.stop_order, self.eviction)
        self.tails = Tails(self.eviction, self._shard_groups, self._superseded)
        if not in_pool:
            self.copies.on_peer_lost()  # the blocks may be adopted from a run that took part

    def with_peers(self, peers: PeerFacts) -> PoolPlacement:
        """Build the parts for this node's pool member."""
        store = self._store
        quota = QuotaRoom(store, self.admission, self.prompts)
        return PoolPlacement(
            homes=Homes(store, self.copies, self.pages, self.lower, peers, self.admission, quota, self._superseded),
            forwarding=Forwarding(store, peers, quota, self.prompts),
            checkpoints=CheckpointRecords(store, peers, self.eviction, self._shard_groups, self._superseded),
            strays=StrayCheckpoints(store, self.pages, peers),
        )

    def on_staged(self, blocks: Chain) -> None:
        """Handle blocks that were copied into the arena only for a peer, which has had time to lease them."""
        self.late_saves.review(blocks)
        if not self._in_pool:  # only a member of the pool leaves them to the peer
            return
        on_disk = blocks.pick(self.lower.on_disk(blocks))
        advisor = self.eviction.pooled(blocks.namespace) if on_disk else None
        if advisor is not None:
            self.copies.leave_to(Reason.DISK, on_disk, advisor)
