"""This node's tiers below the arena, as one."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from p2pkv.agent.tiers.demotion import Demotion
from p2pkv.agent.tiers.disk import DiskTier
from p2pkv.agent.tiers.peer_disks import PeerDisks
from p2pkv.agent.tiers.shared import SharedTier
from p2pkv.agent.tiers.tier_below import TierBelow
from p2pkv.fetch.plan import ON_DISK, Source
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
from p2pkv.store.base import BlockRange
from p2pkv.store.disk import DiskStore


class LowerTiers:
    """The disk tier and shared storage, if the node has them. Implements placement's ``LowerTierFacts``.

    Iteration yields the tiers, fastest first.

    Attributes:
        disk, shared: for code that concerns only that tier, such as its metrics or its leader.
        local: the tiers whose blocks belong to this node.
        remote: the tiers that other nodes use too.
    """

    def __init__(
        self, disk: DiskTier | None = None, shared: SharedTier | None = None, peer_disks: PeerDisks | None = None
    ) -> None:
        self.disk = disk
        self.shared = shared
        self.local: Sequence[DiskTier] = () if disk is None else (disk,)
        self.remote: Sequence[SharedTier] = () if shared is None else (shared,)
        self._all: Sequence[TierBelow] = (*self.local, *self.remote)
        self._peer_disks = None if disk is None else peer_disks
        self._demotions = [tier.demotion for tier in self._all]

    def __bool__(self) -> bool:
        return bool(self._all)

    def __iter__(self) -> Iterator[TierBelow]:
        return iter(self._all)

    # --- contents

    @property
    def devices(self) -> list[DiskStore]:
        """The block store of each of this node's disks."""
        return [device for tier in self.local for device in tier.store.all]

    def count_on_disk(self, namespace: int) -> int:
        """Return the number of a namespace's blocks on this node's disks."""
        return sum(tier.store.count(namespace) for tier in self.local)

    def present_on_disk(self, namespace: int, hashes: Sequence[bytes]) -> bytes:
        """Return a flag per block: whether it is on this node's disks, even if it is not announced yet."""
        return bytes(len(hashes)) if self.disk is None else self.disk.store.present(namespace, hashes)

    # --- writes

    def on_stored(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Offer the tiers the blocks that an engine has just stored."""
        for demotion in self._demotions:
            demotion.stored(namespace, hashes)

    def on_reused(self, blocks: Chain) -> None:
        """Mark the disk's copies of reused blocks as used, and offer it the others."""
        if blocks and self.disk is not None:
            self.disk.demotion.on_reused(blocks.namespace, blocks.hashes)

    def forget_disk_victims(self, keys: bytes) -> None:
        """Handle blocks that the disk has evicted, but that memory still has, given by packed index keys.

        They will be written again without a request, which must not adapt the share of returned prompts as a miss does.
        """
        if keys and self.disk is not None:
            self.disk.store.forget_victims(keys)

    def offer_early(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Offer blocks that have arrived from a peer to the tiers that are written early."""
        for demotion in self._demotions:
            demotion.offer_early(namespace, hashes)

    def offer_cold(self, blocks: Sequence[BlockRange]) -> None:
        """Offer the tiers the blocks that have come close to eviction."""
        for demotion in self._demotions:
            demotion.offer(blocks)

    def write_ahead(self, blocks: Chain) -> None:
        """Offer blocks to a tier now, instead of shortly before their eviction. Its write policy still applies."""
        demotion = self._tier_for_pages(blocks.namespace)
        if demotion is not None:
            demotion.offer_ahead(blocks.namespace, blocks.hashes)

    def make_room(self, source: Source, namespace: int, count: int) -> None:
        """Prepare the arena for ``count`` blocks that a fetch is about to reserve slots for."""
        if source == ON_DISK and self.disk is not None:
            self.disk.demotion.spare_unwritten(namespace, count)

    # --- deletions

    def cancel_writes(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Cancel the queued writes of blocks that are about to be deleted."""
        for demotion in self._demotions:
            demotion.cancel(namespace, hashes)

    def is_renewing(self, namespace: int) -> bool:
        """Return whether this node is rewriting any of a namespace's objects in shared storage."""
        return any(tier.store.rewrites.is_rewriting(namespace) for tier in self.remote)

    def shared_write_errors(self) -> int:
        """Return the number of writes and deletions that have failed in shared storage since startup."""
        return sum(health.write_errors for tier in self.remote for health in tier.health)

    # --- facts for placement

    @property
    def is_node_busy(self) -> bool:
        """Whether the node has a disk tier, and its engines have looked up a prompt recently."""
        return self._peer_disks is not None and self._peer_disks.is_busy

    def on_disk(self, blocks: Chain) -> Ranges:
        """Return the indices of the blocks that this node's disk has."""
        return Ranges() if self.disk is None else self.disk.demotion.in_tier(blocks)

    def written(self, blocks: Chain) -> Ranges:
        """Return the indices of the blocks that need no further write to outlast a crash."""
        in_any = Ranges() if self._peer_disks is None else self._peer_disks.written(blocks.keys)
        in_required = Ranges.span(0, len(blocks))
        for demotion in self._demotions:
            settled = demotion.needs_no_write(blocks)
            in_any |= settled
            if demotion.writes_through:
                in_required &= settled
        return in_any & in_required

    def keeps_beginning(self, prompt: Chain) -> bool:
        """Return whether a tier has a prompt's first blocks, or will write them."""
        return any(tier.demotion.writes_all or any(tier.has(prompt[:1].keys)) for tier in self)

    def can_copy_pages(self, namespace: int) -> bool:
        """Return whether a tier is written at all, and can afford copies of blocks that are still in memory."""
        return self._tier_for_pages(namespace) is not None

    def disk_keeps_everything(self, namespace: int) -> bool:
        """Return whether all of a namespace's blocks can be expected to outlast their eviction on the disk."""
        return self.disk is not None and self.disk.demotion.keeps_everything(namespace)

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

    def _tier_for_pages(self, namespace: int) -> Demotion | None:
        return next((demotion for demotion in self._demotions if demotion.affords_copies(namespace)), None)
