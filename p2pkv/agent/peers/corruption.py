"""Handles fetched KV blocks that fail checksum verification. The bad copy is excluded from further fetches and reported
to the node that served it.

The fetching node calls :meth:`CorruptionReports.rejected`, which sends a SUSPECT message. The serving node then
verifies its copy. If the copy in its memory is corrupt, the serving node drops the block and publishes the removal.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from p2pkv.errors import Busy, P2PKVError
from p2pkv.fetch.exclusions import Exclusions
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.ranges import Ranges
from p2pkv.store.arena import Arena
from p2pkv.store.dram import DramStore
from p2pkv.transport.io_workers import CopyOperation, IoWorkers
from p2pkv.types import CHECKSUM_BYTES, Status
from p2pkv.wire.peer import SUSPECTS_MAX, Suspect, Suspected

log = logging.getLogger(__name__)

FEATURE: Final = "suspect"
"""The feature flag that a node advertises if it accepts SUSPECT messages, which report corrupt blocks."""
REPORT_TIMEOUT_S: Final = 2.0
REPORT_PAUSES_S: Final = (0.0, 0.3, 1.0, 5.0)
"""Delay in seconds before each successive attempt to report corrupt KV blocks to a peer."""
REPORTS_MAX: Final = 64
"""Maximum number of corruption reports in flight. Additional reports are dropped, so the nodes that served those blocks
do not verify them.
"""
VERIFY_TIMEOUT_S: Final = 1.0
HOLDER: Final = (1 << 64) - 1
"""The lease holder id used to pin local KV blocks while their checksums are verified. No node or connection has this
id.
"""


class CorruptionReports:
    """Reports corrupt KV blocks to the peers that served them, and verifies local blocks that peers report as corrupt.
    Runs on the event loop.

    Args:
        on_dropped: callback invoked after corrupt blocks have been deleted from the local arena.
    """

    def __init__(
        self,
        *,
        store: DramStore,
        arena: Arena,
        io: IoWorkers,
        network: PeerNetwork,
        on_dropped: Callable[[], None],
        lease_ttl_s: float,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.exclusions = Exclusions()
        self.confirmed_corrupt = 0
        """The number of local blocks that were found corrupt after a peer reported them."""
        self._store = store
        self._arena = arena
        self._io = io
        self._network = network
        self._on_dropped = on_dropped
        self._lease_ttl_s = lease_ttl_s
        self._clock = clock
        self._reports: set[asyncio.Task[None]] = set()
        self._verifying = False
        network.on(Suspect, self._on_suspect)

    async def stop(self) -> None:
        """Cancel the corruption reports in flight."""
        for task in self._reports:
            task.cancel()
        await asyncio.gather(*self._reports, return_exceptions=True)

    def tick(self) -> None:
        """Expire old entries in the list of corrupt block copies that fetches must avoid. Called periodically."""
        self.exclusions.expire(self._clock())

    # --- reader

    def rejected(self, node: int, namespace: int, keys: Sequence[bytes]) -> None:
        """Handle KV blocks from ``node`` that failed checksum verification: exclude those copies from further fetches,
        and report them to ``node``.
        """
        now = self._clock()
        for key in keys:
            self.exclusions.add(node, namespace, key, now)
        peer = self._network.peer(node)
        if peer is None or FEATURE not in peer.card.features or len(self._reports) >= REPORTS_MAX:
            return
        for first in range(0, len(keys), SUSPECTS_MAX):
            task = asyncio.get_running_loop().create_task(
                self._report(node, Suspect(namespace, list(keys[first : first + SUSPECTS_MAX])))
            )
            self._reports.add(task)
            task.add_done_callback(self._reports.discard)

    async def _report(self, node: int, suspect: Suspect) -> None:
        label = self._network.label(node)
        response = None
        for pause_s in REPORT_PAUSES_S:
            await asyncio.sleep(pause_s)
            try:
                response = await self._network.call(node, suspect, Suspected, REPORT_TIMEOUT_S)
                break
            except P2PKVError as error:
                log.info("cannot report %d corrupt block(s) to %s: %s", len(suspect.hashes), label, error)
        if response is None or len(response.statuses) != len(suspect.hashes):
            return
        good = [key for key, status in zip(suspect.hashes, response.statuses, strict=True) if status == Status.OK]
        for key in good:
            self.exclusions.lift(node, suspect.namespace, key)
        if good:
            log.warning(
                "%d block(s) from %s were corrupted in transit: they are intact at the source", len(good), label
            )

    # --- holder

    async def _on_suspect(self, sender: object, suspect: msgspec.Struct) -> Suspected:
        assert isinstance(suspect, Suspect)
        if self._verifying:
            raise Busy("this node is still verifying an earlier corruption report")
        self._verifying = True
        try:
            return Suspected(bytes(await self._verify(suspect)))
        finally:
            self._verifying = False

    async def _verify(self, suspect: Suspect) -> list[Status]:
        """Recompute the checksums of the arena blocks that a peer reported as corrupt, and drop the blocks that do not
        match. Return one status per block.
        """
        now, store = self._clock(), self._store
        pinned = store.pin_range(suspect.namespace, suspect.hashes, self._lease_ttl_s, now, HOLDER)
        found = pinned.blocks.compact()
        statuses = [Status.MISS] * len(suspect.hashes)
        try:
            addresses, checksums = found.offsets(self._arena.base_address), found.checksums()
            hashed = await self._io.copy_blocks(
                CopyOperation.HASH, b"", addresses, found.block_bytes, deadline_s=VERIFY_TIMEOUT_S
            )
            corrupt = []
            for n, i in enumerate(Ranges.where(pinned.blocks.found)):
                if not hashed.ok[n]:
                    continue  # timed out: the block is kept, and the reader keeps excluding it
                if checksums.startswith(hashed.digest(n), n * CHECKSUM_BYTES):
                    statuses[i] = Status.OK
                else:
                    corrupt.append(suspect.hashes[i])
            bad = store.delete_range(suspect.namespace, corrupt).count(1)
        finally:
            if pinned.lease_id:
                store.release(pinned.lease_id, self._clock(), HOLDER)
        if bad:
            self.confirmed_corrupt += bad
            self._on_dropped()
            log.error("%d block(s) were corrupt in this node's memory and were dropped: check its DIMMs", bad)
        return statuses
