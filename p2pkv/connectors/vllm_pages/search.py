"""Finds the longest prefix of a prompt that every KV-cache group can load. Sans-IO: no vLLM, no client, no clock.

A prefix is loadable if each group has the blocks that its attention reads at the prefix's end: all of them for full
attention, the last few for a sliding window. The search starts at the end of the prompt and moves down past blocks that
are known to be missing. Each round asks at most one message per group, so a prompt of any length costs the scheduler a
bounded time per step. A cold prompt takes one round.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from p2pkv.wire.engine_types import Source
from p2pkv.wire.limits import KEYS_MAX

WINDOW_KEYS_FIRST: Final = 1_024
"""Blocks of a windowed group in the first round. Most hits end near the end of the full-attention hit."""
WINDOW_KEYS_GROWTH: Final = 4
_UNKNOWN: Final = 0xFF


class GroupBlocks(NamedTuple):
    """One group's part of a prompt. ``skipped``: how many leading tokens its attention ignores at a given length."""

    blocks: int
    block_tokens: int
    windowed: bool
    skipped: Callable[[int], int]


class PrefixSearch:
    """The state of one request's search."""

    def __init__(self, groups: Sequence[GroupBlocks]) -> None:
        self._groups = groups
        self._sources = [bytearray([_UNKNOWN]) * group.blocks for group in groups]
        self._step = math.lcm(*(group.block_tokens for group in groups))
        self._window_keys = WINDOW_KEYS_FIRST
        self._have = -1
        self.end = 0
        """The longest prefix that is not ruled out, in tokens. Loadable once :meth:`advance` returns no question."""

    def advance(self, have: int) -> dict[int, list[range]]:
        """Return the blocks to ask for next, by group, given that the engine has the first ``have`` tokens."""
        if have != self._have:
            self._have, self.end = have, min(group.blocks * group.block_tokens for group in self._groups)
        numbers = range(len(self._groups))
        while True:
            self.end = max(have, self.end - self.end % self._step)
            gaps = [gap for number in numbers if (gap := self._first(Source.NONE, number)) is not None]
            if not gaps:
                break
            self.end = min(gaps)  # every end between a missing block and this end needs that block too
        if all(self._first(_UNKNOWN, number) is None for number in numbers):
            return {}
        questions = {number: runs for number in numbers if (runs := self._unknown(number))}
        self._window_keys = min(KEYS_MAX, self._window_keys * WINDOW_KEYS_GROWTH)
        return questions

    def record(self, group: int, runs: Sequence[range], sources: bytes) -> None:
        """Record the answer to a question: one ``Source`` per block."""
        at = 0
        for run in runs:
            self._sources[group][run.start : run.stop] = sources[at : at + len(run)].ljust(
                len(run), bytes([Source.NONE])
            )
            at += len(run)

    def tokens_at_peers(self) -> int:
        """Return how many of the loadable tokens are on other nodes, by a full-attention group if there is one."""
        number = min(range(len(self._groups)), key=lambda each: self._groups[each].windowed)
        needed = self._needed(number, self.end)
        return self._sources[number].count(Source.PEER, needed.start, needed.stop) * self._groups[number].block_tokens

    def _needed(self, number: int, end: int) -> range:
        group = self._groups[number]
        if end <= self._have:
            return range(0)
        return range(max(self._have, group.skipped(end)) // group.block_tokens, end // group.block_tokens)

    def _first(self, source: int, number: int) -> int | None:
        """Return the token position of the first block with this source among those that the current end needs."""
        needed = self._needed(number, self.end)
        at = self._sources[number].find(source, needed.start, needed.stop)
        return None if at < 0 else at * self._groups[number].block_tokens

    def _unknown(self, number: int) -> list[range]:
        """Return ascending runs of blocks: the start of a chain, or the windows of the current end and those below."""
        group, sources, needed = self._groups[number], self._sources[number], self._needed(number, self.end)
        if not group.windowed:
            first = sources.find(_UNKNOWN, needed.start, needed.stop)
            return [] if first < 0 else [range(first, min(needed.stop, first + KEYS_MAX))]
        runs: list[range] = []
        end, below = self.end, needed.stop
        left = min(KEYS_MAX, max(self._window_keys, len(needed)))
        while end > self._have and left:
            needed = self._needed(number, end)
            last = sources.rfind(_UNKNOWN, needed.start, min(below, needed.stop))
            if last >= 0:
                runs.append(range(max(needed.start, last + 1 - left), last + 1))
                left -= len(runs[-1])
            below = needed.start
            # The windows of the ends in between lie within this window and the next one.
            end = min(end - self._step, -(-below * group.block_tokens // self._step) * self._step)
        return runs[::-1]
