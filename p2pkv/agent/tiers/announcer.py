"""Announces the fastest tier of each of this node's blocks: to peers, to the local index, and in KV events."""

from __future__ import annotations

import contextlib
import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from p2pkv._native import PageTable, group_keys, select_keys
from p2pkv.agent.tiers.catalog import BlockCatalog
from p2pkv.agent.tiers.tier_below import TierBelow
from p2pkv.index.hashing import hbm_keys, pack_keys
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.dram import DramStore, StoreChanges
from p2pkv.types import Tier

Added = Sequence[tuple[Sequence[int], Sequence[int]]]
"""Newly added blocks, as pairs of parallel lists: index keys and their namespaces."""

OnPublished = Callable[[Sequence[int], Added], None]
"""Callback for changes to this node's published KV blocks. The first argument lists the index keys whose tier has
changed. The second argument lists the newly added blocks.
"""

SELF_SLOT: Final = 0
"""The slot number that identifies the local node in the block index."""

_NOT: Final = bytes([1]) + bytes(255)
_SAME: Final = {tier: bytes(other == tier for other in range(256)) for tier in Tier}
_SLOWER: Final = {tier: bytes(other == Tier.GONE or other > tier for other in range(256)) for tier in Tier}
"""Translation tables that flag the blocks that are announced in a tier, and in a slower one or not at all."""
_IN_MEMORY: Final = bytes(tier in (Tier.HBM, Tier.DRAM) for tier in range(256))


class Announcer:
    """The writer of this node's ownership log, and of its entries in the block index. Runs on the event loop thread.

    Args:
        pages: the blocks in local engines' GPU pages. They are announced in HBM, even if a slower tier has a copy.
        below: the lower tiers, fastest first.
        hide_deleted: given packed index keys and their tiers, returns the tiers with GONE for deleted blocks.
        on_left_disk: callback invoked with the packed index keys of blocks that the disk tier has lost.
        on_kept_in_memory: callback invoked with those of them that are still in the arena or in GPU pages.
        on_left_tiers: callback invoked with those of blocks that have left every tier, if there is a lower one.
        on_published: callback invoked after the announced tier of some blocks has changed.
    """

    def __init__(
        self,
        store: DramStore,
        arena_bytes: int,
        index: PrefixIndex,
        ownership: OwnershipLog,
        pages: PageTable,
        below: Sequence[TierBelow] = (),
        *,
        hide_deleted: Callable[[bytes, Sequence[int]], Sequence[int]] = lambda keys, tiers: tiers,
        on_left_disk: Callable[[bytes], None] = lambda keys: None,
        on_kept_in_memory: Callable[[bytes], None] = lambda keys: None,
        on_left_tiers: Callable[[bytes], None] = lambda keys: None,
        on_published: OnPublished | None = None,
    ) -> None:
        self.pages = pages
        self.catalog = BlockCatalog(self._catalog_tiers, arena_bytes)
        self._store = store
        self._index = index
        self._ownership = ownership
        self._below = below
        self._hide_deleted = hide_deleted
        self._on_left_disk = on_left_disk
        self._on_kept_in_memory = on_kept_in_memory
        self._on_left_tiers = on_left_tiers
        self._on_published = on_published
        self._published = array("Q")
        self._foreign: set[int] = set()  # the namespaces on disk whose tenants are no longer allowed here

    def exclude_on_disk(self, namespace: int) -> None:
        """Do not announce a namespace's blocks when the disk tier reports them."""
        self._foreign.add(namespace)

    def announce_changes(self, changes: StoreChanges | None) -> Added:
        """Announce the arena's changes, and those of the lower tiers. Pass the result to :meth:`emit_events`."""
        named: list[tuple[Sequence[int], Sequence[int]]] = []
        below = self._below
        changes_below = [tier.take_changes() for tier in below]  # first: an evicted block may just have been written
        if changes is not None:
            named.append((changes.dram, changes.namespaces))
            self._advertise_next_tier(changes.gone.tobytes(), below)
            self._advertise(changes.dram.tobytes(), Tier.DRAM)
        for n, (each, (gone, added, namespaces)) in enumerate(zip(below, changes_below, strict=True), 1):
            if self._foreign and namespaces:
                added, namespaces = self._without_foreign(added, namespaces)
            if gone:
                self._advertise_next_tier(self._announced_in(gone, _SAME[each.tier]), below[n:])
            if gone and each.tier is Tier.SSD:
                self._on_left_disk(pack_keys(gone))
                self._on_kept_in_memory(self._announced_in(gone, _IN_MEMORY))
            if added:
                self._advertise(self._announced_in(added, _SLOWER[each.tier]), each.tier)
            if namespaces:
                named.append((added, namespaces))
        return named

    def emit_events(self, added: Added) -> None:
        """Invoke ``on_published`` if any block has been announced since its last call."""
        if self._published:
            assert self._on_published is not None
            self._on_published(self._published, added)
            self._published = array("Q")

    def on_pages_changed(self, namespace: int, added: bytes, gone: bytes, removed_hashes: Sequence[bytes]) -> None:
        """Announce to peers the KV blocks that were added to or removed from local engines' GPU pages.

        An added block is announced as being in HBM. A removed block is announced as being in the fastest tier that
        still has a copy. If no tier has a copy, the block's announcement is withdrawn.
        """
        self._announce(added, Tier.HBM)
        if gone:
            in_arena = self._store.present(namespace, removed_hashes)
            with self._head_first(select_keys(gone, in_arena)) as keys:
                self._announce(keys, Tier.DRAM)
            if 0 in in_arena:
                self._advertise_next_tier(select_keys(gone, in_arena.translate(_NOT)), self._below)
        if self._on_published is not None:
            self._on_published(self._published, [(array("Q", gone), array("Q", [namespace]) * len(removed_hashes))])
            self._published = array("Q")

    def on_deleted_in_pages(self, keys: bytes) -> None:
        """Keep deleted blocks that remain in GPU pages out of the engines' KV events."""
        self.catalog.on_announced(keys, time.monotonic())

    def on_hbm_events(self, gone: Sequence[int], added: Sequence[int]) -> None:
        """Announce to peers the HBM blocks that local engines' KV events reported as added or removed.

        These entries are used only for routing. Peers cannot fetch the blocks.
        """
        for keys, tier in ((gone, Tier.GONE), (added, Tier.HBM)):
            if keys:
                packed = hbm_keys(pack_keys(keys))
                self._ownership.record(array("Q", packed), tier, time.monotonic())
                self._index.apply(SELF_SLOT, packed, tier)

    def _catalog_tiers(self, keys: bytes) -> Sequence[int]:
        return self._hide_deleted(keys, self._index.tiers(SELF_SLOT, keys))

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
                self._on_left_tiers(keys)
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
