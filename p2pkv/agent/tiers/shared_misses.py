"""Removes KV blocks that have disappeared from shared storage from every node's block index.

A node that fails to find a block sends a RECHECK request to the nodes that announce the block. Each recipient checks
the storage itself, so a sender with a wrong ``shared.url`` cannot cause existing blocks to be removed from the index.

If the block is indeed missing, the recipient looks for other missing blocks. The leader node rescans the whole storage.
Any other node checks the blocks that it wrote recently.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from p2pkv.agent.tiers.promotion import shutdown_pool
from p2pkv.errors import Busy, P2PKVError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.hashing import index_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.shared.blocks import SharedStore
from p2pkv.types import NodeId, Tier
from p2pkv.wire.peer import RECHECK_MAX, Recheck, Rechecked

log = logging.getLogger(__name__)

FEATURE: Final = "shared-2"
"""The feature flag for version 2 of the shared-storage protocol.

A node with this flag handles reports of missing blocks (RECHECK requests). It also updates the storage's change marker
after modifying the storage, and tells peers when its first scan of the storage is complete.
"""
QUEUED_MAX: Final = 16_384
"""Maximum number of missing shared-storage blocks queued for reporting to peers. When the queue is full, the oldest
entries are dropped. Dropping entries is safe, because a single report makes the leader node rescan the whole storage.
"""
RECHECKS_MAX: Final = 16
"""Maximum number of RECHECK requests that this node handles concurrently. A RECHECK request reports KV blocks that a
peer could not find in shared storage.
"""
WRITES_MAX: Final = 16_384
"""The number of recent writes to shared storage that are remembered for verification."""
VERIFY_AT_ONCE: Final = 8
VERIFY_BATCH_MAX: Final = 1_024
THREADS: Final = 4
REPORT_S: Final = 5.0


class RecentWrites:
    """Tracks the KV blocks that this node recently wrote to shared storage, oldest first.

    This node announces those blocks to its peers, and only this node can withdraw the announcements. It must therefore
    check that the blocks still exist, even though the leader node scans the whole storage.

    Args:
        announced: a function that takes concatenated 8-byte index keys and returns one flag per key. A flag is true if
            this node still announces the block.
    """

    def __init__(self, announced: Callable[[bytes], Sequence[int]]) -> None:
        self._announced = announced
        self._blocks: deque[tuple[int, bytes]] = deque(maxlen=WRITES_MAX)

    def __bool__(self) -> bool:
        return bool(self._blocks)

    def add(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Record blocks that were written to shared storage. Thread-safe."""
        self._blocks.extend((namespace, key) for key in keys)

    def verify(self, store: SharedStore) -> None:
        """Check that recently written blocks still exist in shared storage, and stop announcing the missing blocks.

        Blocks are checked oldest first, in growing batches, until one ends with several blocks that are found. Must not
        be called concurrently.
        """
        existing: list[tuple[int, bytes]] = []
        unchecked = len(self._blocks)
        batch_size = VERIFY_AT_ONCE
        while unchecked and not store.paused:
            batch: list[tuple[int, bytes]] = []
            while unchecked and len(batch) < batch_size:
                unchecked -= 1
                namespace, key = self._blocks.popleft()
                if self._announced(index_keys(namespace, [key]))[0]:
                    batch.append((namespace, key))
            missing = _missing_among(store, batch)
            existing += (block for block in batch if block not in missing)
            if missing.isdisjoint(batch[-VERIFY_AT_ONCE:]):
                break
            batch_size = min(2 * batch_size, VERIFY_BATCH_MAX)
        self._blocks.extendleft(reversed(existing))


def _missing_among(store: SharedStore, blocks: Sequence[tuple[int, bytes]]) -> set[tuple[int, bytes]]:
    keys_by_namespace: dict[int, list[bytes]] = {}
    for namespace, key in blocks:
        keys_by_namespace.setdefault(namespace, []).append(key)
    return {(namespace, key) for namespace, keys in keys_by_namespace.items() for key in store.recheck(namespace, keys)}


class MissReports:
    """Sends and handles RECHECK requests, which report blocks missing from shared storage. All methods except
    :meth:`add` run on the event loop thread.

    Args:
        on_vanished: called when this node confirms that a block it announced no longer exists.
    """

    def __init__(
        self, store: SharedStore, network: PeerNetwork, index: PrefixIndex, on_vanished: Callable[[], None]
    ) -> None:
        self._store = store
        self._network = network
        self._index = index
        self._on_vanished = on_vanished
        self._queued: deque[tuple[int, bytes]] = deque(maxlen=QUEUED_MAX)
        self._reporting: asyncio.Task[None] | None = None
        self._requesting: asyncio.Task[None] | None = None
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="p2pkv-recheck")
        self._rechecks = 0
        network.on(Recheck, self._on_recheck)

    def add(self, namespace: int, key: bytes) -> None:
        """Queue a report that a block was not found in shared storage. Thread-safe."""
        self._queued.append((namespace, key))

    def request_listing(self, leader: NodeId, namespace: int, key: bytes) -> None:
        """Ask the leader node to rescan the shared storage, so that it grants new write quotas.

        The request is sent as a missing-block report for the block whose write was rejected, because such a report
        triggers a rescan.
        """
        if self._requesting is None or self._requesting.done():
            self._requesting = asyncio.get_running_loop().create_task(self._send(leader, namespace, [key]))

    def flush(self) -> None:
        """Start sending the queued missing-block reports to peers in the background."""
        if self._queued and (self._reporting is None or self._reporting.done()):
            self._reporting = asyncio.get_running_loop().create_task(self._report())

    async def _report(self) -> None:
        while self._queued:
            batches: dict[tuple[NodeId, int], list[bytes]] = {}
            for _ in range(min(len(self._queued), RECHECK_MAX)):
                namespace, key = self._queued.popleft()
                for node in self._announcers(namespace, key):
                    batches.setdefault((node, namespace), []).append(key)
            await asyncio.gather(*(self._send(node, namespace, keys) for (node, namespace), keys in batches.items()))
            await asyncio.sleep(0)

    def _announcers(self, namespace: int, key: bytes) -> list[NodeId]:
        [holders] = self._index.holders(index_keys(namespace, [key]))
        nodes = (self._network.slot_node(slot) for slot, tier in holders if tier is Tier.SHARED)
        return [node for node in nodes if node is not None]

    async def _send(self, node: NodeId, namespace: int, keys: Sequence[bytes]) -> None:
        if not self._network.supports(node, FEATURE):  # such as this node
            return
        try:
            await self._network.call(node, Recheck(namespace, list(keys)), Rechecked, REPORT_S)
        except P2PKVError as error:
            log.info("cannot report %d block(s) missing from the shared storage to node %s: %s", len(keys), node, error)

    async def _on_recheck(self, sender: object, message: Recheck) -> Rechecked:
        if self._rechecks >= RECHECKS_MAX or self._store.paused:
            raise Busy(
                "cannot check the shared storage for missing blocks: it is paused, or too many checks are in flight"
            )
        self._rechecks += 1
        try:
            vanished = await asyncio.get_running_loop().run_in_executor(
                self._threads, self._store.recheck, message.namespace, message.hashes
            )
        finally:
            self._rechecks -= 1
        if vanished:
            self._on_vanished()
        return Rechecked(len(vanished))

    async def stop(self) -> None:
        """Stop sending missing-block reports, and discard the reports that are still queued."""
        for task in self._reporting, self._requesting:
            if task is not None:
                task.cancel()
        await shutdown_pool(self._threads)
