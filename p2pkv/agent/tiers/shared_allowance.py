"""Rate-limits a node's requests for a new shared-storage write quota, and logs a warning while the node's writes are
paused.

The write quota, called the allowance in the code, is the number of bytes that the leader node permits each node to
write.
"""

from __future__ import annotations

import logging
from typing import Final

from p2pkv.store.shared.room import CapacityNote

log = logging.getLogger(__name__)

RETRY_S: Final = 2.0
RETRY_S_MAX: Final = 60.0
WARN_S: Final = 600.0
"""Minimum interval in seconds between warnings that writes to shared storage are paused."""


class AllowanceRequests:
    """Rate-limits a node's requests for a new shared-storage write quota. The interval between requests grows
    exponentially until a write succeeds. Timestamps come from the monotonic clock.
    """

    def __init__(self) -> None:
        self._written = -1
        self._retry_s = RETRY_S
        self._request_at = self._warn_at = float("-inf")

    def on_refused(self, note: CapacityNote | None, written_blocks: int, now: float) -> bool:
        """Record that this node has used up its write quota for shared storage. Return whether to request a new quota.

        The cell's leader grants quotas, in bytes, each time it lists the storage to measure the free space.
        ``written_blocks`` is the total number of blocks that this node has written. It shows whether writes have
        resumed since the last quota request.
        """
        if written_blocks != self._written:
            self._written, self._retry_s = written_blocks, RETRY_S
        elif now < self._request_at:
            return False
        else:
            self._retry_s = min(2 * self._retry_s, RETRY_S_MAX)
            if now >= self._warn_at:
                self._warn_at = now + WARN_S
                log.warning(
                    "writes to the shared storage are paused until the leader node measures its free space: %s",
                    _cause(note),
                )
        self._request_at = now + self._retry_s
        return True


def _cause(note: CapacityNote | None) -> str:
    if note is None:
        return "the storage has no capacity note, so it is new or was emptied, or the leader cannot write to it"
    if not note.each:
        return f"the storage is full, with {note.bytes >> 20} MiB in use; raise shared.capacity"
    return f"this node has used its allowance of {note.each / (1 << 20):.1f} MiB, its share of the free shared.capacity"
