"""Deletes KV blocks from all storage tiers of this node and of its peers.

The delete request is sent to every peer, because the block index may not yet list a copy that a peer has just fetched.
If a peer with kept memory misses the request, it gets it again when it returns. Any other peer that does not respond
keeps its copy. Copies in engines' GPU pages are not deleted.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from itertools import compress
from typing import Final

from p2pkv.agent.cache.missed_deletes import MissedDeletes
from p2pkv.agent.kept.adoption import FEATURE as KEEPER
from p2pkv.agent.kept.adoption import Adoption
from p2pkv.agent.tiers.disk import DiskTier
from p2pkv.agent.tiers.holders import KnownHolders
from p2pkv.agent.tiers.local_blocks import LocalBlocks
from p2pkv.agent.tiers.shared import SharedTier
from p2pkv.errors import P2PKVError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.roster import Roster
from p2pkv.gossip.views import PeerView
from p2pkv.index.hashing import index_keys
from p2pkv.wire.fields import Delete, Deleted

FEATURE: Final = "delete"
"""The feature flag that a node advertises if it supports DELETE."""
REQUEST_TIMEOUT_S: Final = 1.0
WRITE_WAIT_S: Final = 10.0
"""Maximum time in seconds that a deletion waits for an in-flight write to disk or shared storage. A write that finishes
after the deletion would restore the block.
"""
POLL_S: Final = 0.01


async def delete_local(
    blocks: LocalBlocks, namespace: int, keys: Sequence[bytes], tiers: Sequence[DiskTier | SharedTier] | None = None
) -> set[bytes]:
    """Delete KV blocks from the arena and from the given storage tiers, and return the hashes of the blocks that
    existed.

    If ``tiers`` is None, the blocks are deleted from both the disk tier and shared storage.
    """
    for each in blocks.disk, blocks.shared:
        if each is not None:
            each.demotion.cancel(namespace, keys)
    deleted = set(compress(keys, blocks.store.delete_range(namespace, keys)))
    for tier in (blocks.disk, blocks.shared) if tiers is None else tiers:
        if tier is not None and keys:
            deadline = time.monotonic() + WRITE_WAIT_S
            while tier.demotion.is_writing(namespace, keys) and time.monotonic() < deadline:
                await asyncio.sleep(POLL_S)
            deleted.update(await tier.threads.run(tier.store.delete, namespace, keys))
    deleted.update(compress(keys, blocks.store.delete_range(namespace, keys)))  # read back from a lower tier meanwhile
    blocks.publish()
    return deleted


class Deletes:
    """Handles DELETE requests from engines and from peers."""

    def __init__(
        self,
        blocks: LocalBlocks,
        holders: KnownHolders,
        network: PeerNetwork,
        roster: Roster,
        adoption: Adoption | None,
    ) -> None:
        self._blocks = blocks
        self._holders = holders
        self._network = network
        self.missed = MissedDeletes(network, roster, adoption, self._delete_copies)
        network.on(Delete, self._on_delete)

    async def delete_everywhere(self, message: Delete) -> Deleted:
        """Delete KV blocks from all nodes of the cell on behalf of an engine.

        The request is not forwarded to peers if no node is known to hold any of the blocks, and the index has
        all blocks of every node.
        """
        index = self._holders.index
        known = index.sampled_nodes or any(index.holders(index_keys(message.namespace, message.keys), limit=1))
        deleted = await delete_local(self._blocks, message.namespace, message.keys)
        self.missed.add(message, self.missed.absent)
        if known or deleted or not self._network.synced:
            found, failed = await self._delete_at_peers(message)
            deleted |= found
            self.missed.add(message, (int(peer.node) for peer in failed if KEEPER in peer.card.features))
            await delete_local(self._blocks, message.namespace, message.keys)  # they may have been fetched again
        return Deleted([key for key in message.keys if key in deleted])

    async def _delete_copies(self, message: Delete) -> None:
        """Delete the copies that peers may have fetched from a node that had missed a deletion.

        This node does not fetch from a returning node until then, so the blocks that it has were stored again.
        """
        stored_again = self._blocks.present(message.namespace, message.keys)
        if keys := [key for key, again in zip(message.keys, stored_again, strict=True) if not again]:
            await self._delete_at_peers(Delete(message.namespace, keys))

    async def _delete_at_peers(self, message: Delete) -> tuple[set[bytes], list[PeerView]]:
        """Return the blocks that the live peers had, and the peers that did not respond."""
        found, failed = set[bytes](), list[PeerView]()

        async def ask(peer: PeerView) -> None:
            try:
                found.update((await self._network.call(peer.node, message, Deleted, REQUEST_TIMEOUT_S)).keys)
            except P2PKVError:
                failed.append(peer)

        await asyncio.gather(*map(ask, self._network.live_with(FEATURE)))
        return found, failed

    async def _on_delete(self, sender: object, message: Delete) -> Deleted:
        return Deleted(list(await delete_local(self._blocks, message.namespace, message.keys)))
