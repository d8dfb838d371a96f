"""Remembers where this node has just moved blocks. It may evict its copies before the new owner announces them."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from p2pkv.fetch.plan import Source
from p2pkv.index.key_map import KeyMap
from p2pkv.index.runs import merged
from p2pkv.types import Tier

ANNOUNCED_WITHIN_S: Final = 2.0
MOVES_MAX: Final = 256


class _Move(NamedTuple):
    owner: Source
    keys: bytes
    expires_at: float
    is_pending: Callable[[], bool]


class HandedOver:
    """The blocks that peers have confirmed but not yet announced. Runs on the event loop thread."""

    def __init__(self) -> None:
        self._moves: deque[_Move] = deque()
        self._move_of: KeyMap[_Move] = KeyMap()

    def add(self, node: int, keys: bytes, is_pending: Callable[[], bool]) -> None:
        """Record that a peer owns the blocks with these packed keys, for as long as their announcement is pending.

        After that, only the index counts: the peer may have evicted them already.
        """
        if keys:
            move = _Move(Source(node, Tier.DRAM), keys, time.monotonic() + ANNOUNCED_WITHIN_S, is_pending)
            self._move_of.assign(keys, move)
            self._moves.append(move)
            self._expire()

    def sources(self, keys: bytes) -> list[tuple[range, tuple[Source, ...]]]:
        """Return the new owner, if any, of each run of blocks. Return no runs if none of the blocks has just moved."""
        self._expire()
        if not self._moves or 1 not in self._move_of.has(keys):
            return []
        runs = self._move_of.runs(keys)
        return merged((blocks, (move.owner,) if move and move.is_pending() else ()) for blocks, move in runs)

    def _expire(self) -> None:
        while self._moves and (len(self._moves) > MOVES_MAX or self._moves[0].expires_at <= time.monotonic()):
            move = self._moves.popleft()
            self._move_of.discard(move.keys, move)
