"""The window of a fetch: the blocks that it has requested from one source and not yet received.

A window consists of *batches*, each of which is one request. The next batch is requested as soon as it fits, so the
source never idles between requests, and a slow block holds up no others. Windows are sized in seconds at the source's
estimated throughput. If the window is what limits a source, the estimate rises and the window with it.

This module performs no I/O and is not thread-safe. ``now`` is monotonic time in seconds.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from p2pkv.fetch.plan import Estimate, Source
from p2pkv.ranges import EMPTY, Ranges
from p2pkv.types import Tier

BATCH_S: Final = 0.1
"""Target transfer time in seconds for one batch of blocks. This is long compared to the overhead of a request (0.3 ms
plus a round trip), but shorter than a delay that users would notice.
"""
LEAD_S: Final = 0.01
"""Seconds, besides the source's latency, by which the next batch is requested before the last should end. A longer
lead would assign blocks earlier, so that several holders finish less evenly.
"""
DISK_WINDOW_S: Final = 0.25
"""Size of the window for disks and for staged blocks. Blocks are spread over drives by hash, and only a deep queue
keeps all drives busy.
"""
SHARED_WINDOW_S: Final = 1.0
"""Size of the window for shared storage: several times the 0.1 to 0.3 s that one large object takes."""
STAGES: Final = 4
"""Number of parts into which a batch is split where its stages would otherwise take turns."""
PART_BYTES_MIN: Final = 128 << 20
"""Minimum size of such a part. Smaller ones cost the event loop more than their overlap gains."""
BATCHES_MAX: Final = 16
"""Maximum number of batches in a window. A batch stays there until its slowest block has arrived."""
UNSURE_SPREAD: Final = 0.4
UNSURE_BYTES: Final = 8 << 20
UNSURE_GROWTH: Final = 4
"""While a source's estimate is uncertain, its window starts at ``UNSURE_BYTES``, and grows to this multiple of the
bytes received. On a slow link, a larger start would complete no block before the stall timeout.
"""
UNSURE_S_MAX: Final = 1.5
"""Such a window holds at most this many seconds at the rate seen so far, which is half of the default stall timeout."""
LONG_BATCH_S: Final = 0.5
LONG_BATCH_BYTES: Final = 64 << 20
"""A batch that no other source could take over grows to this size, if that takes at most ``LONG_BATCH_S``. Smaller
batches would only add requests and deliveries.
"""


class Batch:
    """A batch of KV blocks that is requested from one source in a single request."""

    __slots__ = ("asked_at", "left", "positions", "source")

    def __init__(self, source: Source, positions: Ranges, now: float) -> None:
        self.source = source
        self.positions = positions
        self.left = positions
        self.asked_at = now


class SourceUse(NamedTuple):
    """What decides the size of a window, apart from the source's estimate.

    Attributes:
        other_readers: the number of this node's other fetches that have requests in flight to the source.
        is_predictable: whether the source was measured recently and reports progress.
        is_urgent: whether the caller recomputes all missing blocks if the first of them is late.
    """

    other_readers: int = 0
    is_predictable: bool = False
    is_urgent: bool = False


class Window:
    """The batches that one fetch has in flight to one source.

    Attributes:
        left: the positions of the blocks that are still awaited.
        is_staged: whether a peer must copy each batch to its arena before it can send any of it.
        progress_at: when the latest block arrived, or else when the empty window got a batch.
        is_flowing: whether a block has arrived since the window was last empty.
    """

    def __init__(self, source: Source, block_bytes: int) -> None:
        self._tier = source.tier
        self._block_bytes = block_bytes
        self._received_bytes = 0
        self._began_at = math.inf
        self.batches: list[Batch] = []
        self.left = EMPTY
        self.is_staged = source.is_peer and source.tier is Tier.SSD
        self.progress_at = 0.0
        self.is_flowing = False

    def add(self, batch: Batch) -> None:
        """Record that a batch has been requested."""
        if not self.batches:
            self.progress_at = batch.asked_at
            self.is_flowing = False
        self._began_at = min(self._began_at, batch.asked_at)
        self.batches.append(batch)
        self.left |= batch.left

    def settle(self, batch: Batch, positions: Ranges) -> None:
        """Stop awaiting blocks of a batch, because they have arrived or failed."""
        batch.left -= positions
        self.left -= positions

    def on_received(self, blocks: int, now: float) -> None:
        """Record that blocks have arrived."""
        self._received_bytes += blocks * self._block_bytes
        self.progress_at = max(self.progress_at, now)
        self.is_flowing = True

    def next_batch_blocks(
        self, estimate: Estimate, use: SourceUse, *, is_only_source: bool, bytes_max: float, batch_bytes_max: int
    ) -> int:
        """Return the number of blocks to request now, or 0 if the window is full. An empty window takes at least one.

        ``bytes_max`` limits the whole window, and ``batch_bytes_max`` one batch.
        """
        batch_bytes = BATCH_S * estimate.bytes_per_s
        trusted_bytes = math.inf
        if is_only_source and use.is_predictable and not use.is_urgent:
            long_bytes = min(LONG_BATCH_BYTES, LONG_BATCH_S * estimate.bytes_per_s)
            batch_bytes = max(batch_bytes, long_bytes)
        elif estimate.spread >= UNSURE_SPREAD:
            trusted_bytes = self._proven_bytes()
        if self.is_staged:
            batch_bytes = _part_of(batch_bytes)
        batch_bytes = min(batch_bytes, batch_bytes_max, trusted_bytes)

        # The fetches share the source's queue, so that their number does not multiply a new request's wait.
        share_bytes = self._queue_s(estimate) * estimate.bytes_per_s / (1 + use.other_readers)
        lead_bytes = min(batch_bytes / 2, (LEAD_S + 2 * estimate.first_byte_s) * estimate.bytes_per_s)
        window_bytes = min(trusted_bytes, max(batch_bytes + lead_bytes, share_bytes))
        if use.is_urgent:  # later blocks would compete with the first one
            window_bytes = min(window_bytes, (BATCH_S + 2 * estimate.first_byte_s) * estimate.bytes_per_s)
        if bytes_max < window_bytes:
            window_bytes = bytes_max
            batch_bytes = min(batch_bytes, _part_of(window_bytes))

        batch_blocks = max(1, int(batch_bytes) // self._block_bytes)
        if not self.batches:
            return batch_blocks
        fits = (len(self.left) + batch_blocks) * self._block_bytes <= window_bytes
        return batch_blocks if fits and len(self.batches) < BATCHES_MAX else 0

    def _proven_bytes(self) -> float:
        """Return the size of window that the blocks received so far justify, whatever the estimate says."""
        elapsed_s = self.progress_at - self._began_at
        growth = min(UNSURE_GROWTH, UNSURE_S_MAX / elapsed_s) if elapsed_s > 0 else UNSURE_GROWTH
        return max(UNSURE_BYTES, growth * self._received_bytes)

    def _queue_s(self, estimate: Estimate) -> float:
        """Return the seconds of work that the source needs in its queue to reach its full throughput."""
        if self._tier is Tier.SHARED:
            return max(SHARED_WINDOW_S, 2 * estimate.first_byte_s)
        if self._tier is Tier.SSD or self.is_staged:
            return DISK_WINDOW_S
        return 0.0


def _part_of(size_bytes: float) -> float:
    return min(size_bytes, max(PART_BYTES_MIN, size_bytes / STAGES))
