"""Finds the blocks that the disk of another node of the pool already has, so that disks do not duplicate each other."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from p2pkv.agent.tiers.announcer import SELF_SLOT
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.index.key_map import KeyMap
from p2pkv.index.prefix import Holder, PrefixIndex
from p2pkv.index.recent_blocks import RecentBlocks
from p2pkv.ranges import Ranges
from p2pkv.types import Tier
from p2pkv.wire.pool import FEATURE

IDLE_S: Final = 60.0
"""Time in seconds without a lookup after which a node is idle."""


class PeerDisks:
    """The blocks on the disks of this node's pool. Runs on the event loop thread.

    A node announces only its fastest copy of a block, and serving a block from disk puts it into memory for a while.
    This class therefore remembers what lookups found on disks, and what peers have confirmed.

    No write is skipped while any node announces only a sample. Skipping a sampled block would hide those before it.
    Nor is any on an idle node, whose disk would stay empty, because senders have written what they forward.
    Two nodes that own a block in memory at the same time may also both write it.
    """

    def __init__(self, index: PrefixIndex, network: PeerNetwork) -> None:
        self._index = index
        self._network = network
        self._seen = RecentBlocks()
        self._postponed: KeyMap[Chain] = KeyMap()
        self._idle_at = 0.0

    def on_lookup(self, chain: Chain) -> None:
        """Remember which blocks of a prompt are on a peer's disk, before this node fetches them."""
        self._idle_at = time.monotonic() + IDLE_S
        if self._is_index_usable:
            for run, tiers in self._tiers(chain.keys):
                if Tier.SSD in tiers:
                    self._seen.add(chain.keys[run.start * KEY_BYTES : run.stop * KEY_BYTES])

    def on_confirmed(self, blocks: Chain) -> None:
        """Remember blocks that a peer has said are on its disk."""
        self._seen.add(blocks.keys)

    def postpone_writes(self, prompt: Chain) -> None:
        """Skip the writes of a prompt's blocks that a peer announces, until :meth:`resume_writes`."""
        self._postponed.assign(prompt.keys, prompt)

    def resume_writes(self, prompt: Chain) -> None:
        """Undo the call of :meth:`postpone_writes` with the same object."""
        self._postponed.discard(prompt.keys, prompt)

    def written(self, keys: bytes) -> Ranges:
        """Return the indices of the index keys whose blocks a member of this node's pool has on its disk."""
        on_disk, announced = self._announced(keys)
        return on_disk | (announced & self._seen.among(keys))

    def postponed(self, keys: bytes) -> Ranges:
        """Return the indices of the index keys whose writes are postponed."""
        postponed = Ranges.where(self._postponed.has(keys))
        if not postponed:
            return postponed
        _, announced = self._announced(keys)
        return postponed & announced

    def have(self, keys: bytes) -> bytes:
        """Return one flag per index key, which is true if this node's disk should not get the block now."""
        skipped = self.written(keys) | self.postponed(keys) if self.is_busy else Ranges()
        return skipped.flags(len(keys) // KEY_BYTES)

    def _announced(self, keys: bytes) -> tuple[Ranges, Ranges]:
        """Return the indices of the blocks that other members announce on disk, and in any tier."""
        runs = self._tiers(keys) if self._is_index_usable else []
        on_disk = Ranges.join(run for run, tiers in runs if Tier.SSD in tiers)
        return on_disk, Ranges.join(run for run, tiers in runs if tiers)

    @property
    def is_busy(self) -> bool:
        """Whether this node's engines have looked up a prompt recently."""
        return time.monotonic() < self._idle_at

    @property
    def _is_index_usable(self) -> bool:
        return not self._index.sampled_nodes and FEATURE in self._network.card.features

    def _tiers(self, keys: bytes) -> list[tuple[range, set[Tier]]]:
        """Return runs of index keys, each with the tiers in which other members announce its blocks."""

        def of_members(holders: Sequence[Holder]) -> set[Tier]:
            return {tier for slot, tier in holders if tier is not Tier.SHARED and self._is_member(slot)}

        return [(run, of_members(holders)) for run, holders in self._index.holders(keys).runs()]

    def _is_member(self, slot: int) -> bool:
        node = None if slot == SELF_SLOT else self._network.slot_node(slot)
        peer = None if node is None else self._network.peer(node)
        return peer is not None and self._network.in_pool(peer)
