"""Builds all components of placement, in the order in which the agent needs them: for its tiers, node and pool."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from p2pkv._native import PageTable, WriteQueue
from p2pkv.agent.kept.checkpoints import KeptCheckpoints
from p2pkv.agent.kept.journal import Journal
from p2pkv.agent.placement.admission import Admission, LayoutTable
from p2pkv.agent.placement.arena_pressure import ArenaPressure
from p2pkv.agent.placement.checkpoints import CheckpointRecords
from p2pkv.agent.placement.copies import Copies, Reason
from p2pkv.agent.placement.disk_checkpoints import DiskCheckpoints
from p2pkv.agent.placement.disk_share import returned_share_max
from p2pkv.agent.placement.eviction import Eviction
from p2pkv.agent.placement.facts import LowerTierFacts, PeerFacts
from p2pkv.agent.placement.flush_order import FlushOrder
from p2pkv.agent.placement.forwarding import Forwarding
from p2pkv.agent.placement.homes import Homes
from p2pkv.agent.placement.late_pages import LatePages
from p2pkv.agent.placement.late_saves import LateSaveRules
from p2pkv.agent.placement.prompt_heads import PromptHeads
from p2pkv.agent.placement.quota_room import QuotaRoom
from p2pkv.agent.placement.read_room import ReadRoom
from p2pkv.agent.placement.retired_weights import RetiredWeights
from p2pkv.agent.placement.reuse_history import NewBlocks, ReuseHistory
from p2pkv.agent.placement.reuse_listener import ReuseListener
from p2pkv.agent.placement.shard_groups import ShardGroups
from p2pkv.agent.placement.shortage import MemoryShortage, Totals
from p2pkv.agent.placement.stop_order import StopOrder
from p2pkv.agent.placement.stop_saves import StopSaves
from p2pkv.agent.placement.stray_checkpoints import StrayCheckpoints
from p2pkv.agent.placement.superseded import SupersededCheckpoints
from p2pkv.agent.placement.tails import Tails
from p2pkv.agent.placement.use_times import UseTimes
from p2pkv.agent.placement.write_backlog import WriteBacklog, WritePolicy
from p2pkv.agent.placement.write_budget import WriteBudget
from p2pkv.agent.placement.write_plan import Slots, WritePlanner
from p2pkv.agent.state import NodeState
from p2pkv.index.chain import Chain
from p2pkv.index.prefix import PrefixIndex
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.ranges import Ranges
from p2pkv.store.disk_manifest import SLOT_BYTES_MIN
from p2pkv.store.disks import Disks
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.reuse import History
from p2pkv.store.quotas import Quotas
from p2pkv.store.tier import LowerTier


class TierWrites(NamedTuple):
    """The decisions about the writes to one lower tier.

    Attributes:
        queue: the blocks that wait. The tier takes its batches from it.
        backlog: selects the blocks for that queue, and whose prompt is next.
        planner: knows the tier's size, and each tenant's share of it.
        budget: the daily limit.
        read_room: selects the blocks that leave the arena for a read from the tier.
        flush_order: lists what a stopping agent writes.
    """

    policy: WritePolicy
    queue: WriteQueue
    backlog: WriteBacklog
    planner: WritePlanner
    budget: WriteBudget
    read_room: ReadRoom
    flush_order: FlushOrder


class TierPlacement:
    """The part of placement that a node's tiers need in order to open.

    Attributes:
        pages: knows which blocks the engines' pages hold.
        history: knows which blocks were reused or evicted.
        pressure: enforces the arena's quotas, and selects the blocks that are close to eviction.
        disk_checkpoints: None unless the node has opened a disk tier.
    """

    def __init__(
        self,
        store: DramStore,
        prompts: PromptOrder,
        quotas: Quotas,
        index: PrefixIndex,
        page_table: PageTable,
        clock: Callable[[], float],
    ) -> None:
        self.store = store
        self.prompts = prompts
        self.quotas = quotas
        self.clock = clock
        self.pages = LatePages(page_table)
        self.history = ReuseHistory(index, NewBlocks(store.stats().capacity_bytes, store.block_bytes, clock))
        self.pressure = ArenaPressure(store, quotas)
        self.disk_checkpoints: DiskCheckpoints | None = None

    def writes_to(
        self,
        tier: LowerTier,
        policy: WritePolicy,
        *,
        write_max: int = 0,
        capacity_bytes: int = 0,
        slots: Slots | None = None,
        quotas: Quotas | None = None,
        elsewhere: Callable[[bytes], bytes] | None = None,
        superseded: Callable[[bytes], Ranges] = lambda keys: Ranges(),
    ) -> TierWrites:
        """Build the decisions about a lower tier's writes. :class:`WritePlanner` describes the last five arguments.

        Args:
            write_max: the maximum number of bytes to write per day, or 0 for no limit.
        """
        planner = WritePlanner(
            self.store,
            tier,
            self.history,
            self.prompts,
            capacity_bytes=capacity_bytes,
            slots=slots,
            quotas=quotas,
            elsewhere=elsewhere,
            superseded=superseded,
        )
        queue = WriteQueue()
        budget = WriteBudget(write_max, self.clock)
        backlog = WriteBacklog(queue, planner, self.history, policy, budget)
        read_room = ReadRoom(self.store, tier, planner, backlog)
        flush_order = FlushOrder(self.store, tier, self.prompts, planner)
        return TierWrites(policy, queue, backlog, planner, budget, read_room, flush_order)

    def writes_to_disk(
        self, disks: Disks, policy: WritePolicy, write_max: int, quotas: Quotas, on_peer_disks: Callable[[bytes], bytes]
    ) -> TierWrites:
        """Do the same for the node's disks, and begin to decide what they evict first and last."""
        disks.resist_scans(returned_share_max(disks.capacity_bytes, self.store.stats().capacity_bytes))
        self.disk_checkpoints = DiskCheckpoints(disks, self.prompts, self.store.layouts)
        return self.writes_to(
            disks,
            policy,
            write_max=write_max,
            capacity_bytes=disks.capacity_bytes,
            slots=Slots(sum(device.extents_bytes for device in disks.all), SLOT_BYTES_MIN),
            quotas=quotas,
            elsewhere=on_peer_disks,
            superseded=self.disk_checkpoints.superseded,
        )


class PoolPlacement(NamedTuple):
    """The decisions that depend on what peers hold.

    Attributes:
        homes: chooses the node that keeps a prompt, and judges peers' requests.
        forwarding: selects the prompts that move before their eviction.
        checkpoints: records the checkpoints that requests use.
        strays: finds the checkpoints whose prompts this node does not keep.
    """

    homes: Homes
    forwarding: Forwarding
    checkpoints: CheckpointRecords
    strays: StrayCheckpoints


class Placement:
    """The placement of one node's blocks.

    Args:
        policy: the name of the eviction policy. See :class:`Eviction` for the last three arguments.
        in_pool: whether the node shares its memory with peers.
        totals: returns the counters that show whether memory is short.

    Attributes:
        eviction: runs the arena's eviction policy.
        copies: records which of the arena's copies are spare.
        heads: keeps a prompt's new blocks from evicting its earlier ones.
        admission: limits the blocks that arrive in the background.
        reuse: records the reuse that requests show.
        retired_weights: finds the layouts of weights that no engine has.
        shortage: tells whether memory is short.
        late_saves: selects the blocks to save from GPU pages while it is.
        stop_saves, stop_order: select them during an engine's stop, and rank them with all other blocks.
        tails: records what requests leave beyond their last checkpoint.

    Raises:
        ConfigError: no eviction policy has the given name.
    """

    def __init__(
        self,
        tiers: TierPlacement,
        policy: str,
        *,
        in_pool: bool,
        state: NodeState,
        layouts: LayoutTable,
        lower: LowerTierFacts,
        totals: Callable[[], Totals] = lambda: Totals(0, 0, 0, 0),
        on_chosen: Callable[[], None] = lambda: None,
        journal: Journal[History] | None = None,
        checkpoints: KeptCheckpoints | None = None,
    ) -> None:
        store = tiers.store
        pages = tiers.pages
        quotas = tiers.quotas
        clock = tiers.clock
        self._in_pool = in_pool
        self._disk_checkpoints = tiers.disk_checkpoints
        self._store = store
        self.prompts = tiers.prompts
        self.pages = pages
        self.lower = lower
        self.admission = Admission(state=state, store=store, layouts=layouts, quotas=quotas)
        self._shard_groups = ShardGroups(store.layouts, pages)
        self.heads = PromptHeads(store, self.prompts, quotas, lower.keeps_beginning, clock)
        self.reuse = ReuseListener(tiers.history, lower)
        self.retired_weights = RetiredWeights()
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
            checkpoints=CheckpointRecords(
                store, peers, self.eviction, self._shard_groups, self._superseded, self._disk_checkpoints
            ),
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
