"""The reference model of the ordered, bounded queue of ownership events."""

from __future__ import annotations

from typing import Final

from p2pkv.types import Tier

COMPACT_AT: Final = 65_536
"""The queue length that triggers compaction. At 2,500 changes/s, the consumer must stall for 26 s to reach it."""


class OwnershipEvents:
    """A queue of (index key, tier the block is in now), oldest first.

    A long queue is compacted without losing state: only each key's last event is kept, and none for a key that is back
    in its original state. That leaves at most one event per stored block and per block known to the consumer.
    """

    __slots__ = ("_compact_at", "_events")

    def __init__(self) -> None:
        self._events: list[tuple[int, Tier]] = []
        self._compact_at = COMPACT_AT

    def __len__(self) -> int:
        return len(self._events)

    def add(self, key: int, tier: Tier) -> None:
        """Queue an event: the block with this index key is now in ``tier``, or GONE."""
        self._events.append((key, tier))
        if len(self._events) > self._compact_at:
            self._compact()

    def take(self) -> list[tuple[int, Tier]]:
        """Drain the queue and return its events."""
        events = self._events
        self._events = []
        self._compact_at = COMPACT_AT
        return events

    def _compact(self) -> None:
        first: dict[int, Tier] = {}
        last: dict[int, Tier] = {}
        for key, tier in self._events:
            first.setdefault(key, tier)
            last.pop(key, None)  # so that the order is that of the last events
            last[key] = tier
        # A key's events alternate. If the first and last differ, the consumer's state is already current.
        self._events = [(key, tier) for key, tier in last.items() if tier is first[key]]
        self._compact_at = max(COMPACT_AT, 2 * len(self._events))
