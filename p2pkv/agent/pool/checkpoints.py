"""Makes each checkpoint follow its anchor: to the node whose policy keeps the anchor, and out of memory with it.

The pool's other rules therefore see only full-attention blocks. :mod:`p2pkv.store.eviction.checkpoints` has the terms.

Periodic checkpoints, and those whose anchors a sampled index omits, are evicted in LRU order until a request resumes
from them.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.agent.placement import Placement, PoolPlacement, Reason
from p2pkv.agent.pool.borrow import Spawn
from p2pkv.agent.pool.home import Home
from p2pkv.agent.pool.moves import Mover, PoolStats
from p2pkv.agent.pool.peers import Peers
from p2pkv.errors import InvalidArgument, P2PKVError
from p2pkv.index.chain import Chain
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.checkpoints import Checkpoint
from p2pkv.store.eviction.pooled import PooledAdvisor
from p2pkv.wire.checkpoints import CHECKPOINTS_MAX, FEATURE, GROUPS_MAX, Attach, Attached, Attachment, OfferedCheckpoint
from p2pkv.wire.limits import KEYS_MAX

SWEEP_FRACTION: Final = 1 / 64
"""Fraction of the arena's blocks that are stored between two sweeps. The checkpoints of that time move in batches."""
RESTORE_POLL_S: Final = 0.05


class Checkpoints:
    """Records the checkpoints of this node's requests, and moves or evicts them later. Runs on the event loop thread.

    Args:
        mover: None if this node hands no blocks to peers.
    """

    def __init__(
        self,
        store: DramStore,
        placement: Placement,
        rules: PoolPlacement,
        peers: Peers,
        home: Home,
        mover: Mover | None,
        stats: PoolStats,
        spawn: Spawn,
    ) -> None:
        self._store = store
        self._eviction = placement.eviction
        self._copies = placement.copies
        self._records = rules.checkpoints
        self._strays = rules.strays
        self._peers = peers
        self._home = home
        self._mover = mover
        self._stats = stats
        self._spawn = spawn
        self._stored = 0  # blocks since the last sweep
        self._sweeping = self._stopped = False
        self._moving: set[Checkpoint] = set()  # a peer would count their branches again with each offer

    def on_lookup(self, lookup: Chain) -> list[Chain]:
        """Record the checkpoints of an engine's lookup, and return the prompts that the eviction policy should see."""
        prompts, record = self._records.on_lookup(lookup)
        if record is not None:
            asyncio.get_running_loop().call_soon(self._record, record)
        return prompts

    def on_attach(self, node: int, attach: Attach) -> Attached:
        """Keep those of a peer's checkpoints whose anchors this node keeps. Raise if the intake refuses the peer."""
        if sum(len(hashes) for each in attach.checkpoints for _, hashes in each.windows) > KEYS_MAX:
            raise InvalidArgument(f"the checkpoints have more than {KEYS_MAX} blocks")
        return Attached(bytes(self._attach(node, offer) for offer in attach.checkpoints))

    def _attach(self, node: int, offer: OfferedCheckpoint) -> Attachment:
        advisor = self._home.admit(node, [offer.namespace, *(namespace for namespace, _ in offer.windows)])
        anchor = Chain.of(offer.namespace, [offer.anchor])
        windows = {namespace: Chain.of(namespace, hashes) for namespace, hashes in offer.windows}
        checkpoint = Checkpoint(anchor, windows, offer.branches, self._eviction.clock())
        if not self._records.on_offered(advisor, checkpoint):
            return Attachment.DECLINED
        owned = all(0 not in self._store.core.owned(*blocks) for blocks in offer.windows)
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
        await self._offer(advisor, node, [each for each in anchored if self._strays.is_stored(each)])

    def stop(self) -> None:
        """Start no more sweeps."""
        self._stopped = True

    def _record(self, record: Callable[[], bool]) -> None:
        is_recorded = record()
        if not is_recorded and self._eviction.restoring and not self._stopped:
            asyncio.get_running_loop().call_later(RESTORE_POLL_S, self._record, record)

    async def _sweep(self, advisor: PooledAdvisor) -> None:
        """Move or evict the checkpoints whose anchors this node does not keep."""
        try:
            offers = defaultdict[int, list[Checkpoint]](list)
            for number, checkpoint in enumerate(self._strays.begin_sweep(advisor), start=1):
                for node in self._strays.review(advisor, checkpoint, self._eviction.clock()):
                    offers[node].append(checkpoint)
                if not number % CHECKPOINTS_MAX:
                    await asyncio.sleep(0)
            for node, checkpoints in offers.items():
                await self._offer(advisor, node, checkpoints)
            self._strays.end_sweep(advisor)
        finally:
            self._sweeping = False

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
                    self._copies.leave_to(Reason.PEER, Chain.of(namespace, hashes), advisor)

    def _stored_part(self, checkpoint: Checkpoint) -> OfferedCheckpoint:
        anchor = checkpoint.anchor
        stored = (each.select(self._store.present(each.namespace, each.hashes)) for each in checkpoint.windows.values())
        windows = [(each.namespace, list(each.hashes)) for each in stored if each]
        return OfferedCheckpoint(anchor.namespace, anchor.hashes[0], windows, checkpoint.branches)


def _blocks(checkpoint: Checkpoint) -> int:
    return sum(map(len, checkpoint.windows.values()))
