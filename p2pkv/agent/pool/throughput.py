"""Estimates the throughput of the path to each peer from the pool's own transfers. Performs no I/O.

The fetcher's estimates are means, which fall when transfers share the link. The pool needs the speed of the idle link,
so it takes the fastest recent transfer.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

BATCH_S: Final = 0.02
"""Target duration of a batch in seconds: many round trips, but a short delay for a read that starts meanwhile."""
FIRST_BATCH_BYTES: Final = 16 << 20
"""Size of a batch on an unmeasured path, which may be far slower than the interface reports."""
BATCH_BYTES_MIN: Final = 1 << 20
SAMPLE_BYTES_MIN: Final = BATCH_BYTES_MIN // 2
"""A smaller transfer measures the latency, and not the throughput."""
PERIOD_S: Final = 5.0
"""Time in seconds for which a sample counts at least. It is forgotten after two periods that had transfers."""
PEERS_MAX: Final = 4_096


@dataclass
class _Peaks:
    """The highest throughput in bytes per second, in the period that ends at ``until`` and in the one before."""

    until: float
    current: float = 0.0
    previous: float = 0.0


class Throughputs:
    """The throughput to each peer. ``nominal`` returns the bytes per second to assume before any transfer."""

    def __init__(self, nominal: Callable[[], float]) -> None:
        self._nominal = nominal
        self._peaks: OrderedDict[int, _Peaks] = OrderedDict()  # least recently measured first

    def bytes_per_s(self, node: int) -> float:
        """Return the throughput of the path to a peer, or of the latest measured path if that one is unmeasured."""
        if not self._peaks:
            return self._nominal()
        latest = next(reversed(self._peaks.values()))
        peaks = self._peaks.get(node, latest)
        return max(peaks.current, peaks.previous)

    def batch_bytes(self, node: int) -> int:
        """Return the size of the next batch for a peer."""
        if node not in self._peaks:
            return FIRST_BATCH_BYTES
        return max(BATCH_BYTES_MIN, int(BATCH_S * self.bytes_per_s(node)))

    def record(self, node: int, size: int, took_s: float, now: float) -> None:
        """Record a transfer of ``size`` bytes."""
        if size < SAMPLE_BYTES_MIN or took_s <= 0:
            return
        peaks = self._peaks.pop(node, None) or _Peaks(now + PERIOD_S)
        if now >= peaks.until:
            peaks = _Peaks(now + PERIOD_S, previous=peaks.current)
        peaks.current = max(peaks.current, size / took_s)
        self._peaks[node] = peaks
        if len(self._peaks) > PEERS_MAX:
            self._peaks.popitem(last=False)
