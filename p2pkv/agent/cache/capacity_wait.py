"""Retry policy for GET and LOAD requests that wait for free capacity in the arena.

Concurrent requests can need more KV blocks than their engine may lease, or than the arena has free slots for. Blocks
that do not fit are retried until other requests release their leases.
"""

from __future__ import annotations

import time
from typing import Final

RETRY_S: Final = 0.002
"""Base delay in seconds before retrying a read request that is waiting for free space in the arena.

The delay is ``RETRY_S * (1 + waiting_blocks // RETRY_BLOCKS)``. Larger requests are retried less often because each
retry checks every waiting KV block.
"""
RETRY_BLOCKS: Final = 256
STALL_S: Final = 2.0
"""Stall timeout in seconds. Requests that are waiting for arena capacity fail if none of them makes progress for this
long.
"""


class CapacityWait:
    """Retry policy for read requests that wait for arena capacity. All requests share one instance, on the event loop
    thread.
    """

    def __init__(self) -> None:
        self._progress_at = 0.0

    def record_progress(self) -> None:
        """Record that a read request obtained KV blocks after waiting for free space in the arena. This resets the
        stall timeout of all waiting requests.
        """
        self._progress_at = time.monotonic()

    def pause_s(self, blocks: int, since: float, deadline: float) -> float | None:
        """Return the delay in seconds before a waiting request is retried, or None if the request should fail.

        ``since`` is the monotonic time at which the request started waiting.
        """
        now, pause_s = time.monotonic(), RETRY_S * (1 + blocks // RETRY_BLOCKS)
        return pause_s if now + pause_s < min(deadline, max(since, self._progress_at) + STALL_S) else None
