"""Records why the arena's copy of a block is not needed. The store evicts such copies before all others.

A block may have several reasons, and each ends on its own:

======  ===========================================  ===============================================================
Reason  Begins                                       Ends
======  ===========================================  ===============================================================
PEER    A peer confirms that it keeps the block.     Any peer is lost or withdraws, or this node becomes the home.
PAGES   An engine that saves late holds the block.   Its last such page expires or is lost, or memory is ample again.
        With a lower tier, it must also be written.  With a lower tier, also when the written copy is lost.
DISK    The block was read from disk only for a      The disk loses the block, or this node becomes the home.
        peer.
======  ===========================================  ===============================================================

A node becomes a block's home when its eviction policy is told to keep it, so the store then removes PEER and DISK
itself. The store also answers for the readers: a block is *needed* if it has no reason, and *owned* if it has at most
PAGES, because this node then keeps it in memory either way. Retired blocks are neither.

With DISK, 66 % of the agentic trace hit in memory instead of 63 %.
"""

from __future__ import annotations

import enum
from typing import Final

from p2pkv.index.chain import Chain
from p2pkv.index.key_map import RecentKeys
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.pooled import PooledAdvisor

DISK_COPIES_MAX: Final = 1 << 17
"""Number of keys in each of the two generations of blocks with the reason DISK. A full arena evicts them sooner."""


class Reason(enum.IntFlag):
    """Where else a block is kept. Mirrors store/core/block.hpp."""

    PEER = 1
    PAGES = 2
    DISK = 4


class Copies:
    """Sets and removes the reasons of one store's blocks. Blocks that are retained or not stored are skipped."""

    def __init__(self, store: DramStore) -> None:
        self._core = store.core
        self._on_disk = RecentKeys[Chain](DISK_COPIES_MAX)  # a disk reports its losses only by index key

    def kept_by(self, reason: Reason, blocks: Chain) -> None:
        """Record that blocks are kept elsewhere. They are then evicted from the last one."""
        if not blocks:
            return
        self._core.add_reasons(blocks.namespace, blocks.hashes, reason)
        if Reason.DISK in reason:
            self._on_disk.assign(blocks.keys, blocks)

    def leave_to(self, reason: Reason, blocks: Chain, advisor: PooledAdvisor) -> None:
        """Do the same, except for the blocks that this node's eviction policy keeps.

        Two nodes therefore cannot both rely on the other's copy.
        """
        self.kept_by(reason, blocks.select(advisor.tracks(blocks), 0))

    def no_longer_kept_by(self, reason: Reason, blocks: Chain) -> None:
        """Remove a reason. A block that has no other becomes the most recently used."""
        self._core.remove_reasons(blocks.namespace, blocks.hashes, reason)

    def keep(self, blocks: Chain) -> None:
        """Remove all reasons, and take back the blocks that the eviction policy has selected."""
        self.no_longer_kept_by(Reason.PEER | Reason.PAGES | Reason.DISK, blocks)
        self._core.spare(blocks.namespace, blocks.hashes)

    def on_peer_lost(self) -> None:
        """Stop relying on peers. The store does not record which peer keeps a block, so this concerns all of them."""
        self._core.clear_reasons(Reason.PEER)

    def on_left_disk(self, keys: bytes) -> None:
        """Stop relying on the disk for the blocks with these packed index keys."""
        if not self._on_disk:
            return
        for run, staged in self._on_disk.runs(keys):
            if staged is None:
                continue
            lost = set(memoryview(keys).cast("Q")[run.start : run.stop])
            is_lost = bytes(map(lost.__contains__, staged.unpacked))
            self.no_longer_kept_by(Reason.DISK, staged.select(is_lost))
