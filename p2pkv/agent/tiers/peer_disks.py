"""Finds the blocks that the disk of another node of the pool already has, so that disks do not duplicate each other."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from p2pkv.agent.tiers.local_blocks import SELF_SLOT
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.index.key_map import RecentKeys
from p2pkv.index.prefix import Holder, PrefixIndex
from p2pkv.types import Tier
from p2pkv.wire.pool import FEATURE

IDLE_S: Final = 60.0
"""Time in seconds without a lookup after which a node is idle."""
SEEN_MAX: Final = 1 << 17
"""Maximum number of keys in each of the two generations of blocks that lookups found on a peer's disk."""


class PeerDisks:
    """The blocks on the disks of this node's pool. Runs on the event loop thread.

    A node announces only its fastest copy of a block, and serving a block from disk puts it into memory for a while.
    This class therefore remembers what lookups found on disks.

    It finds nothing while any node announces only a sample. Skipping a sampled block would hide those before it.
    Nor does it on an idle node, whose disk would stay empty, because senders have written what they forward.
    Two nodes that own a block in memory at the same time may also both write it.
    """

    def __init__(self, index: PrefixIndex, network: PeerNetwork) -> None:
        self._index = index
        self._network = network
        self._seen = RecentKeys[bool](SEEN_MAX)
        self._idle_at = 0.0

    def on_lookup(self, chain: Chain) -> None:
        """Remember which blocks of a prompt are on a peer's disk, before this node fetches them."""
        self._idle_at = time.monotonic() + IDLE_S
        if self._enabled:
            for run, tiers in self._tiers(chain.keys):
                if Tier.SSD in tiers:
                    self._seen.assign(chain.keys[run.start * KEY_BYTES : run.stop * KEY_BYTES], True)

    def expect(self, keys: bytes) -> None:
        """Take it that the peers that have these blocks in memory also have them on disk, or will write them."""
        self._seen.assign(keys, True)

    def have(self, keys: bytes) -> bytes:
        """Return one flag per index key, which is true if a member of this node's pool has the block on its disk."""
        flags = bytearray(len(keys) // KEY_BYTES)
        for run, tiers in self._tiers(keys) if self._enabled else ():
            if Tier.SSD in tiers:
                flags[run.start : run.stop] = b"\1" * len(run)
            elif tiers:
                flags[run.start : run.stop] = self._seen.has(keys[run.start * KEY_BYTES : run.stop * KEY_BYTES])
        return bytes(flags)

    @property
    def is_busy(self) -> bool:
        """Whether this node's engines have looked up a prompt recently."""
        return time.monotonic() < self._idle_at

    @property
    def _enabled(self) -> bool:
        return self.is_busy and not self._index.sampled_nodes and FEATURE in self._network.card.features

    def _tiers(self, keys: bytes) -> list[tuple[range, set[Tier]]]:
        """Return runs of index keys, each with the tiers in which other members announce its blocks."""

        def of_members(holders: Sequence[Holder]) -> set[Tier]:
            return {tier for slot, tier in holders if tier is not Tier.SHARED and self._is_member(slot)}

        return [(run, of_members(holders)) for run, holders in self._index.holders(keys).runs()]

    def _is_member(self, slot: int) -> bool:
        node = None if slot == SELF_SLOT else self._network.slot_node(slot)
        peer = None if node is None else self._network.peer(node)
        return peer is not None and self._network.in_pool(peer)
