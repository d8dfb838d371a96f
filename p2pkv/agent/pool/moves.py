"""Hands blocks over to a peer within the pool's bandwidth limit. The peer pulls them, so there is no remote write."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import compress
from typing import Final

import msgspec

from p2pkv.agent.pool.peers import Peers
from p2pkv.agent.pool.reuse import ReuseMarks
from p2pkv.errors import P2PKVError
from p2pkv.store.dram import DramStore
from p2pkv.wire.pool import Collect, Collected

BATCH_BYTES: Final = 64 << 20
BATCH_BLOCKS: Final = 1_024
BURST_S: Final = 0.1
"""Seconds of unused bandwidth that may be used at once."""
BACKLOG_S: Final = 5.0
"""Maximum time in seconds that a batch waits for bandwidth. Beyond it, the blocks stay where they are."""


class PoolStats(msgspec.Struct):
    """The pool's counters since the agent started. Byte counts are of blocks that a peer confirmed."""

    borrowed_prompts: int = 0
    returned_bytes: int = 0
    """New blocks of borrowed prompts that were handed to the prompts' homes."""
    forwarded_bytes: int = 0
    throttled_bytes: int = 0
    failed_requests: int = 0


class Mover:
    """Sends COLLECT requests, paced so that peers pull at most ``bytes_per_s`` from this node on average."""

    def __init__(
        self,
        store: DramStore,
        peers: Peers,
        reuse: ReuseMarks | None,
        stats: PoolStats,
        bytes_per_s: float,
        clock: Callable[[], float],
    ) -> None:
        self._store = store
        self._peers = peers
        self._reuse = reuse
        self._stats = stats
        self.bytes_per_s = bytes_per_s
        self._clock = clock
        self._idle_at = -float("inf")  # when the batches so far will have used up their bandwidth

    @property
    def congested(self) -> bool:
        """Whether so many batches wait for bandwidth that no optional move should start."""
        return self._idle_at - self._clock() > BACKLOG_S / 2

    @property
    def throttled(self) -> bool:
        """Whether the next batch would wait for bandwidth."""
        return self._idle_at > self._clock()

    async def move(
        self, node: int, namespace: int, hashes: Sequence[bytes], on_batch: Callable[[list[bytes]], None] | None = None
    ) -> list[bytes]:
        """Ask a peer to pull blocks, and return those that it owns afterwards. Stop at the first failed batch.

        ``on_batch`` is invoked with each confirmed batch but the last.
        """
        block_bytes = max(1, self._store.block_bytes(namespace))
        step = max(1, min(BATCH_BLOCKS, BATCH_BYTES // block_bytes))
        moved: list[bytes] = []
        for first in range(0, len(hashes), step):
            batch = list(hashes[first : first + step])
            if not await self._pace(len(batch) * block_bytes):
                self._stats.throttled_bytes += (len(hashes) - first) * block_bytes
                break
            reused = self._reuse.unwritten(namespace, batch) if self._reuse is not None else b""
            try:
                response = await self._peers.request(node, Collect(namespace, batch, reused))
            except P2PKVError:
                self._stats.failed_requests += 1
                break
            assert isinstance(response, Collected)  # the link pairs requests with the type of their answers
            moved += compress(batch, response.owned)
            self._peers.on_moved(node, namespace, moved[first:])
            if len(moved) < first + len(batch):
                break
            if on_batch is not None and len(moved) < len(hashes):
                on_batch(batch)
        return moved

    async def _pace(self, size: int) -> bool:
        """Wait until ``size`` bytes may be sent. Return False at once if that would take too long."""
        now = self._clock()
        start = max(self._idle_at, now - BURST_S)
        if start - now > BACKLOG_S:
            return False
        self._idle_at = start + size / self.bytes_per_s
        if start > now:
            await asyncio.sleep(start - now)
        return True
