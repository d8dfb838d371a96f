"""Makes each checkpoint follow its anchor: to the node whose policy keeps the anchor, and out of memory with it.

The pool's other rules therefore see only full-attention blocks. :mod:`p2pkv.store.eviction.checkpoints` has the terms.

Periodic checkpoints, and those whose anchors a sampled index omits, are evicted in LRU order until a request resumes
from them.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from p2pkv.agent.pool.borrow import Spawn
from p2pkv.agent.pool.checkpoint_plan import CheckpointPlanner, groups_of, states_of
from p2pkv.agent.pool.home import Home
from p2pkv.agent.pool.moves import Mover, PoolStats
from p2pkv.agent.pool.peers import Peers
from p2pkv.agent.tiers.eviction import Eviction
from p2pkv.errors import InvalidArgument, P2PKVError
from p2pkv.index.chain import Chain
from p2pkv.query.kv_groups import namespace_of
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.advisor import ARRIVAL_TIMEOUT_S
from p2pkv.store.eviction.checkpoints import Checkpoint
from p2pkv.store.eviction.pooled import PooledAdvisor
from p2pkv.types import Layout
from p2pkv.wire.checkpoints import CHECKPOINTS_MAX, FEATURE, GROUPS_MAX, Attach, Attached, Attachment, OfferedCheckpoint
from p2pkv.wire.limits import KEYS_MAX

SWEEP_FRACTION: Final = 1 / 64
"""Fraction of the arena's blocks that are stored between two sweeps. The checkpoints of that time move in batches."""
ANNOUNCEMENT_S: Final = 1.0
"""Time in seconds for which an anchor must be missing from the index. Its new home may not have announced it yet."""
HOLDERS_TRIED: Final = 8
"""Number of an anchor's holders that are asked. The index does not show which of them only borrowed it."""
OFFERS_IN_A_ROW: Final = 4
RETRY_SWEEPS: Final = 16
"""A checkpoint that no peer has taken in ``OFFERS_IN_A_ROW`` sweeps is offered only once in this many."""
UNTAKEN_FRACTION: Final = 1 / 8
"""Maximum fraction of the arena for such checkpoints. The policy cannot evict them, so they displace its prompts."""
RESTORE_POLL_S: Final = 0.05


class Checkpoints:
    """Records the checkpoints of this node's requests, and moves or evicts them later. Runs on the event loop thread.

    Args:
        mover: None if this node hands no blocks to peers.
    """

    def __init__(
        self,
        store: DramStore,
        eviction: Eviction,
        peers: Peers,
        home: Home,
        mover: Mover | None,
        stats: PoolStats,
        spawn: Spawn,
    ) -> None:
        self._store = store
        self._eviction = eviction
        self._peers = peers
        self._home = home
        self._mover = mover
        self._stats = stats
        self._spawn = spawn
        self._layouts: list[Layout] = []
        self._planners: dict[int, CheckpointPlanner | None] = {}  # by namespace, for these layouts
        self._stored = 0  # blocks since the last sweep
        self._sweeping = self._stopped = False
        self._orphaned_at: dict[Checkpoint, float] = {}
        self._offered: dict[Checkpoint, int] = {}  # the number of sweeps that found the anchor at a peer
        self._moving: set[Checkpoint] = set()  # a peer would count their branches again with each offer

    def on_lookup(self, lookup: Chain) -> list[Chain]:
        """Record the checkpoints of an engine's lookup, and return the prompts that the eviction policy should see."""
        layout = self._store.layout(lookup.namespace)
        if layout is not None and lookup and self._eviction.can_pool:
            planner = self._planner(lookup.namespace, layout)
            if planner is not None and planner.needs(lookup):
                asyncio.get_running_loop().call_soon(self._record, planner, lookup)
            if planner is not None and layout.window_tokens:
                return []
            if layout.window_tokens == 1:
                return states_of(lookup, self._peers.cached)
        return [] if lookup.first else [lookup]  # the policy needs a prompt's first blocks

    def on_attach(self, node: int, attach: Attach) -> Attached:
        """Keep those of a peer's checkpoints whose anchors this node keeps. Raise if the intake refuses the peer."""
        if sum(len(hashes) for each in attach.checkpoints for _, hashes in each.windows) > KEYS_MAX:
            raise InvalidArgument(f"the checkpoints have more than {KEYS_MAX} blocks")
        return Attached(bytes(self._attach(node, offer) for offer in attach.checkpoints))

    def _attach(self, node: int, offer: OfferedCheckpoint) -> Attachment:
        advisor = self._home.admit(node, [offer.namespace, *(namespace for namespace, _ in offer.windows)])
        anchor = Chain.of(offer.namespace, [offer.anchor])
        if 0 in advisor.tracks(anchor):
            return Attachment.DECLINED
        windows = {namespace: Chain.of(namespace, hashes) for namespace, hashes in offer.windows}
        advisor.checkpoints.add(Checkpoint(anchor, windows, offer.branches, self._eviction.clock()))
        self._eviction.schedule_step()
        owned = all(0 not in self._store.core.owned(*window) for window in offer.windows)
        return Attachment.OWNED if owned else Attachment.WANTED

    def on_blocks_stored(self, count: int) -> None:
        """Start a sweep if enough blocks have been stored since the last one."""
        self._stored += count
        if self._sweeping or self._stopped or (advisor := self._eviction.pool_advisor) is None:
            return
        oldest = next(iter(advisor.checkpoints), None)
        if oldest is not None and self._stored >= SWEEP_FRACTION * advisor.room(oldest.anchor.namespace).capacity:
            self._stored, self._sweeping = 0, True
            self._spawn(self._sweep(advisor))

    async def follow(self, advisor: PooledAdvisor, node: int, blocks: Chain) -> None:
        """Hand a peer the checkpoints of blocks that it has just taken over.

        The store that needs the room could evict them before the next sweep, which would make those blocks useless.
        """
        anchored = advisor.checkpoints.anchored_in(blocks)
        await self._offer(advisor, node, [each for each in anchored if set(self._present(each)) == {1}])

    def stop(self) -> None:
        """Start no more sweeps."""
        self._stopped = True

    def _planner(self, namespace: int, layout: Layout) -> CheckpointPlanner | None:
        """Return the planner of a layout's model, if that has both full-attention and windowed groups."""
        if (layouts := self._store.layouts()) != self._layouts:
            self._layouts, self._planners = layouts, {}
        if namespace not in self._planners:
            groups = groups_of(layout, layouts)
            is_hybrid = groups[-1].window_tokens and not groups[0].window_tokens
            planner = CheckpointPlanner(groups, self._peers.cached) if is_hybrid else None
            self._planners |= dict.fromkeys([namespace, *map(namespace_of, groups)], planner)
        return self._planners[namespace]

    def _record(self, planner: CheckpointPlanner, lookup: Chain) -> None:
        if (advisor := self._eviction.pooled(lookup.namespace)) is not None:
            planner.on_lookup(lookup, advisor.checkpoints, self._eviction.clock())
        elif self._eviction.restoring and not self._stopped:
            asyncio.get_running_loop().call_later(RESTORE_POLL_S, self._record, planner, lookup)

    async def _sweep(self, advisor: PooledAdvisor) -> None:
        """Move or evict the checkpoints whose anchors this node does not keep."""
        try:
            strays, offers = advisor.checkpoints.without_anchor(), defaultdict[int, list[Checkpoint]](list)
            self._orphaned_at = {each: self._orphaned_at[each] for each in strays if each in self._orphaned_at}
            self._offered = {each: self._offered.get(each, 0) for each in strays}
            for number, checkpoint in enumerate(strays, start=1):
                if (nodes := self._review(advisor, checkpoint)) and self._is_due(checkpoint):
                    for node in nodes:
                        offers[node].append(checkpoint)
                if not number % CHECKPOINTS_MAX:
                    await asyncio.sleep(0)
            for node, checkpoints in offers.items():
                await self._offer(advisor, node, checkpoints)
            self._limit_untaken(advisor)
        finally:
            self._sweeping = False

    def _is_due(self, checkpoint: Checkpoint) -> bool:
        """Count a sweep that found a checkpoint's anchor at a peer, and return whether to offer the checkpoint."""
        self._offered[checkpoint] = sweeps = self._offered[checkpoint] + 1
        return sweeps <= OFFERS_IN_A_ROW or not sweeps % RETRY_SWEEPS

    def _limit_untaken(self, advisor: PooledAdvisor) -> None:
        """Evict the least recently used of the checkpoints that no peer has taken, if they exceed their share."""
        left_bytes = UNTAKEN_FRACTION * self._store.stats().capacity_bytes
        for checkpoint, sweeps in reversed(self._offered.items()):
            if sweeps >= OFFERS_IN_A_ROW and checkpoint in advisor.checkpoints:
                left_bytes -= sum(len(each) * self._store.block_bytes(n) for n, each in checkpoint.windows.items())
                if left_bytes < 0 and 0 in advisor.tracks(checkpoint.anchor):
                    advisor.checkpoints.evict(checkpoint)

    def _review(self, advisor: PooledAdvisor, checkpoint: Checkpoint) -> list[int]:
        """Return the peers that may keep a checkpoint's anchor. Evict the checkpoint if the anchor has left memory."""
        anchor, stored, now = checkpoint.anchor, self._present(checkpoint), self._eviction.clock()
        if 0 in stored and now < checkpoint.used_at + ARRIVAL_TIMEOUT_S:
            return []
        if 1 not in stored:
            advisor.checkpoints.remove(checkpoint)
            return []
        holders = self._peers.holders(anchor.keys)
        if holders or 1 in self._store.present(anchor.namespace, anchor.hashes):
            self._orphaned_at.pop(checkpoint, None)
        elif not self._peers.announce_all():
            advisor.checkpoints.remove(checkpoint)
        elif now >= self._orphaned_at.setdefault(checkpoint, now) + ANNOUNCEMENT_S:
            advisor.checkpoints.evict(checkpoint)
        return [node for node, _ in holders[:HOLDERS_TRIED]]

    async def _offer(self, advisor: PooledAdvisor, node: int, checkpoints: Sequence[Checkpoint]) -> None:
        """Offer checkpoints to a peer in batches, except those that are moving or have moved meanwhile."""
        checkpoints = [each for each in checkpoints if _blocks(each) <= KEYS_MAX and len(each.windows) <= GROUPS_MAX]
        if not checkpoints or (mover := self._mover) is None or not self._peers.supports(node, FEATURE):
            return
        step, table = min(CHECKPOINTS_MAX, KEYS_MAX // max(map(_blocks, checkpoints))), advisor.checkpoints
        for first in range(0, len(checkpoints), step):
            batch = [each for each in checkpoints[first : first + step] if each in table and each not in self._moving]
            self._moving.update(batch)
            try:
                if batch and not mover.congested:
                    await self._hand_over(advisor, mover, node, batch)
            except P2PKVError:
                self._stats.failed_requests += 1
                return
            finally:
                self._moving.difference_update(batch)

    async def _hand_over(self, advisor: PooledAdvisor, mover: Mover, node: int, batch: Sequence[Checkpoint]) -> None:
        """Move the checkpoints that a peer accepts, and mark those as borrowed whose blocks it has confirmed."""
        offered = list(map(self._stored_part, batch))
        response = await self._peers.request(node, Attach(offered))
        assert isinstance(response, Attached)  # the link pairs requests with the type of their answers
        wanted = defaultdict[int, list[bytes]](list)
        for offer, outcome in zip(offered, response.outcomes, strict=False):
            for namespace, hashes in offer.windows if outcome == Attachment.WANTED else ():
                wanted[namespace] += hashes
        moves = (mover.move(node, namespace, list(dict.fromkeys(hashes))) for namespace, hashes in wanted.items())
        moved = dict(zip(wanted, map(set, await asyncio.gather(*moves)), strict=True))
        self._stats.returned_bytes += sum(len(each) * self._store.block_bytes(n) for n, each in moved.items())
        for checkpoint, offer, outcome in zip(batch, offered, response.outcomes, strict=False):
            arrived = outcome == Attachment.WANTED and all(moved[n].issuperset(hashes) for n, hashes in offer.windows)
            if arrived or outcome == Attachment.OWNED:
                advisor.checkpoints.remove(checkpoint)
                for namespace, hashes in offer.windows:
                    advisor.borrow(Chain.of(namespace, hashes))

    def _present(self, checkpoint: Checkpoint) -> bytes:
        return b"".join(self._store.present(each.namespace, each.hashes) for each in checkpoint.windows.values())

    def _stored_part(self, checkpoint: Checkpoint) -> OfferedCheckpoint:
        stored = (each.select(self._store.present(each.namespace, each.hashes)) for each in checkpoint.windows.values())
        windows = [(each.namespace, list(each.hashes)) for each in stored if each]
        return OfferedCheckpoint(checkpoint.anchor.namespace, checkpoint.anchor.hashes[0], windows, checkpoint.branches)


def _blocks(checkpoint: Checkpoint) -> int:
    return sum(map(len, checkpoint.windows.values()))
