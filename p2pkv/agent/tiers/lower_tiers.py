"""This node's tiers below the arena, as one."""

from __future__ import annotations

from p2pkv.agent.tiers.demotion import Demotion
from p2pkv.agent.tiers.disk import DiskTier
from p2pkv.agent.tiers.peer_disks import PeerDisks
from p2pkv.agent.tiers.shared import SharedTier
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges


class LowerTiers:
    """The disk tier and shared storage, if the node has them. Implements placement's ``LowerTierFacts``."""

    def __init__(
        self, disk: DiskTier | None = None, shared: SharedTier | None = None, peer_disks: PeerDisks | None = None
    ) -> None:
        self._disk = disk
        self._peer_disks = None if disk is None else peer_disks
        self._demotions = [tier.demotion for tier in (disk, shared) if tier is not None]

    def __bool__(self) -> bool:
        return bool(self._demotions)

    @property
    def is_node_busy(self) -> bool:
        """Whether the node has a disk tier, and its engines have looked up a prompt recently."""
        return self._peer_disks is not None and self._peer_disks.is_busy

    def on_disk(self, blocks: Chain) -> Ranges:
        """Return the indices of the blocks that this node's disk has."""
        return Ranges() if self._disk is None else self._disk.demotion.in_tier(blocks)

    def written(self, blocks: Chain) -> Ranges:
        """Return the indices of the blocks that need no further write to outlast a crash."""
        in_any = Ranges() if self._peer_disks is None else self._peer_disks.written(blocks.keys)
        in_required = Ranges.span(0, len(blocks))
        for demotion in self._demotions:
            in_tier = demotion.in_tier(blocks)
            in_any |= in_tier
            if demotion.writes_through:
                in_required &= in_tier
        return in_any & in_required

    def can_copy_pages(self, namespace: int) -> bool:
        """Return whether a tier is written at all, and can afford copies of blocks that are still in memory."""
        return self._tier_for_pages(namespace) is not None

    def disk_keeps_everything(self, namespace: int) -> bool:
        """Return whether all of a namespace's blocks can be expected to outlast their eviction on the disk."""
        return self._disk is not None and self._disk.demotion.keeps_everything(namespace)

    def postponed(self, blocks: Chain) -> Ranges:
        """Return the indices of the blocks that a peer still keeps, and of whose disk copies it has yet to tell."""
        return Ranges() if self._peer_disks is None else self._peer_disks.postponed(blocks.keys)

    def postpone_writes(self, prompt: Chain) -> None:
        """Write no block of a prompt that peers keep, until they have said which ones their disks have."""
        if self._peer_disks is not None:
            self._peer_disks.postpone_writes(prompt)

    def resume_writes(self, prompt: Chain, on_peer_disks: Ranges) -> None:
        """End that wait, given the same object and the indices that the peers have confirmed."""
        if self._peer_disks is not None:
            self._peer_disks.on_confirmed(prompt.pick(on_peer_disks))
            self._peer_disks.resume_writes(prompt)

    def write_ahead(self, blocks: Chain) -> None:
        """Offer blocks to a tier now, instead of shortly before their eviction. Its write policy still applies."""
        demotion = self._tier_for_pages(blocks.namespace)
        if demotion is not None:
            demotion.offer_ahead(blocks.namespace, blocks.hashes)

    def _tier_for_pages(self, namespace: int) -> Demotion | None:
        return next((demotion for demotion in self._demotions if demotion.affords_copies(namespace)), None)
