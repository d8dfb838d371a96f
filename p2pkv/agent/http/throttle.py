"""Delays large HTTP queries while the CPU is contended, to protect the latency of engine requests.

HTTP queries and engine requests share one event loop thread. If that thread uses more than its share of a contended
CPU, the kernel deschedules it for milliseconds at a time, which stalls engine requests too. Delaying large queries
reduces the thread's CPU usage, and these queries are less sensitive to latency.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

SAMPLE_INTERVAL_S: Final = 0.02
CONTENDED_FRACTION: Final = 0.1
"""The CPU is considered contended when the event loop thread spends more than this fraction of its time in the kernel's
run queue.
"""
PAUSE_S_MIN: Final = 0.001
PAUSE_S_MAX: Final = 0.032
"""Maximum throttling delay in seconds for each ``UNIT_BYTES`` bytes of an HTTP query body."""
UNIT_BYTES: Final = 64 << 10
TOTAL_PAUSE_S_MAX: Final = 0.5
"""Maximum total throttling delay of one HTTP query, in seconds."""


def cpu_wait_s() -> float:
    """Return this thread's total run-queue wait in seconds, or 0 if the kernel does not report it."""
    try:
        with open("/proc/thread-self/schedstat", "rb", buffering=0) as file:
            return int(file.read().split()[1]) / 1e9
    except (OSError, IndexError, ValueError):
        return 0.0


class Throttle:
    """Computes the throttling delay for large HTTP queries from the CPU contention that the event loop thread
    experiences.

    Args:
        waited_s: callback that returns the total time in seconds that the thread has waited in the kernel's run queue.
            See :func:`cpu_wait_s`.
    """

    def __init__(self, waited_s: Callable[[], float] = cpu_wait_s) -> None:
        self._waited_s = waited_s
        self._sampled_at, self._waited = time.monotonic(), waited_s()
        self.pause_s = 0.0
        """Current throttling delay in seconds for each ``UNIT_BYTES`` bytes of an HTTP query body."""

    def update(self, now: float) -> None:
        """Update the delay for large HTTP queries: double it if the event loop thread has been waiting for a CPU, and
        halve it otherwise.
        """
        if now - self._sampled_at < SAMPLE_INTERVAL_S:
            return
        waited = self._waited_s()
        contended = waited - self._waited > CONTENDED_FRACTION * (now - self._sampled_at)
        self._sampled_at, self._waited = now, waited
        self.pause_s = min(2 * self.pause_s + PAUSE_S_MIN, PAUSE_S_MAX) if contended else self.pause_s / 2

    async def wait(self, size: int) -> None:
        """Delay a large HTTP query before its body is read, in proportion to the body's ``size`` and the current CPU
        contention.
        """
        self.update(time.monotonic())
        if self.pause_s >= PAUSE_S_MIN:
            await asyncio.sleep(min(self.pause_s * size / UNIT_BYTES, TOTAL_PAUSE_S_MAX))
