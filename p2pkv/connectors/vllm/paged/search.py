"""Finds the longest prefix of a prompt that can be loaded for every KV cache group. This module performs no I/O and
does not depend on vLLM. The caller sends the lookup queries and passes in the results.

A prefix is loadable if, for every group, the KV blocks that attention reads at the end of the prefix are cached. Full
attention needs all blocks, and a sliding window needs only the last few. The search starts with the whole prompt and
shortens the prefix whenever a required block is known to be missing.

The search proceeds in rounds of at most one query per group. This bounds the scheduler's time per step, regardless of
prompt length. An uncached prompt takes one round.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from p2pkv.wire.engine_types import BlockOrigin
from p2pkv.wire.limits import KEYS_MAX

WINDOW_KEYS_FIRST: Final = 1_024
"""Number of KV blocks of a sliding-window group to look up in the first round of a prefix search. Later rounds look up
more blocks.

The first round is usually enough, because the cached prefix of a sliding-window group tends to end near the end of the
cached full-attention prefix.
"""
WINDOW_KEYS_GROWTH: Final = 4
_UNKNOWN: Final = 0xFF


class GroupBlocks(NamedTuple):
    """Describes a prompt's blocks in one KV-cache group. ``skipped(n)`` returns the number of tokens that are outside
    the group's attention window when the sequence has n tokens.
    """

    blocks: int
    block_tokens: int
    windowed: bool
    skipped: Callable[[int], int]


class PrefixSearch:
    """Searches for the longest prefix of one request whose KV blocks can be loaded.

    The prefix ends on a block boundary of every group, and on a multiple of ``alignment_tokens``. It is at most
    ``load_tokens`` longer than the prefix that the engine has.
    """

    def __init__(
        self, groups: Sequence[GroupBlocks], alignment_tokens: int = 1, load_tokens: int = sys.maxsize
    ) -> None:
        self._load_tokens = load_tokens
        self.groups = groups
        self._sources = [bytearray([_UNKNOWN]) * group.blocks for group in groups]
        self.step = math.lcm(alignment_tokens, *(group.block_tokens for group in groups))
        self._window_keys = WINDOW_KEYS_FIRST
        self._have = -1
        self.limit = 0
        """Length in tokens of the prefix that would be loadable if every block were cached."""
        self.end = 0
        """Length in tokens of the longest prefix that may still be loadable. The prefix is confirmed as loadable once
        :meth:`advance` returns no more blocks to look up.
        """

    def advance(self, have: int) -> dict[int, list[range]]:
        """Return the block ranges to look up next for each KV-cache group. ``have`` is the number of leading tokens
        that the engine has already cached.
        """
        if have != self._have:
            self._have = have
            end = min(have + self._load_tokens, *(group.blocks * group.block_tokens for group in self.groups))
            self.end = self.limit = end - end % self.step
        numbers = range(len(self.groups))
        while True:
            self.end = max(have, self.end - self.end % self.step)
            gaps = [gap for number in numbers if (gap := self._first(BlockOrigin.NONE, number)) is not None]
            if not gaps:
                break
            self.end = min(gaps)  # every end between a missing block and this end needs that block too
        if all(self._first(_UNKNOWN, number) is None for number in numbers):
            return {}
        queries = self._next_queries()
        self._window_keys = min(KEYS_MAX, self._window_keys * WINDOW_KEYS_GROWTH)
        return queries

    def record(self, group: int, runs: Sequence[range], sources: bytes) -> None:
        """Record the result of a block lookup. ``sources`` has one ``BlockOrigin`` byte per block, which says where the
        block was found.
        """
        at = 0
        for run in runs:
            self._sources[group][run.start : run.stop] = sources[at : at + len(run)].ljust(
                len(run), bytes([BlockOrigin.NONE])
            )
            at += len(run)

    def tokens_at_peers(self, end: int) -> int:
        """Return the number of loaded tokens before position ``end`` whose KV blocks are on other nodes. The count uses
        a full-attention KV-cache group if the model has one.
        """
        number = min(range(len(self.groups)), key=lambda each: self.groups[each].windowed)
        needed = self._needed(number, end)
        return (
            self._sources[number].count(BlockOrigin.PEER, needed.start, needed.stop) * self.groups[number].block_tokens
        )

    def attention_end(self) -> int:
        """Return the length in tokens of the prefix that is known to be cached in all full-attention groups.

        It exceeds :attr:`end` if a window or a recurrent state is missing. It is 0 without such groups.
        """
        found = bytes([BlockOrigin.LOCAL, BlockOrigin.PEER])
        ends = [
            (len(sources) - len(sources[self._have // group.block_tokens :].lstrip(found))) * group.block_tokens
            for group, sources in zip(self.groups, self._sources, strict=True)
            if not group.windowed
        ]
        return min(ends, default=0) // self.step * self.step

    def _needed(self, number: int, end: int) -> range:
        group = self.groups[number]
        if end <= self._have:
            return range(0)
        return range(max(self._have, group.skipped(end)) // group.block_tokens, end // group.block_tokens)

    def _first(self, source: int, number: int) -> int | None:
        """Return the token position of the first KV block whose lookup result equals ``source``, or None if there is no
        such block. Only the blocks needed to load the current candidate prefix are considered.
        """
        needed = self._needed(number, self.end)
        at = self._sources[number].find(source, needed.start, needed.stop)
        return None if at < 0 else at * self.groups[number].block_tokens

    def _next_queries(self) -> dict[int, list[range]]:
        """Return the block ranges to look up next, in the order of the groups.

        A prefix needs the windows of all groups. No group therefore looks further back than one that has more blocks
        per prefix, and has reached the round's limit.
        """
        numbers = range(len(self.groups))
        floor = self._have
        by_group = {}
        for number in sorted(numbers, key=self._blocks_per_step, reverse=True):
            by_group[number], floor = self._unknown(number, floor)
        return {number: by_group[number] for number in numbers if by_group[number]}

    def _blocks_per_step(self, number: int) -> int:
        """Return how many blocks of a group to look up for each further prefix."""
        return min(len(self._needed(number, self.end)), self.step // self.groups[number].block_tokens)

    def _unknown(self, number: int, floor: int) -> tuple[list[range], int]:
        """Return the block ranges of one KV-cache group to look up next, and the ``floor`` for the other groups.

        For full attention, the range starts at the first block that has not been looked up. For a sliding window, the
        ranges cover the windows of the candidate prefix and of shorter prefixes that are longer than ``floor`` tokens.
        """
        group, sources, needed = self.groups[number], self._sources[number], self._needed(number, self.end)
        if not group.windowed:
            first = sources.find(_UNKNOWN, needed.start, needed.stop)
            return ([] if first < 0 else [range(first, min(needed.stop, first + KEYS_MAX))]), floor
        runs: list[range] = []
        end, below = self.end, needed.stop
        left = min(KEYS_MAX, max(self._window_keys, len(needed)))
        while end > floor and left:
            needed = self._needed(number, end)
            last = sources.rfind(_UNKNOWN, needed.start, min(below, needed.stop))
            if last >= 0:
                runs.append(range(max(needed.start, last + 1 - left), last + 1))
                left -= len(runs[-1])
            below = needed.start
            # The windows of the ends in between lie within this window and the next one.
            end = min(end - self.step, -(-below * group.block_tokens // self.step) * self.step)
        return runs[::-1], max(floor, end)
