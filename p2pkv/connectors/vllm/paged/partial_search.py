"""Extends a loadable prefix into a block, as vLLM's own cache does with ``--prefix-match-unit``. This module performs
no I/O and does not depend on vLLM.

Such an engine has a hash for every *unit* of a prompt, and caches the prompt's last page under the hash of its last
unit. A prefix that ends at a unit is loadable if

* each recurrent state is cached at exactly that unit, and each sliding window before it; and
* each full-attention group has all earlier blocks, and a page that reaches at least that far into the last one.

One round of queries decides this. A second one may ask whether the last page is faster to fetch than to compute. The
ranges of both count units, whereas those of :mod:`.search` count blocks.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Final

from p2pkv.connectors.vllm.paged.findings import Absent, Span
from p2pkv.connectors.vllm.paged.search import GroupBlocks
from p2pkv.wire.causes import Cause
from p2pkv.wire.engine_types import BlockOrigin
from p2pkv.wire.limits import KEYS_MAX
from p2pkv.wire.token_sources import SOURCE_BY_CODE, TokenSource

ENDS_MAX: Final = 2_048
"""Maximum number of ends that one search tries, from the longest. With units of 128, they span 262,144 tokens."""

_MISSING: Final = bytes([BlockOrigin.NONE])


class _Phase(enum.Enum):
    NEW = enum.auto()
    SEARCHING = enum.auto()
    WEIGHING = enum.auto()
    DONE = enum.auto()


class PartialSearch:
    """Searches for the longest loadable prefix of one request that is longer than ``floor`` and at most ``limit``.

    Args:
        groups: the engine's groups. Those with a window hold a recurrent state, or have blocks of one unit.
        hashed_tokens: the number of the prompt's tokens that have a hash.
        cached_end: a block boundary of all groups, up to which all full-attention blocks are known to be cached.
        step_tokens: the distance to the next such boundary, which is known to be out of reach.
        weighs_cost: whether the agent may decline a page that is slow to fetch.
    """

    def __init__(
        self,
        groups: Sequence[GroupBlocks],
        unit_tokens: int,
        *,
        hashed_tokens: int,
        cached_end: int,
        step_tokens: int,
        floor: int,
        limit: int,
        weighs_cost: bool = False,
    ) -> None:
        self._phase = _Phase.NEW
        self._weighs_cost = weighs_cost
        self._is_declined = False
        self._has_timed_out = False
        self._limit = min(limit, hashed_tokens) // unit_tokens * unit_tokens
        self._groups = groups
        self._unit_tokens = unit_tokens
        self._cached_units = cached_end // unit_tokens
        top_units = min(hashed_tokens, cached_end + step_tokens) // unit_tokens
        longest = min(top_units, min(limit, cached_end + step_tokens - 1) // unit_tokens)
        self._ends = range(longest, floor // unit_tokens, -1)[:ENDS_MAX]
        self._units = [self._units_to_ask(group, top_units) for group in groups]
        self._origins = [b""] * len(groups)
        self._source_codes = b""
        # One group stands for the prompt's tokens: the first with full attention, if there is one.
        self._lead = min(range(len(groups)), key=lambda number: groups[number].windowed)
        self._attention_end = 0
        self.floor = floor
        self.end = 0
        """The length in tokens of the prefix that was found, or 0. It is final once :meth:`advance` returns nothing."""

    @property
    def is_weighing(self) -> bool:
        """Whether the current query asks if the last page is worth its fetch."""
        return self._phase is _Phase.WEIGHING

    def advance(self) -> dict[int, list[range]]:
        """Return the units to look up next in each group. All earlier queries must have been answered."""
        if self._phase is _Phase.NEW and self._ends:
            self._phase = _Phase.SEARCHING
            return {number: [units] for number, units in enumerate(self._units) if units}
        if self._phase is _Phase.SEARCHING:
            self._find_end()
            has_attention = not self._groups[self._lead].windowed
            if self.end and self._weighs_cost and has_attention and self.origin == BlockOrigin.PEER:
                self._phase = _Phase.WEIGHING
                unit = self.last_unit(self._lead)
                return {self._lead: [range(unit, unit + 1)]}
        self._phase = _Phase.DONE
        return {}

    def record(self, group: int, origins: bytes, source_codes: bytes) -> None:
        """Record the response to a group's query, with one ``BlockOrigin`` and one source code per unit."""
        if self.is_weighing:
            self._is_declined = not origins.rstrip(_MISSING)
            self.end = 0 if self._is_declined else self.end
            return
        self._origins[group] = origins
        if group == self._lead:
            self._source_codes = source_codes

    def time_out(self) -> None:
        """End the search without a result, because a query was not answered in time."""
        self._phase = _Phase.DONE
        self._has_timed_out = True
        self.end = 0

    def explain(self, spans: Sequence[Span]) -> list[Span]:
        """Complete the ``spans`` that explain whole blocks, so that each unit that could have hit gets a cause."""
        *cached, last = spans
        if not isinstance(last.reason, Absent):  # the lookup has failed
            return [*cached, last._replace(end=self._limit)]
        block_tokens = last.reason.layout.block_tokens
        unused = Span(self._attention_end, Cause.SLOW_FETCH if self._is_declined else Cause.NO_CHECKPOINT)
        if self._has_timed_out:
            unused = Span(self._ends[0] * self._unit_tokens, Cause.LOOKUP_FAILED)
        known_end = max(self.floor, self.end, unused.end)
        block_end = -(-known_end // block_tokens) * block_tokens
        # The agent tells new blocks from evicted ones by their hashes, which works only for whole blocks.
        return [
            *cached,
            unused,
            Span(min(block_end, self._limit), Cause.NEW),
            last,
            Span(self._limit, Cause.NEW),
        ]

    def last_unit(self, number: int) -> int:
        """Return the index of the hash under which a group's last page of the prefix is cached."""
        group = self._groups[number]
        last = self.end // self._unit_tokens - 1
        if group.windowed:
            return last
        block_units = group.block_tokens // self._unit_tokens
        block_end = (last // block_units + 1) * block_units
        if last < self._cached_units:
            return block_end - 1
        origins = self._between(number, last, block_end)
        in_arena = origins.find(BlockOrigin.LOCAL)
        # If a node announces only a sample of its blocks, the index infers earlier keys. The last one is real.
        return last + (in_arena if in_arena >= 0 else len(origins.rstrip(_MISSING)) - 1)

    @property
    def start(self) -> int:
        """The position from which :attr:`origin` and :attr:`source` describe the prefix."""
        if self._groups[self._lead].windowed:
            return 0  # the last state replaces all earlier tokens
        return min(self.end, self._cached_units * self._unit_tokens)

    @property
    def origin(self) -> int:
        """The ``BlockOrigin`` of the prefix's last page."""
        return self._of_last_page(self._origins[self._lead])

    @property
    def source(self) -> TokenSource:
        """The fastest tier that holds the prefix's last page."""
        code = self._of_last_page(self._source_codes)
        return SOURCE_BY_CODE[code] if code < len(SOURCE_BY_CODE) else TokenSource.ANY_TIER

    def _find_end(self) -> None:
        numbers = range(len(self._groups))
        reaches = [self._reach(number) for number in numbers if not self._groups[number].windowed]
        windowed = [number for number in numbers if self._groups[number].windowed]
        reach = min([self._ends[0], *reaches])
        if reaches:
            self._attention_end = reach * self._unit_tokens
        for end in range(reach, self._ends.stop, -1):
            if all(self._has_window(number, end) for number in windowed):
                self.end = end * self._unit_tokens
                return

    def _of_last_page(self, values: bytes) -> int:
        at = self.last_unit(self._lead) - self._units[self._lead].start
        return values[at] if 0 <= at < len(values) else 0

    def _units_to_ask(self, group: GroupBlocks, top_units: int) -> range:
        if not self._ends:
            return range(0)
        if not group.windowed:
            return range(self._cached_units, top_units)[:KEYS_MAX]
        first = max(0, group.skipped(self._ends[-1] * self._unit_tokens)) // self._unit_tokens
        return range(first, self._ends[0])[-KEYS_MAX:]

    def _between(self, number: int, first: int, stop: int) -> bytes:
        """Return the origins of a group's units. Units that were not looked up are missing."""
        start = self._units[number].start
        known = self._origins[number][first - start : stop - start] if first >= start else b""
        return known.ljust(stop - first, _MISSING)

    def _reach(self, number: int) -> int:
        """Return the number of leading units that the pages of a full-attention group cover."""
        block_units = self._groups[number].block_tokens // self._unit_tokens
        reach = self._cached_units
        while True:
            covered = len(self._between(number, reach, reach + block_units).rstrip(_MISSING))
            reach += covered
            if covered < block_units:
                return reach

    def _has_window(self, number: int, end: int) -> bool:
        first = max(0, self._groups[number].skipped(end * self._unit_tokens)) // self._unit_tokens
        return _MISSING not in self._between(number, first, end)
