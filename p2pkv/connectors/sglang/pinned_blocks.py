"""The blocks that the linker has pinned in the arena for one request."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from p2pkv.client import Hold
from p2pkv.client.connection import Connection
from p2pkv.connectors.sglang.pools import RankPools, keys_of
from p2pkv.types import Status

TIMEOUTS_MAX: Final = 4
"""A fetch may take this many times ``deadline_ms``, if each of these periods delivers its share of the blocks."""


class PinnedBlocks:
    """Blocks by pool name and page key. They stay readable until :meth:`release`, even if the agent exits.

    Only one thread at a time may use this object.
    """

    def __init__(self, cell: RankPools) -> None:
        self.has_timed_out = False
        """Whether a fetch has given up on blocks that did not arrive in time."""
        self._cell = cell
        self._holds: list[Hold] = []
        self._blocks: dict[str, dict[str, memoryview]] = {name: {} for name in cell.layouts}

    @property
    def connections(self) -> set[Connection]:
        """The connections in whose mappings of an arena the blocks lie."""
        return {held.connection for held in self._holds if any(held.blocks)}

    def pin(self, name: str, keys: Sequence[str], expires_at: float) -> None:
        """Fetch and pin those of a pool's pages that are not pinned yet, as far as possible.

        Concurrent fetches share a link, so one timeout does not end a fetch that is making progress. No request to the
        agent starts after ``expires_at``, a ``time.monotonic()`` time.
        """
        blocks = self._blocks[name]
        missing = [key for key in keys if key not in blocks]
        progress_min = len(missing) / TIMEOUTS_MAX
        while missing and time.monotonic() < expires_at:
            held = self._cell.store.hold(self._cell.layouts[name], keys_of(missing))
            self._holds.append(held)
            arrived = {key: block for key, block in zip(missing, held.blocks, strict=True) if block is not None}
            blocks.update(arrived)
            missing = [key for key, status in zip(missing, held.statuses, strict=True) if status is Status.TIMEOUT]
            if len(arrived) < progress_min:
                break
        self.has_timed_out |= bool(missing)

    def has(self, name: str, keys: Sequence[str]) -> list[bool]:
        """Return, for each key, whether the pool's page is pinned."""
        blocks = self._blocks[name]
        return [key in blocks for key in keys]

    def views(self, name: str, keys: Sequence[str]) -> list[memoryview]:
        """Return the memory of a pool's pages.

        Raises:
            KeyError: a page is not pinned.
        """
        blocks = self._blocks[name]
        return [blocks[key] for key in keys]

    def release(self) -> None:
        """Unpin all blocks. Idempotent."""
        for blocks in self._blocks.values():
            blocks.clear()
        while self._holds:
            self._holds.pop().release()
