"""Tells reads that need the whole link from reads that leave most of it idle. Performs no I/O.

A read can run for long and move little, as from a slow disk, and small reads can overlap without end. So reads claim
the link only for the time that their bytes need on it.
"""

from __future__ import annotations

import math
from typing import Final

from p2pkv.agent.peers.link_reads import Traffic

DRAIN_SHARE: Final = 2 / 3
"""Fraction of the link's throughput at which the backlog drains. Reads that are faster never run out of backlog."""
DRAIN_S_MAX: Final = 0.05
"""The most time in seconds that one update accounts for. After a longer pause, the new bytes may all be recent."""


class ReadBacklog:
    """A leaky bucket of the bytes that engines' reads may still be waiting for."""

    def __init__(self) -> None:
        self._bytes = 0.0
        self._previous = Traffic()
        self._updated_at = -math.inf

    def update(self, traffic: Traffic, link_bytes_per_s: float, now: float) -> float:
        """Account for a new snapshot of the link's counters, and return the backlog in bytes."""
        counted_bytes = traffic.total_bytes - self._previous.total_bytes
        # The TCP server counts a response only at its end. Until then, only its lease shows it.
        added_bytes = max(counted_bytes, traffic.reading_bytes - self._previous.reading_bytes)
        drained_bytes = DRAIN_SHARE * link_bytes_per_s * min(now - self._updated_at, DRAIN_S_MAX)
        left_bytes = max(0.0, self._bytes + added_bytes - drained_bytes)
        self._bytes = min(left_bytes, traffic.reading_bytes)
        self._previous = traffic
        self._updated_at = now
        return self._bytes
