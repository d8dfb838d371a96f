"""Decides about the checkpoints whose anchors this node's eviction policy does not keep.

Such a checkpoint follows its anchor: to the node that keeps it, and out of memory with it.
"""

from __future__ import annotations

from typing import Final

from p2pkv.agent.placement.facts import PeerFacts
from p2pkv.agent.placement.late_pages import LatePages
from p2pkv.agent.placement.superseded import in_memory
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.advisor import ARRIVAL_TIMEOUT_S
from p2pkv.store.eviction.checkpoints import Checkpoint
from p2pkv.store.eviction.pooled import PooledAdvisor

ANNOUNCEMENT_S: Final = 1.0
"""Time in seconds for which an anchor must be missing from the index. Its new home may not have announced it yet."""
HOLDERS_TRIED: Final = 8
"""Number of an anchor's holders that are asked. The index does not show which of them only borrowed it."""
OFFERS_IN_A_ROW: Final = 4
RETRY_SWEEPS: Final = 16
"""A checkpoint that no peer has taken in ``OFFERS_IN_A_ROW`` sweeps is offered only once in this many."""
UNTAKEN_FRACTION: Final = 1 / 8
"""Maximum fraction of the arena for such checkpoints. The policy cannot evict them, so they displace its prompts."""


class StrayCheckpoints:
    """Reviews those checkpoints in sweeps. The caller offers them to the peers that a review returns."""

    def __init__(self, store: DramStore, pages: LatePages, peers: PeerFacts) -> None:
        self._store = store
        self._pages = pages
        self._peers = peers
        self._orphaned_at: dict[Checkpoint, float] = {}
        self._offered: dict[Checkpoint, int] = {}  # the number of sweeps that found the anchor at a peer

    def begin_sweep(self, advisor: PooledAdvisor) -> list[Checkpoint]:
        """Return the checkpoints to review."""
        strays = advisor.checkpoints.without_anchor()
        self._orphaned_at = {each: self._orphaned_at[each] for each in strays if each in self._orphaned_at}
        self._offered = {each: self._offered.get(each, 0) for each in strays}
        return strays

    def review(self, advisor: PooledAdvisor, checkpoint: Checkpoint, now: float) -> list[int]:
        """Return the peers to offer a checkpoint to in this sweep. Evict it if its anchor has left memory.

        That includes an incomplete one, whose missing blocks may have been evicted and then never arrive.
        """
        anchor = checkpoint.anchor
        stored = self._present(checkpoint)
        may_arrive = 0 in stored and now < checkpoint.used_at + ARRIVAL_TIMEOUT_S
        if may_arrive and not self._was_computed(checkpoint):
            return []
        if 1 not in stored:
            advisor.checkpoints.remove(checkpoint)
            return []
        holders = self._peers.holders(anchor.keys)
        if holders or 1 in in_memory(self._store, self._pages, anchor):
            self._orphaned_at.pop(checkpoint, None)
        elif now >= self._orphaned_at.setdefault(checkpoint, now) + ANNOUNCEMENT_S:
            if self._peers.announce_all():
                advisor.checkpoints.evict(checkpoint)
            else:
                advisor.checkpoints.remove(checkpoint)
        if may_arrive or not holders:
            return []
        self._offered[checkpoint] += 1
        sweeps = self._offered[checkpoint]
        is_due = sweeps <= OFFERS_IN_A_ROW or sweeps % RETRY_SWEEPS == 0
        return [node for node, _ in holders[:HOLDERS_TRIED]] if is_due else []

    def _was_computed(self, checkpoint: Checkpoint) -> bool:
        """Return whether the arena has a block that ends with the anchor, which was then computed too.

        A window's earlier blocks prove nothing, because they may belong to an earlier checkpoint.
        """
        return any(1 in self._store.present(each.namespace, each.hashes[-1:]) for each in checkpoint.windows.values())

    def end_sweep(self, advisor: PooledAdvisor) -> None:
        """Evict the least recently used of the checkpoints that no peer has taken, if they exceed their share."""
        left_bytes = UNTAKEN_FRACTION * self._store.stats().capacity_bytes
        for checkpoint, sweeps in reversed(self._offered.items()):
            if sweeps >= OFFERS_IN_A_ROW and checkpoint in advisor.checkpoints:
                left_bytes -= sum(len(each) * self._store.block_bytes(n) for n, each in checkpoint.windows.items())
                if left_bytes < 0 and 0 in advisor.tracks(checkpoint.anchor):
                    advisor.checkpoints.evict(checkpoint)

    def is_stored(self, checkpoint: Checkpoint) -> bool:
        """Return whether the arena has a whole checkpoint."""
        return set(self._present(checkpoint)) == {1}

    def _present(self, checkpoint: Checkpoint) -> bytes:
        """Return a byte per block of a checkpoint: 1 if the arena has it."""
        return b"".join(self._store.present(window.namespace, window.hashes) for window in checkpoint.windows.values())
