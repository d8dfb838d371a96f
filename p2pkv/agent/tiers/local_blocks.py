"""Stores this node's KV blocks, and leases them to peers.

Every change to the block store must be followed by a call to :meth:`LocalBlocks.publish`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence

from p2pkv.agent.placement import TierPlacement
from p2pkv.agent.tiers.announcer import Announcer
from p2pkv.agent.tiers.arena_sample import ArenaSample
from p2pkv.agent.tiers.layouts import Layouts
from p2pkv.agent.tiers.lower_tiers import LowerTiers
from p2pkv.errors import Busy
from p2pkv.store.arena import Arena
from p2pkv.store.base import BlockRange, PinnedRange
from p2pkv.store.discards import Discards
from p2pkv.store.disks import Disks
from p2pkv.store.dram import DramStore


class LocalBlocks:
    """This node's arena and the tiers below it. Serves blocks to peers through the ``BlockSource`` interface, and
    stores the blocks fetched from peers.

    Args:
        placement: decides which blocks exceed a quota, and which ones are offered to the lower tiers.
        on_layouts: callback invoked when the set of KV-cache layouts in the block store has changed.
        on_stored: callback invoked with the index keys of blocks that were added to the arena.
    """

    def __init__(
        self,
        store: DramStore,
        arena: Arena,
        lower: LowerTiers,
        announcer: Announcer,
        placement: TierPlacement,
        *,
        tenants: Collection[str] = (),
        on_layouts: Callable[[], None] = lambda: None,
        on_stored: Callable[[Sequence[int]], None] = lambda keys: None,
    ) -> None:
        self.store = store
        self.arena = arena
        self.lower = lower
        self.announcer = announcer
        self.discards = Discards()
        self.layouts = Layouts(store, on_layouts, self.publish, tenants)
        self.sample = ArenaSample(store)
        self._pressure = placement.pressure
        self._on_stored = on_stored

    @property
    def stores(self) -> list[DramStore | Disks]:
        """The stores whose blocks belong to this node: the arena's, and then the disk tier's."""
        return [self.store, *(tier.store for tier in self.lower.local)]

    def present(self, namespace: int, hashes: Sequence[bytes]) -> bytes:
        """Return a flag per block: whether it is in this node's arena or on its disk."""
        in_arena = self.store.present(namespace, hashes)
        if not self.lower.local or 0 not in in_arena:
            return in_arena
        on_disk = self.lower.present_on_disk(namespace, hashes)
        return (int.from_bytes(in_arena) | int.from_bytes(on_disk)).to_bytes(len(hashes))

    # --- for peers

    def pin_range(self, namespace: int, hashes: Sequence[bytes], ttl_s: float, holder: int) -> PinnedRange:
        """Pin KV blocks under a lease while a peer reads them. Raises Busy if the peer may pin none of them."""
        pinned = self.store.pin_range(namespace, hashes, ttl_s, time.monotonic(), holder)
        if pinned.considered < len(hashes) and not pinned.lease_id:
            raise Busy("the peer has reached its lease limit at this node", node=f"{holder:016x}")
        return pinned

    def release(self, lease: int, holder: int) -> bool:
        """Release a lease on pinned KV blocks. Return True if the lease was still valid. The call has no effect if the
        lease does not belong to the peer ``holder``.
        """
        return self.store.release(lease, time.monotonic(), holder)

    # --- for fetches and stores

    def block_bytes(self, namespace: int) -> int:
        """Return the size of a namespace's blocks, or 0 if this node does not know the namespace."""
        return self.store.block_bytes(namespace)

    def reserve_range(self, namespace: int, keys: Sequence[bytes]) -> tuple[BlockRange, bytes]:
        """Reserve arena slots. Return an entry and a status per key; the entry is a hole unless the status is OK."""
        return self.store.reserve_range(namespace, keys, time.monotonic())

    def stored(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Announce to peers the KV blocks that an engine has just stored, and offer them to the lower tiers."""
        self.publish()
        self.lower.on_stored(namespace, keys)

    def abort_range(self, slots: BlockRange) -> None:
        """Free the reserved slots of KV blocks whose transfer did not complete."""
        self.store.abort_range(slots)

    def quarantine_range(self, slots: BlockRange, token: tuple[str, int]) -> None:
        """Keep the reserved slots of a failed transfer from being reused while it may still write to them."""
        self.store.quarantine_range(slots, token)

    def clear_quarantine(self, token: tuple[str, int]) -> None:
        """Free the arena slots that were withheld from reuse after a failed transfer. ``token`` identifies the
        transfer. Call this method only once the transfer can no longer write to the slots.
        """
        self.store.clear_quarantine(token)

    # --- changes

    def publish(self) -> None:
        """Announce the blocks that were added to or removed from any tier, and let placement react to them."""
        self._pressure.enforce_quotas()
        changes = self.store.take_changes()
        if changes is not None:
            self.sample.on_changes(changes)
        added = self.announcer.announce_changes(changes)
        if changes is not None:
            self._on_stored(changes.dram)
        self.announcer.emit_events(added)
        if self.lower:
            self.lower.offer_cold(self._pressure.take_cold_blocks())

    def tick(self) -> None:
        """Expire leases, run the lower tiers' maintenance, and publish the changes. Called about once a second."""
        now = time.monotonic()
        self.store.expire(now)
        self.layouts.sweep(now, self.lower.count_on_disk)
        self.announcer.catalog.tick(now)
        for tier in self.lower:
            tier.tick()
        self.publish()
