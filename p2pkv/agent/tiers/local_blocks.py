"""Manages this node's KV blocks and announces them to peers.

Every change to the block store must be followed by a call to :meth:`LocalBlocks.publish`. That method updates this
node's entries in the block index. It also appends to the ownership log, which gossip uses to tell peers which blocks
this node holds.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from array import array
from collections.abc import Callable, Collection, Coroutine, Iterator, Sequence
from typing import TYPE_CHECKING, Final, Protocol

from p2pkv._native import PageTable, group_keys, select_keys
from p2pkv.agent.placement.late_pages import LatePages
from p2pkv.agent.placement.prompt_heads import PromptHeads
from p2pkv.agent.placement.quotas import Quotas
from p2pkv.agent.placement.reuse_history import ReuseHistory
from p2pkv.agent.tiers.arena_sample import ArenaSample
from p2pkv.agent.tiers.catalog import BlockCatalog
from p2pkv.agent.tiers.demotion import COLD_SHARE, Demotion, cold_blocks
from p2pkv.agent.tiers.layouts import Layouts
from p2pkv.errors import Busy, P2PKVError
from p2pkv.fetch.plan import ON_DISK, Source
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import hbm_keys, pack_keys
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.store.arena import Arena
from p2pkv.store.base import BlockRange, PinnedRange
from p2pkv.store.discards import Discards, describe_blocks
from p2pkv.store.dram import DramStore
from p2pkv.types import Tier

if TYPE_CHECKING:
    from p2pkv.agent.tiers.disk import DiskTier
    from p2pkv.agent.tiers.shared import SharedTier


OnPublished = Callable[[Sequence[int], Sequence[tuple[Sequence[int], Sequence[int]]]], None]
"""Callback for changes to this node's published KV blocks. The first argument lists the index keys whose tier has
changed. The second argument lists the newly added blocks as pairs of parallel lists: index keys and their namespaces.
"""

SELF_SLOT: Final = 0
"""The slot number that identifies the local node in the block index."""

CATCH_UP_BLOCKS: Final = 1_024
"""Number of adopted blocks that one step evicts for a lowered quota, or offers to the lower tiers."""
CATCH_UP_PAUSE_S: Final = 0.02

_NOT: Final = bytes([1]) + bytes(255)
_SAME: Final = {tier: bytes(other == tier for other in range(256)) for tier in Tier}
_SLOWER: Final = {tier: bytes(other == Tier.GONE or other > tier for other in range(256)) for tier in Tier}
"""Translation tables that flag the blocks that are announced in a tier, and in a slower one or not at all."""


class TierBelow(Protocol):
    """Interface of a storage tier below DRAM (disk or shared storage). The agent uses the interface to announce the
    tier's KV blocks to peers, and to write blocks to the tier.
    """

    @property
    def tier(self) -> Tier: ...
    @property
    def demotion(self) -> Demotion: ...

    def has(self, keys: bytes) -> bytes:
        """Return one flag per KV block, which is true if the storage tier has the block. ``keys`` holds the blocks'
        8-byte index keys, concatenated.
        """
        ...

    def can_read(self, chain: Chain) -> bytes:
        """Return one flag per block that is worth a read. Unlike :meth:`has`, it may include unannounced blocks."""
        ...

    def take_changes(self) -> tuple[Sequence[int], Sequence[int], Sequence[int]]:
        """Return the index keys removed since the last call, the index keys added since the last call, and the
        namespaces of the added keys.

        The namespace list is empty for shared storage, whose blocks do not belong to this node.
        """
        ...


class LocalBlocks:
    """Manages this node's KV blocks in all storage tiers. Serves the blocks to peers through the ``BlockSource``
    interface, and stores the blocks fetched from peers.

    Args:
        reuse: the history that the write policies of the lower tiers consult.
        on_layouts: callback invoked when the set of KV-cache layouts in the block store has changed.
        on_stored: callback invoked with the index keys of blocks that were added to the arena.
        on_left_disk: callback invoked with the packed index keys of blocks that the disk tier has lost.
        on_published: callback invoked after the storage tier announced to peers has changed for some blocks.
    """

    def __init__(
        self,
        store: DramStore,
        arena: Arena,
        index: PrefixIndex,
        ownership: OwnershipLog,
        *,
        quotas: Quotas | None = None,
        prompts: PromptOrder | None = None,
        tenants: Collection[str] = (),
        disk: DiskTier | None = None,
        shared: SharedTier | None = None,
        reuse: ReuseHistory | None = None,
        on_layouts: Callable[[], None] = lambda: None,
        on_stored: Callable[[Sequence[int]], None] = lambda keys: None,
        on_left_disk: Callable[[bytes], None] = lambda keys: None,
        on_published: OnPublished | None = None,
    ) -> None:
        self.store = store
        self.discards = Discards()
        self._quotas = quotas
        self.heads = PromptHeads(store, prompts or PromptOrder(), quotas, self._kept_below, time.monotonic)
        self.arena = arena
        self.layouts = Layouts(store, on_layouts, self.publish, tenants)
        self._foreign: set[int] = set()  # the namespaces on disk whose tenants are no longer allowed here
        self.sample = ArenaSample(store)
        self.disk = disk
        self.shared = shared
        self._reuse = ReuseHistory(index) if reuse is None else reuse
        self._on_stored = on_stored
        self._on_left_disk = on_left_disk
        self._on_published = on_published
        self._published = array("Q")
        self.pages = PageTable()
        """The table of KV blocks held in GPU pages that local engines have made available to the agent. These blocks
        are announced to peers as being in HBM, even if a slower tier also has a copy.
        """
        self.late_pages = LatePages(self.pages)
        self.catalog = BlockCatalog(self._catalog_tiers, arena.capacity_bytes)
        self._index = index
        self._ownership = ownership
        self._cold_share = COLD_SHARE
        self._excess_max: int | None = None

    def present(self, namespace: int, hashes: Sequence[bytes]) -> bytes:
        """Return a flag per block: whether it is in this node's arena or on its disk."""
        in_arena = self.store.present(namespace, hashes)
        if self.disk is None or 0 not in in_arena:
            return in_arena
        on_disk = self.disk.store.present(namespace, hashes)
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

    def make_room(self, source: Source, namespace: int, count: int) -> None:
        """Prepare the arena for ``count`` blocks that a fetch is about to reserve slots for."""
        if source == ON_DISK and self.disk is not None:
            self.disk.demotion.spare_unwritten(namespace, count)

    def on_lookup(self, prompt: Chain, missed_end: int | None = None) -> None:
        """Record the reuse that a request's lookup shows. See :meth:`ReuseHistory.on_lookup`."""
        if self.below:
            self._on_reused(self._reuse.on_lookup(prompt, missed_end))

    def on_store(self, blocks: Chain) -> None:
        """Record that an engine is about to store the next blocks of a prompt."""
        if self.below:
            self._reuse.on_store(blocks)

    def on_engine_hit(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Record that blocks were reused in an engine's own cache."""
        if self.below and not self._reuse.marked(Chain.of(namespace, hashes[-1:]).keys):
            self._on_reused(self._reuse.mark(Chain.of(namespace, hashes)))

    def _on_reused(self, blocks: Chain) -> None:
        if blocks and self.disk is not None:
            self.disk.demotion.on_reused(blocks.namespace, blocks.hashes)

    def stored(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Announce to peers the KV blocks that an engine has just stored, and offer them to the lower tiers."""
        self.publish()
        for each in self.below:
            each.demotion.stored(namespace, keys)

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

    # --- ownership

    def recover_disk(self) -> None:
        """Register the KV-cache layouts that a previous run of the agent left on disk, and announce the recovered KV
        blocks to peers.
        """
        assert self.disk is not None
        for layout in self.disk.store.layouts():
            blocks = describe_blocks(self.disk.store.count(layout.namespace), layout)
            if not self.layouts.allows(layout.tenant):  # a peer's read would stage its blocks in the arena
                self._foreign.add(layout.namespace)
                self.discards.report(f"the disk's {blocks} are not served: the tenant is not in engine.tenants")
                continue
            try:
                self.layouts.adopt(layout)
            except P2PKVError as error:  # its blocks do not fit in this arena, or the table is full
                self.discards.report(f"the disk's {blocks} are not served: {error.problem}")
        for text in self.disk.quotas.describe_excess(self.disk.store):
            self.discards.report(text)
        self.publish()

    def catch_up(self) -> Coroutine[None, None, None]:
        """Keep :meth:`publish` from applying quotas and demotion to a whole adopted arena at once. Return the work
        that does so in steps, which the caller must run.
        """
        if self._quotas:
            for text in self._quotas.describe_excess(self.store):
                self.discards.report(text)
        self._cold_share = 0.0
        self._excess_max = CATCH_UP_BLOCKS
        return self._catch_up()

    async def _catch_up(self) -> None:
        while self._cold_share < COLD_SHARE or (self._quotas and self._quotas.excess(self.store, 1)):
            step = CATCH_UP_BLOCKS / max(1, self.store.stats().blocks_live)
            self._cold_share = min(COLD_SHARE, self._cold_share + step)
            self.publish()
            await asyncio.sleep(CATCH_UP_PAUSE_S)
        self._excess_max = None

    def publish(self) -> None:
        """Publish the KV blocks that were added to or removed from any storage tier, to peers and to the local block
        index.

        Before publishing, evict the blocks of tenants that exceed their quotas. Afterwards, offer the blocks that are
        close to eviction to the lower tiers for writing.
        """
        if self._quotas:
            for namespace, keys in self._quotas.excess(self.store, self._excess_max).items():
                self.store.evict_for_quota(namespace, keys)
        changes = self.store.take_changes()
        named: list[tuple[Sequence[int], Sequence[int]]] = (
            [] if changes is None else [(changes.dram, changes.namespaces)]
        )
        below = self.below
        changes_below = [each.take_changes() for each in below]  # first: an evicted block may just have been written
        if changes is not None:
            self.sample.on_changes(changes)
            self._advertise_next_tier(changes.gone.tobytes(), below)
            self._advertise(changes.dram.tobytes(), Tier.DRAM)
        for n, (each, (gone, added, namespaces)) in enumerate(zip(below, changes_below, strict=True), 1):
            if self._foreign and namespaces:
                added, namespaces = self._without_foreign(added, namespaces)
            if gone:
                self._advertise_next_tier(self._announced_in(gone, _SAME[each.tier]), below[n:])
            if gone and each.tier is Tier.SSD:
                self._on_left_disk(pack_keys(gone))
            if added:
                self._advertise(self._announced_in(added, _SLOWER[each.tier]), each.tier)
            if namespaces:
                named.append((added, namespaces))
        if changes is not None:
            self._on_stored(changes.dram)
        if self._published:
            assert self._on_published is not None
            self._on_published(self._published, named)
            self._published = array("Q")
        if below:
            blocks = cold_blocks(self.store, self._cold_share)
            for each in below:
                each.demotion.offer(blocks)

    @property
    def hbm_blocks(self) -> int:
        """Number of distinct KV blocks in the GPU pages that local engines have made available to the agent."""
        return len(self.pages)

    def on_pages_changed(self, namespace: int, added: bytes, gone: bytes, removed_hashes: Sequence[bytes]) -> None:
        """Announce to peers the KV blocks that were added to or removed from local engines' GPU pages.

        An added block is announced as being in HBM. A removed block is announced as being in the fastest tier that
        still has a copy. If no tier has a copy, the block's announcement is withdrawn.
        """
        self._announce(added, Tier.HBM)
        if gone:
            in_arena = self.store.present(namespace, removed_hashes)
            with self._head_first(select_keys(gone, in_arena)) as keys:
                self._announce(keys, Tier.DRAM)
            if 0 in in_arena:
                self._advertise_next_tier(select_keys(gone, in_arena.translate(_NOT)), self.below)
        if self._on_published is not None:
            self._on_published(self._published, [(array("Q", gone), array("Q", [namespace]) * len(removed_hashes))])
            self._published = array("Q")

    def delete_in_pages(self, keys: bytes) -> None:
        """Keep deleted blocks that remain in GPU pages out of background saves and out of the engines' KV events."""
        self.late_pages.delete(keys)
        self.catalog.on_announced(keys, time.monotonic())

    def _catalog_tiers(self, keys: bytes) -> Sequence[int]:
        return self.late_pages.hide_deleted(keys, self._index.tiers(SELF_SLOT, keys))

    def on_hbm_events(self, gone: Sequence[int], added: Sequence[int]) -> None:
        """Announce to peers the HBM blocks that local engines' KV events reported as added or removed.

        These entries are used only for routing. Peers cannot fetch the blocks.
        """
        for keys, tier in ((gone, Tier.GONE), (added, Tier.HBM)):
            if keys:
                packed = hbm_keys(pack_keys(keys))
                self._ownership.record(array("Q", packed), tier, time.monotonic())
                self._index.apply(SELF_SLOT, packed, tier)

    @property
    def below(self) -> list[TierBelow]:
        """This node's storage tiers below DRAM (disk and shared storage), fastest first."""
        return [each for each in (self.disk, self.shared) if each is not None]

    def _kept_below(self, prompt: Chain) -> bool:
        return any(each.demotion.writes_all or any(each.has(prompt[:1].keys)) for each in self.below)

    def _advertise_next_tier(self, evicted: bytes, below: Sequence[TierBelow]) -> None:
        """Announce to peers the new location of KV blocks that were removed from a storage tier.

        Each block is announced in the fastest of the tiers ``below`` that has a copy. If none of those tiers has a
        copy, the block's announcement is withdrawn.
        """
        if not evicted:
            return
        with self._head_first(evicted) as keys:
            for each in below:
                if not keys:
                    return
                present = each.has(keys)
                self._advertise(select_keys(keys, present), each.tier)
                keys = select_keys(keys, present.translate(_NOT))
            if below and keys:
                self._reuse.evicted.add(keys)
            self._advertise(keys, Tier.GONE)

    @contextlib.contextmanager
    def _head_first(self, evicted: bytes) -> Iterator[bytes]:
        """Reverse evicted keys for their announcement. Prompts leave from the tail, but indexes hold them as runs from
        the head. KV events keep the order of eviction.
        """
        first, keys = len(self._published), array("Q", evicted)
        yield keys[::-1].tobytes()
        self._published[first:] = self._published[first:][::-1]

    def _advertise(self, keys: bytes, tier: Tier) -> None:
        """Announce that the given KV blocks are in ``tier``. Blocks that are also in an engine's GPU page are skipped,
        because they stay announced as being in HBM.
        """
        if keys:
            self._announce(self.pages.without(keys) if self.pages else keys, tier)

    def _announce(self, keys: bytes, tier: Tier) -> None:
        if keys:
            now = time.monotonic()
            self._ownership.record(array("Q", keys), tier, now)
            self._index.apply(SELF_SLOT, keys, tier)
            self.catalog.on_announced(keys, now)
            if self._on_published is not None:
                self._published.frombytes(keys)

    def _announced_in(self, keys: Sequence[int], tiers: bytes) -> bytes:
        """Return the keys whose announced tier the translation table ``tiers`` flags."""
        packed = pack_keys(keys)
        return select_keys(packed, self._index.tiers(SELF_SLOT, packed).translate(tiers))

    def _without_foreign(self, keys: Sequence[int], namespaces: Sequence[int]) -> tuple[array[int], array[int]]:
        served, labels = array("Q"), array("Q")
        for namespace, group in group_keys(pack_keys(keys), pack_keys(namespaces)).items():
            if namespace not in self._foreign:
                served.frombytes(group)
                labels += array("Q", [namespace]) * (len(served) - len(labels))
        return served, labels

    def tick(self) -> None:
        """Expire leases, run the lower tiers' maintenance, and publish the changes. Called about once a second."""
        self.store.expire(now := time.monotonic())
        self.layouts.sweep(now, self.disk.store.count if self.disk else lambda namespace: 0)
        self.catalog.tick(now)
        if self.disk is not None:
            self.disk.tick()
        if self.shared is not None:
            self.shared.tick()
        self.publish()
