"""Tracks the prompt prefixes that engines look up most often, with exponentially decaying counts.

Only prefixes of 1, 2, 4, 8, ... KV blocks are counted, so a lookup updates only about a dozen counters. Each prefix is
identified by the hash of its last block, which also covers all earlier blocks. When the table of counters is full, the
half with the lowest counts is dropped.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

COUNTED_MAX: Final = 4_096
HALF_LIFE_S: Final = 300.0
COUNT_MIN: Final = 0.5
COVERED_FRACTION: Final = 0.9
"""Threshold for hiding redundant prompt prefixes on the dashboard. A prefix is hidden if a longer prefix extends it and
``longer_lookups >= COVERED_FRACTION * prefix_lookups``.
"""


class Prefix(NamedTuple):
    """A prompt prefix that engines have looked up. ``key`` is the hash of its last KV block, ``blocks`` is its length
    in blocks, and ``asked`` is its exponentially decayed lookup count.
    """

    namespace: int
    key: bytes
    blocks: int
    asked: float


class _Count:
    __slots__ = ("asked", "before", "blocks")

    def __init__(self, blocks: int) -> None:
        self.asked = 0.0
        self.blocks = blocks
        self.before = b""  # key of the next shorter counted prefix, once a lookup has included both


class PrefixCounter:
    """Counts prefix lookups for the dashboard. Runs on the event loop's thread."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._counts: dict[tuple[int, bytes], _Count] = {}
        self._decayed_at = clock()

    def on_lookup(self, namespace: int, keys: Sequence[bytes], first: int = 0) -> None:
        """Record a prefix lookup by an engine.

        ``keys`` holds the prompt's block hashes, starting at block index ``first``. The engine has not named the
        earlier blocks.
        """
        blocks, before = 1 << first.bit_length(), b""
        while blocks <= first + len(keys):
            key = keys[blocks - first - 1]
            count = self._counts.get((namespace, key))
            if count is None:
                count = self._counts[namespace, key] = _Count(blocks)
            count.asked += 1.0
            count.before = count.before or before
            blocks, before = 2 * blocks, key
        if len(self._counts) > COUNTED_MAX:
            most = sorted(self._counts.items(), key=lambda each: each[1].asked, reverse=True)
            self._counts = dict(most[: COUNTED_MAX // 2])

    def tick(self) -> None:
        """Halve all counts once per ``HALF_LIFE_S``. Call this periodically."""
        now = self._clock()
        if now - self._decayed_at < HALF_LIFE_S:
            return
        self._decayed_at = now
        for count in self._counts.values():
            count.asked /= 2
        self._counts = {name: count for name, count in self._counts.items() if count.asked >= COUNT_MIN}

    def hottest(self, most: int) -> list[Prefix]:
        """Return the top prompt prefixes that were looked up more than once, ranked by ``lookup count * prefix
        length``. ``most`` is the maximum number of results.

        If several nested prefixes have similar lookup counts, only the longest is returned.
        """
        covered: dict[tuple[int, bytes], float] = {}
        for (namespace, _), count in self._counts.items():
            if count.before:
                name = (namespace, count.before)
                covered[name] = max(covered.get(name, 0.0), count.asked)
        found = [
            Prefix(name[0], name[1], count.blocks, count.asked)
            for name, count in self._counts.items()
            if count.asked > 1.0 and covered.get(name, 0.0) < COVERED_FRACTION * count.asked
        ]
        return sorted(found, key=lambda each: (-each.asked * each.blocks, each.key))[:most]
