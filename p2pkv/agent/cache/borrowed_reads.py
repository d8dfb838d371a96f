"""Makes concurrent reads of borrowed prompts take turns in the spare slots, so that they evict no last copies."""

from __future__ import annotations

from typing import Final

from p2pkv.store.base import slot_bytes_for
from p2pkv.store.dram import BORROWED_KEPT_ONE_IN, DramStore

TURN_WAIT_S: Final = 0.25
"""Time in seconds after the start of the latest fetch at which reads stop waiting. Its source may have stalled."""
TURN_WAIT_MAX_S: Final = 1.0
TURN_POLL_S: Final = 0.002


class BorrowedReads:
    """The use of free and borrowed slots by running reads. Runs on the event loop thread."""

    def __init__(self, store: DramStore) -> None:
        self._store = store
        self._fetching_bytes = 0
        self._wait_until = 0.0

    def on_fetch_started(self, size: int, now: float) -> None:
        """Record a fetch of a borrowed prompt that may take ``size`` bytes of the arena."""
        self._fetching_bytes += size
        self._wait_until = now + TURN_WAIT_S

    def on_fetch_ended(self, size: int) -> None:
        """Record the end of a fetch. Its reader may still hold the blocks."""
        self._fetching_bytes -= size

    def should_wait(self, namespace: int, blocks: int, now: float) -> bool:
        """Return whether fetching this many blocks would evict owned ones while other reads occupy spare slots."""
        store, core = self._store, self._store.core
        if now >= self._wait_until or not (self._fetching_bytes or store.stats().pinned_bytes):
            return False
        live, free, _ = core.room(namespace)
        needed = blocks + self._fetching_bytes // max(1, store.block_bytes(namespace)) - free
        if needed <= 0:
            return False
        needed += live // BORROWED_KEPT_ONE_IN
        borrowed = core.borrowed_bytes() // slot_bytes_for(store.block_bytes(namespace) or 1)
        if self._fetching_bytes and needed > borrowed:  # each waiting read polls, so avoid listing the blocks
            return True
        unpinned = core.owned(namespace, store.evictable(namespace, min(needed, borrowed))).count(0)
        if unpinned >= needed or self._fetching_bytes:
            return unpinned < needed
        return borrowed > unpinned
