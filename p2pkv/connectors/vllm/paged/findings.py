"""Explains why a lookup's prefix ends where it does. This module performs no I/O and does not depend on vLLM."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pkv.types import Layout, Status
from p2pkv.wire.causes import Cause
from p2pkv.wire.engine import Matched
from p2pkv.wire.engine_types import BlockOrigin
from p2pkv.wire.token_sources import SOURCE_BY_CODE, TokenSource

_ABSENT_BY_ORIGIN: Final = bytes(origin == BlockOrigin.NONE for origin in range(256))
_ABSENT_BY_STATUS: Final = bytes(status == Status.MISS for status in range(256))


class Absent(NamedTuple):
    """One flag per block of a prompt in one layout: 0 if the cell has the block, and 1 otherwise."""

    layout: Layout
    flags: bytearray


class Span(NamedTuple):
    """The reason for computing the tokens before position ``end``, unless an earlier span of a list covers them."""

    end: int
    reason: Cause | Absent


class Findings:
    """The blocks that one lookup found, including those that the request cannot load.

    ``blocks`` has the prompt's length in each of the ``layouts``.
    """

    def __init__(self, layouts: Sequence[Layout], blocks: Sequence[int]) -> None:
        self._groups = [Absent(each, bytearray([1]) * count) for each, count in zip(layouts, blocks, strict=True)]
        self._declined: list[tuple[int, Cause]] = []  # positions from which cached blocks may not be loaded
        self._failed = False
        # One group stands for the prompt's tokens: the first with full attention, if there is one.
        self._lead = min(range(len(layouts)), key=lambda group: bool(layouts[group].window_tokens))
        self._source_codes = bytearray(blocks[self._lead])

    def record(self, group: int, runs: Sequence[range], response: object, *, arena_only: bool) -> None:
        """Record the agent's response to a query for ``runs`` of blocks."""
        if not isinstance(response, Matched):
            self._failed = True
            return
        layout, flags = self._groups[group]
        if layout.window_tokens and not all(each.layout.window_tokens for each in self._groups):
            return
        absent = response.statuses.translate(_ABSENT_BY_STATUS) or response.present.translate(_ABSENT_BY_ORIGIN)
        at = 0
        for run in runs:
            flags[run.start : run.stop] = absent[at : at + len(run)].ljust(len(run), b"\1")
            if group == self._lead:
                self._source_codes[run.start : run.stop] = response.sources[at : at + len(run)].ljust(len(run), b"\0")
            at += len(run)
        slow = response.statuses.find(Status.RECOMPUTE)
        opted_out = response.present.find(BlockOrigin.PEER) if arena_only else -1
        for first, cause in (slow, Cause.SLOW_FETCH), (opted_out, Cause.UNCACHEABLE):
            if first >= 0:
                self._declined.append(((runs[0].start + first) * layout.block_tokens, cause))

    def sources(self, hit: range) -> Counter[TokenSource]:
        """Return the tokens at the positions of a hit, by the fastest tier that held them."""
        layout = self._groups[self._lead].layout
        codes = self._source_codes[hit.start // layout.block_tokens : hit.stop // layout.block_tokens]
        if layout.window_tokens:  # the last window or state replaces all earlier tokens
            codes = codes[-1:] * len(codes)
        tokens: Counter[TokenSource] = Counter()
        for code, source in enumerate(SOURCE_BY_CODE):
            tokens[source] = codes.count(code) * layout.block_tokens
        tokens[TokenSource.ANY_TIER] += len(hit) - tokens.total()
        return +tokens

    def explain(self, hit_end: int, limit: int) -> list[Span]:
        """Return the spans from the end of the hit to ``limit``, where the longest possible hit would end."""
        if self._failed:
            return [Span(limit, Cause.LOOKUP_FAILED)]

        def first_miss(group: Absent) -> int:
            at = group.flags.find(1, hit_end // group.layout.block_tokens)
            return limit if at < 0 else min(limit, at * group.layout.block_tokens)

        # Windows and states are cached only at a few positions, so most of their blocks are always absent.
        full_attention = [group for group in self._groups if not group.layout.window_tokens]
        shortest = min(full_attention or self._groups, key=first_miss)
        cached_end = first_miss(shortest)
        unusable = Cause.NO_CHECKPOINT if len(full_attention) < len(self._groups) else Cause.GAP
        # The agent also declines the blocks behind a miss, whatever their cost.
        cause = next((cause for position, cause in self._declined if position < cached_end), unusable)
        return [Span(cached_end, cause), Span(limit, shortest)]
