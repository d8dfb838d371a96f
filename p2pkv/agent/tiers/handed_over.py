"""Remembers where this node has just moved blocks. It may evict its copies before the new owner announces them."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from typing import Final

from p2pkv.fetch.plan import Source
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.index.key_map import KeyMap
from p2pkv.index.runs import merged
from p2pkv.types import Tier

ANNOUNCED_WITHIN_S: Final = 2.0
MOVES_MAX: Final = 256


class HandedOver:
    """The blocks that peers have confirmed but not yet announced. Runs on the event loop thread.

    Args:
        is_announced: returns whether the index lists a node for a packed key.
    """

    def __init__(self, is_announced: Callable[[int, bytes], bool]) -> None:
        self._is_announced = is_announced
        self._moves: deque[tuple[float, bytes, tuple[Source, ...]]] = deque()
        self._sources: KeyMap[tuple[Source, ...]] = KeyMap()

    def add(self, node: int, keys: bytes) -> None:
        """Record that a peer now owns the blocks with these packed keys."""
        if keys:
            self._sources.assign(keys, sources := (Source(node, Tier.DRAM),))
            self._moves.append((time.monotonic() + ANNOUNCED_WITHIN_S, keys, sources))
            self._expire()

    def sources(self, keys: bytes) -> list[tuple[range, tuple[Source, ...]]]:
        """Return the new owner, if any, of each run of blocks. Return no runs if none of the blocks has one."""
        self._expire()
        if not self._moves or 1 not in self._sources.has(keys):
            return []
        return merged((blocks, sources or ()) for blocks, sources in self._sources.runs(keys))

    def _expire(self) -> None:
        while self._moves:
            until, keys, sources = self._moves[0]
            is_recent = until > time.monotonic() and len(self._moves) <= MOVES_MAX
            if is_recent and not self._is_announced(sources[0].node, keys[-KEY_BYTES:]):
                return
            self._moves.popleft()
            self._sources.discard(keys, sources)
