"""The daily limit on a disk tier's writes."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Final

log = logging.getLogger(__name__)

DAY_S: Final = 86_400.0
RESERVED_SHARE: Final = 0.5
"""Fraction of the limit that is reserved for reused prompts when a day begins. The reserve shrinks with the time that
is left, so that other prompts get what the reused ones do not need.
"""


class WriteBudget:
    """Counts the bytes of one day against ``bytes_per_day``, which is 0 for no limit. Not thread-safe."""

    def __init__(self, bytes_per_day: int, clock: Callable[[], float]) -> None:
        self._bytes_per_day = bytes_per_day
        self._clock = clock
        self._day_began = clock()
        self._spent_bytes = 0
        self._logged = False

    def left_bytes(self) -> float:
        """Return how much may still be written today."""
        if self._clock() - self._day_began >= DAY_S:
            self._day_began = self._clock()
            self._spent_bytes = 0
            self._logged = False
        return (self._bytes_per_day or math.inf) - self._spent_bytes

    def is_tight(self) -> bool:
        """Return whether no more is left than the reserve for reused prompts."""
        left_bytes = self.left_bytes()
        rest_of_day = 1 - (self._clock() - self._day_began) / DAY_S
        return left_bytes <= RESERVED_SHARE * rest_of_day * self._bytes_per_day

    def spend(self, size: int) -> None:
        """Count the bytes of a write that begins."""
        self._spent_bytes += size
        if self.is_tight() and not self._logged:
            self._logged = True
            log.warning("disk.write_max_per_day is reached, except for a reserve for reused prompts")

    def refund(self, size: int) -> None:
        """Take back bytes that were counted but not written."""
        self._spent_bytes = max(0, self._spent_bytes - size)
