"""Gathers new blocks for a moment before a disk is offered them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.store.base import BlockRange
from p2pkv.store.dram import DramStore

GATHER_S: Final = 0.25
"""Seconds in which a prompt's other ranks and next batches arrive, so that one plan covers them all. Meanwhile, a
borrower also returns new blocks to their home, which keeps the prompt on one node's disk.
"""
GATHER_SHARE: Final = 1 / 64
"""Fraction of the arena at which the wait ends."""


class Arrivals:
    """The blocks that wait to be passed to ``on_gathered``, by namespace. Runs on the event loop thread."""

    def __init__(self, store: DramStore, on_gathered: Callable[[list[BlockRange]], None]) -> None:
        self._store = store
        self._on_gathered = on_gathered
        self._bytes_max = GATHER_SHARE * store.stats().capacity_bytes
        self._hashes: dict[int, list[bytes]] = {}
        self._bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return sum(map(len, self._hashes.values()))

    def add(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Add blocks. Those that are not in memory when the wait ends are left out."""
        self._hashes.setdefault(namespace, []).extend(hashes)
        self._bytes += len(hashes) * self._store.block_bytes(namespace)
        if self._bytes >= self._bytes_max:
            self._release()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(GATHER_S, self._release)

    def clear(self) -> None:
        """Forget the waiting blocks."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._hashes.clear()
        self._bytes = 0

    def _release(self) -> None:
        gathered = [self._store.lookup_range(namespace, hashes).compact() for namespace, hashes in self._hashes.items()]
        self.clear()
        self._on_gathered(gathered)
