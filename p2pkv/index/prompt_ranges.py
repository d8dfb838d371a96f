"""Keeps recorded ranges of prompts for as long as the arena holds their blocks. This module performs no I/O.

Recent ranges always stay, because their blocks may be about to arrive. Older ones are reviewed in turn, four blocks for
each one that is added, so about a quarter of them at most have left the arena unnoticed. A range also stays while
another continues it, unless the table exceeds three times the arena's blocks; a review then keeps only held blocks.

The table thus has about 4/3 entries per block in the arena, and at most 3.75, besides the recent ones. An entry takes
about 190 bytes: 0.04 % of an arena with blocks of 640 KiB (a 70B model, one of eight ranks, 16 tokens).
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterator, Sequence
from typing import Final, Protocol

from p2pkv.index.chain import Chain
from p2pkv.index.key_map import KeyMap
from p2pkv.ranges import Ranges
from p2pkv.types import Layout

RECENT_BLOCKS: Final = 1 << 18
RANGE_BLOCKS: Final = 3
"""A range itself takes as much memory as this many blocks."""
REVIEWS_PER_BLOCK: Final = 4
ENTRIES_PER_HELD_BLOCK: Final = 3


class _Occupancy(Protocol):
    @property
    def blocks_live(self) -> int: ...


class HeldBlocks(Protocol):
    """The store whose blocks must keep their order."""

    def present(self, namespace: int, keys: Sequence[bytes], /) -> bytes: ...
    def layout(self, namespace: int, /) -> Layout | None: ...
    def layouts(self) -> list[Layout]: ...
    def stats(self) -> _Occupancy: ...


class PromptRanges:
    """The recorded ranges. Iteration yields them in the order of their addition. Not thread-safe.

    Attributes:
        by_key: for each index key, the latest range that has the block.
    """

    def __init__(self, store: HeldBlocks | None, recent_blocks: int) -> None:
        self.by_key: KeyMap[Chain] = KeyMap()
        self._store = store
        self._recent_max = recent_blocks
        self._all: dict[Chain, None] = {}
        self._recent: OrderedDict[Chain, None] = OrderedDict()
        self._older: OrderedDict[Chain, None] = OrderedDict()  # in the order of their next review
        self._continued = Counter[int | None]()  # by index key, the number of ranges that follow the block
        self._weight = 0
        self._recent_weight = 0
        self._reviews_due = 0

    def __iter__(self) -> Iterator[Chain]:
        return iter(self._all)

    def add(self, blocks: Chain) -> None:
        """Add a non-empty range, and review older ones in proportion to its length."""
        self.restore(blocks)
        self._reviews_due += REVIEWS_PER_BLOCK * _weight(blocks)
        for _ in range(len(self._older)):
            if self._reviews_due <= 0:
                break
            oldest = next(iter(self._older))
            self._reviews_due -= _weight(oldest)
            self._review(oldest)
        self._reviews_due = min(0, self._reviews_due)

    def restore(self, blocks: Chain) -> None:
        """Add a non-empty range without any review."""
        # The garbage collector stops visiting a tuple of bytes, but would visit millions of list items in a full run.
        known = Chain(blocks.namespace, tuple(blocks.hashes), blocks.keys, blocks.first, blocks.predecessor)
        self._insert(known)
        self.refresh(known)

    def refresh(self, known: Chain) -> None:
        """Make one of the ranges the most recent one."""
        if known in self._recent:
            self._recent.move_to_end(known)
            return
        del self._older[known]
        self._recent[known] = None
        self._recent_weight += _weight(known)
        while self._recent_weight > self._recent_max and len(self._recent) > 1:
            oldest, _ = self._recent.popitem(last=False)
            self._recent_weight -= _weight(oldest)
            self._older[oldest] = None

    def _review(self, known: Chain) -> None:
        """Keep a range, remove it, or replace it with the parts that are still needed."""
        held_blocks = 0 if self._store is None else self._store.stats().blocks_live
        is_crowded = self._weight > 2 * self._recent_max + ENTRIES_PER_HELD_BLOCK * held_blocks
        if not is_crowded and self._holds_end(known):
            self._older.move_to_end(known)
            return
        current = Ranges()
        for run, latest in self.by_key.runs(known.keys):
            if latest is known:
                current |= Ranges.span(run.start, run.stop)
        needed = current & self._needed(known, is_crowded) if current else current
        needed_weight = len(needed) + RANGE_BLOCKS * len(needed.runs)
        if needed_weight >= _weight(known):
            self._older.move_to_end(known)
            return
        for run in needed.runs:
            self._insert(known[run.start : run.stop])
        self._remove(known)

    def _holds_end(self, known: Chain) -> bool:
        """Return whether a range's last block is held and needs all the others. This settles most reviews."""
        if self._store is None or self.by_key.get(known.unpacked[-1]) is not known:
            return False
        layout = self._store.layout(known.namespace)
        needs_prefix = layout is not None and not layout.window_tokens
        return needs_prefix and 1 in self._store.present(known.namespace, known.hashes[-1:])

    def _needed(self, known: Chain, is_crowded: bool) -> Ranges:
        """Return the indices of a range's held blocks, and of those on the way to their prompts' beginnings."""
        held = bytes(len(known))
        layout = None if self._store is None else self._store.layout(known.namespace)
        if self._store is not None and layout is not None:
            held = self._store.present(known.namespace, known.hashes)
        is_windowed = layout is not None and layout.window_tokens > 0
        if is_crowded or is_windowed:
            return Ranges.where(held)
        held_end = held.rfind(1) + 1
        if self._continued.keys().isdisjoint(known.unpacked[held_end:]):
            return Ranges.span(0, held_end)
        continued = bytes(map(self._continued.__contains__, known.unpacked[held_end:]))
        return Ranges.span(0, held_end + continued.rfind(1) + 1)

    def _insert(self, known: Chain) -> None:
        self.by_key.assign(known.keys, known)
        self._all[known] = None
        self._older[known] = None
        self._continued[known.predecessor] += 1
        self._weight += _weight(known)

    def _remove(self, known: Chain) -> None:
        self.by_key.discard(known.keys, known)
        del self._all[known]
        del self._older[known]
        self._weight -= _weight(known)
        self._continued[known.predecessor] -= 1
        if self._continued[known.predecessor]:
            return
        del self._continued[known.predecessor]
        previous = None if known.predecessor is None else self.by_key.get(known.predecessor)
        if previous is not None and previous in self._older:
            # Otherwise an evicted chat would lose only one turn in each round of reviews.
            self._older.move_to_end(previous, last=False)


def _weight(known: Chain) -> int:
    return len(known) + RANGE_BLOCKS
