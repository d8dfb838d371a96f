"""Decides how many blocks are read from, or written to, shared storage at once.

An object store delivers gigabytes per second only with a hundred requests in flight. On a slow link, as many requests
would all time out together. A window of bytes therefore grows while blocks finish promptly, and shrinks otherwise.
"""

from __future__ import annotations

import math
import threading
from collections import defaultdict, deque
from typing import Final, NamedTuple

PROMPT_S: Final = 0.4
PROMPT_BYTES_PER_S: Final = 50e6
"""A block that takes longer than ``PROMPT_S`` plus its transfer at this rate has probably waited behind others."""
UNPROVEN_BYTES: Final = 8 << 20
"""Number of bytes in flight that ``Limits.queue_s`` allows at any throughput."""
HOLD_S: Final = 10.0
"""Seconds after an error during which the window does not grow. The storage may be throttling requests."""
SAMPLES: Final = 31
"""Number of recent blocks of a size whose median is the typical duration."""


class Limits(NamedTuple):
    """The bounds of the blocks in flight. ``blocks_min`` takes precedence over all others."""

    blocks_min: int
    blocks_max: int
    first_bytes: int
    bytes_max: int
    blocks_per_s_max: float
    """The rate beyond which further threads would only compete with the event loop for the GIL."""
    queue_s: float
    """The most work in flight, at the best throughput so far. Reads stall after 3 s, and writes time out after 10 s."""


# With 30 ms of latency and 90 MB/s per connection, these allow reads of 5 GB/s and writes of 1.8 GB/s, for blocks of
# 1 to 16 MiB. An object store's client holds a copy of the bytes in flight.
READS: Final = Limits(16, 256, first_bytes=128 << 20, bytes_max=768 << 20, blocks_per_s_max=6_500, queue_s=1.0)
WRITES: Final = Limits(4, 96, first_bytes=128 << 20, bytes_max=384 << 20, blocks_per_s_max=2_500, queue_s=4.0)


def limits_for(threads: int, *, is_parallel: bool) -> tuple[Limits, Limits]:
    """Return the limits of reads and of writes, given ``shared.threads`` and the backend's ``is_parallel``."""
    reads = READS
    writes = WRITES
    if threads:
        reads = reads._replace(blocks_min=threads, blocks_max=threads)
        writes = writes._replace(blocks_max=max(threads, writes.blocks_min))
    if not is_parallel:
        reads = reads._replace(blocks_max=reads.blocks_min)
        writes = writes._replace(blocks_max=writes.blocks_min)
    return reads, writes


class Concurrency:
    """The window of one direction. Times are monotonic seconds. Thread-safe."""

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self._lock = threading.Lock()
        self._in_flight = 0
        self._window_bytes = limits.first_bytes
        self._proven_bytes = 0
        self._proven_at = -math.inf
        self._held_until = -math.inf
        self._is_slow = False
        # Both by the bit length of the blocks' size.
        self._durations_s: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=SAMPLES))
        self._typical_s: dict[int, float] = {}

    @property
    def is_congested(self) -> bool:
        """Whether blocks are in flight, and most recent ones were close to the duration that shrinks the window."""
        return self._in_flight > 0 and self._is_slow

    def typical_s(self, block_bytes: int) -> float:
        """Return the median duration of recent blocks of about this size, or 0 if there were none."""
        return self._typical_s.get(block_bytes.bit_length(), 0.0)

    def hiding_latency(self, block_bytes: int) -> int:
        """Return the number of blocks in flight at which the storage's latency no longer limits their rate."""
        return int(self.typical_s(block_bytes) * self.limits.blocks_per_s_max)

    def limit(self, block_bytes: int) -> int:
        """Return how many blocks of this size may be in flight."""
        limits = self.limits
        in_window = min(self._window_bytes, self._proven_bytes) // block_bytes
        return max(limits.blocks_min, min(self.hiding_latency(block_bytes), in_window, limits.blocks_max))

    def begin(self) -> bool:
        """Count a block as in flight until :meth:`end`. Return whether it exceeds the minimum concurrency.

        If so, its failure may be due to that concurrency, and the caller should repeat it in the smaller window.
        """
        with self._lock:
            self._in_flight += 1
            return self._in_flight > self.limits.blocks_min

    def end(self) -> None:
        with self._lock:
            self._in_flight -= 1

    def on_transferred(self, block_bytes: int, took_s: float, now: float) -> None:
        """Adjust the window to a block's duration. Call this before :meth:`end`."""
        prompt_s = PROMPT_S + block_bytes / PROMPT_BYTES_PER_S
        with self._lock:
            durations_s = self._durations_s[block_bytes.bit_length()]
            durations_s.append(took_s)
            typical_s = sorted(durations_s)[(len(durations_s) - 1) // 2]
            self._typical_s[block_bytes.bit_length()] = typical_s
            self._is_slow = typical_s > prompt_s / 2
            self._record_throughput(block_bytes, took_s, now)
            # A trickle of blocks says nothing about how the storage would handle a larger window.
            is_window_used = 2 * self._in_flight * block_bytes >= self._window_bytes
            if took_s > prompt_s:
                self._window_bytes = max(0, self._window_bytes - block_bytes)
            elif is_window_used and now >= self._held_until:
                grown_bytes = max(self._window_bytes, self.limits.blocks_min * block_bytes) + block_bytes
                self._window_bytes = min(grown_bytes, self.limits.bytes_max)

    def _record_throughput(self, block_bytes: int, took_s: float, now: float) -> None:
        # A block that began before the last increase shared the link with fewer blocks than are in flight now.
        if took_s <= 0 or now - took_s < self._proven_at:
            return
        proven_bytes = max(UNPROVEN_BYTES, int(self.limits.queue_s * self._in_flight * block_bytes / took_s))
        if proven_bytes > self._proven_bytes:
            self._proven_bytes = proven_bytes
            self._proven_at = now

    def on_failed(self, block_bytes: int, now: float) -> None:
        """Halve the window after an error."""
        with self._lock:
            self._window_bytes = min(self._window_bytes, self.limit(block_bytes) * block_bytes) // 2
            self._held_until = now + HOLD_S
