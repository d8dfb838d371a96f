"""An ordered set of millions of keys. A single dictionary of that size would stall the event loop when it grows."""

from __future__ import annotations

import itertools
from collections import OrderedDict
from collections.abc import Iterator
from typing import Final

SEGMENT_KEYS: Final = 4_096


class KeyQueue:
    """Distinct keys, oldest first. The caller keeps each key's segment number."""

    def __init__(self) -> None:
        self._segments: OrderedDict[int, dict[int, None]] = OrderedDict()
        self._newest = 0

    def __bool__(self) -> bool:
        return bool(self._segments)

    def __iter__(self) -> Iterator[int]:
        return itertools.chain.from_iterable(self._segments.values())

    def append(self, key: int) -> int:
        """Add a key that is not in the queue, and return its segment number."""
        if len(self._segments.get(self._newest, ())) >= SEGMENT_KEYS:
            self._newest += 1
        self._segments.setdefault(self._newest, {})[key] = None
        return self._newest

    def remove(self, key: int, segment: int) -> None:
        """Remove a key from the segment that :meth:`append` returned."""
        keys = self._segments[segment]
        del keys[key]
        has_halved = segment != self._newest and len(keys).bit_count() == 1
        if not keys:
            del self._segments[segment]
        elif has_halved:  # deletions do not shrink a dictionary
            self._segments[segment] = dict.fromkeys(iter(keys))
