"""Finds the blocks that the disk of another node of the pool already has, so that disks do not duplicate each other."""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv.agent.tiers.local_blocks import SELF_SLOT
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.index.prefix import Holder, PrefixIndex
from p2pkv.types import Tier
from p2pkv.wire.pool import FEATURE


def on_peer_disks(index: PrefixIndex, network: PeerNetwork, keys: bytes) -> Sequence[int]:
    """Return one flag per index key, which is true if a member of this node's pool announces the block on its disk.

    All flags are false while any node announces only a sample. Skipping a sampled block would hide those before it.
    """

    def is_member(slot: int) -> bool:
        node = None if slot == SELF_SLOT else network.slot_node(slot)
        peer = None if node is None else network.peer(node)
        return peer is not None and FEATURE in peer.card.features and peer.card.rack == network.card.rack

    def on_disk(holders: Sequence[Holder]) -> bool:
        return any(tier is Tier.SSD and is_member(slot) for slot, tier in holders)

    if index.sampled_nodes or FEATURE not in network.card.features:
        return bytes(len(keys) // KEY_BYTES)
    return index.holders(keys).map(on_disk)
