"""Deletes KV blocks from all storage tiers of this node and of its peers.

Copies in GPU pages are no longer saved from then on. :mod:`p2pkv.agent.deletions.engines` has the engines remove them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Collection, Sequence
from itertools import compress
from typing import Final

from p2pkv.agent.deletions.absent_keys import AbsentKeys, is_overwritable
from p2pkv.agent.deletions.late_holders import LateHolders
from p2pkv.agent.deletions.replica import APPEND_S, Deletions
from p2pkv.agent.placement import LatePages
from p2pkv.agent.tiers.announcer import Announcer
from p2pkv.agent.tiers.holders import KnownHolders
from p2pkv.agent.tiers.local_blocks import LocalBlocks
from p2pkv.agent.tiers.shared import FEATURE as SHARED
from p2pkv.agent.tiers.tier_below import TierBelow
from p2pkv.errors import Busy, P2PKVError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.hashing import index_keys
from p2pkv.wire.deletions import Appended, DeleteBlocks
from p2pkv.wire.fields import Delete, Deleted

FEATURE: Final = "delete"
"""The feature flag of an agent that accepts DELETE."""
OBJECT_S: Final = 0.01
"""Time in seconds that a peer gets for each object, besides ``APPEND_S``. Some stores need a request for each."""
OBJECTS_MAX_S: Final = 10.0
"""The limit for all objects together. The peer itself waits no longer for shared storage."""
ASK_S: Final = APPEND_S / 2
"""Time in seconds that agents have to say whether keys existed. The client's deadline must also cover an APPEND."""


async def delete_local(
    blocks: LocalBlocks,
    pages: LatePages,
    namespace: int,
    keys: Sequence[bytes],
    tiers: Sequence[TierBelow] | None = None,
    *,
    wait_s: float | None = None,
    is_listed: bool = False,
) -> set[bytes]:
    """Delete KV blocks from the arena and from the given storage tiers, and return the hashes of the blocks that
    existed.

    If ``tiers`` is None, the blocks are deleted from both the disk tier and shared storage.
    :meth:`TierBelow.erase` describes the last two arguments.
    """
    blocks.lower.cancel_writes(namespace, keys)
    deleted = set(compress(keys, blocks.store.delete_range(namespace, keys)))
    deleted |= pages.holding(namespace, keys)
    delete_in_pages(blocks.announcer, pages, index_keys(namespace, keys))
    if keys:
        for tier in blocks.lower if tiers is None else tiers:
            deleted.update(await tier.erase(namespace, keys, wait_s=wait_s, is_listed=is_listed))
    deleted.update(compress(keys, blocks.store.delete_range(namespace, keys)))  # read back from a lower tier meanwhile
    blocks.publish()
    return deleted


def delete_in_pages(announcer: Announcer, pages: LatePages, keys: bytes) -> None:
    """Keep deleted blocks that remain in GPU pages out of background saves and out of the engines' KV events."""
    pages.delete(keys)
    announcer.on_deleted_in_pages(keys)


class Deletes:
    """Handles DELETE requests from engines and from agents."""

    def __init__(
        self,
        blocks: LocalBlocks,
        pages: LatePages,
        holders: KnownHolders,
        deletions: Deletions,
        network: PeerNetwork,
        absent: AbsentKeys,
    ) -> None:
        self._blocks = blocks
        self._pages = pages
        self._holders = holders
        self._late_holders = LateHolders(network)
        self._deletions = deletions
        self._network = network
        self._absent = absent
        network.on(Delete, self._on_delete)

    async def delete_everywhere(self, message: Delete) -> Deleted:
        """Delete KV blocks from all nodes of the cell on behalf of an engine.

        Raises:
            Busy: shared storage may still have the blocks, or too many deletions are in flight.
        """
        errors_before = self._blocks.lower.shared_write_errors()
        entry = await self._entry_for(message)
        holders = self._holders.copies_on_peers(entry.namespace, entry.keys)  # before they withdraw the blocks
        writers = self._late_holders.writers_among(holders)
        with self._absent.publishing(entry):
            results = await self._deletions.publish(entry, self._extra_s(entry, writers)) if entry.keys else {}
        unconfirmed = self._late_holders.unconfirmed(entry, writers, results)
        if self._blocks.lower.shared_write_errors() > errors_before or self._peers_may_keep_objects(results.values()):
            hint = "Check the storage (p2pkv status), then delete again."
            raise Busy("the blocks were deleted on the nodes, but shared storage failed and may keep them", hint=hint)
        if unconfirmed:
            label = self._network.label(min(unconfirmed))
            reason = f"node {label} held the blocks, and has not confirmed that they are gone from shared storage"
            raise Busy(reason, hint="Delete again. If this persists, check that node (p2pkv status).")
        deleted = set[bytes]()
        for node, result in results.items():  # a late node deletes what it has announced when the entry arrives
            deleted.update(holders.get(node, ()) if result is None else result.keys)
        return Deleted([key for key in message.keys if key in deleted])

    def _extra_s(self, entry: DeleteBlocks, writers: Collection[int]) -> dict[int, float]:
        """Return the extra time for the peers whose confirmation is needed. Each first deletes all the objects."""
        needed = {*writers, *self._late_holders.of(entry)}
        if self._blocks.lower.shared is None:
            needed.update(int(peer.node) for peer in self._network.live_with(SHARED))
        extra_s = min(len(entry.keys) * OBJECT_S, OBJECTS_MAX_S)
        return dict.fromkeys(needed, extra_s)

    async def _entry_for(self, message: Delete) -> DeleteBlocks:
        """Return the part of a request that must go into the log."""
        layout = self._blocks.store.layout(message.namespace)
        may_skip_log = message.before_store and layout is not None and is_overwritable(layout)
        if not may_skip_log or not message.keys:
            return DeleteBlocks(message.namespace, message.keys)
        required = self._absent.required_entry(message.namespace, message.keys)
        return required or DeleteBlocks(message.namespace, await self._possibly_stored(message))

    async def _possibly_stored(self, message: Delete) -> list[bytes]:
        """Delete keys on the live agents without the log, and return those that existed or may exist elsewhere."""

        async def found_by(request: Awaitable[Deleted]) -> list[bytes]:
            try:
                return (await asyncio.wait_for(request, ASK_S)).keys
            except (P2PKVError, TimeoutError):
                return message.keys

        requests = [self._on_delete(None, message)]
        for peer in self._network.live_with(FEATURE):
            requests.append(self._network.call(int(peer.node), message, Deleted, ASK_S))
        found = self._absent.listed_among(message.namespace, message.keys)
        found.update(*await asyncio.gather(*map(found_by, requests)))
        return [key for key in message.keys if key in found]

    def _peers_may_keep_objects(self, results: Collection[Appended | None]) -> bool:
        """Return whether only peers can delete from shared storage, and none of them has confirmed that."""
        if self._blocks.lower.shared is not None or not self._network.live_with(SHARED):
            return False
        is_confirmed = any(each is not None and each.shared_succeeded for each in results)
        # An agent that no longer has the entry's result does not say, so only a failure or a late response counts.
        is_in_doubt = any(each is None or each.shared_succeeded is False for each in results)
        return is_in_doubt and not is_confirmed

    async def _on_delete(self, sender: object, message: Delete) -> Deleted:
        return Deleted(list(await delete_local(self._blocks, self._pages, message.namespace, message.keys)))
