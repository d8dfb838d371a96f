"""The daily limit on a disk tier's writes."""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple

from p2pkv.agent.placement.write_shares import Share

log = logging.getLogger(__name__)

DAY_S: Final = 86_400.0
RESERVED_SHARE: Final = 0.5
"""Fraction of the limit that is reserved for reused prompts when a day begins. The reserve shrinks with the time that
is left, so that other prompts get what the reused ones do not need.
"""


class DayUse(NamedTuple):
    """The seconds since the day began, its bytes, and those of each tenant that has a quota."""

    age_s: float
    spent_bytes: int
    tenants: dict[str, int]


class WriteBudget:
    """Counts the bytes of one day against ``bytes_per_day``, which is 0 for no limit. Not thread-safe."""

    def __init__(self, bytes_per_day: int, clock: Callable[[], float]) -> None:
        self.bytes_per_day = bytes_per_day
        self._clock = clock
        self._day_began = clock()
        self._spent_bytes = 0
        self._tenant_bytes = Counter[str]()
        self._logged_tenants: set[str] = set()
        self._logged = False

    def left_bytes(self) -> float:
        """Return how much may still be written today."""
        if self._clock() - self._day_began >= DAY_S:
            self._day_began = self._clock()
            self._spent_bytes = 0
            self._tenant_bytes.clear()
            self._logged_tenants.clear()
            self._logged = False
        return (self.bytes_per_day or math.inf) - self._spent_bytes

    def is_tight(self) -> bool:
        """Return whether no more is left than the reserve for reused prompts."""
        return self._is_within_reserve(RESERVED_SHARE)

    def holds_back(self, share: Share | None) -> bool:
        """Return whether a tenant has spent its share, and all that is left is still reserved for the others."""
        if share is None or not self._is_within_reserve(1 - share.fraction):
            return False
        return self._tenant_bytes[share.tenant] >= share.fraction * self.bytes_per_day

    def _is_within_reserve(self, fraction: float) -> bool:
        left_bytes = self.left_bytes()
        rest_of_day = 1 - (self._clock() - self._day_began) / DAY_S
        return left_bytes <= fraction * rest_of_day * self.bytes_per_day

    def spend(self, size: int, share: Share | None) -> None:
        """Count the bytes of a write that begins."""
        self._spent_bytes += size
        if self.is_tight() and not self._logged:
            self._logged = True
            log.warning("disk.write_max_per_day is reached, except for a reserve for reused prompts")
        if share is None:
            return
        self._tenant_bytes[share.tenant] += size
        if self.holds_back(share) and share.tenant not in self._logged_tenants:
            self._logged_tenants.add(share.tenant)
            log.warning("tenant %r has spent the share of disk.write_max_per_day that its quota gives it", share.tenant)

    def refund(self, size: int, share: Share | None) -> None:
        """Take back bytes that were counted but not written."""
        self._spent_bytes = max(0, self._spent_bytes - size)
        if share is not None:
            self._tenant_bytes[share.tenant] = max(0, self._tenant_bytes[share.tenant] - size)

    def snapshot(self) -> DayUse:
        """Return the day's use so far."""
        return DayUse(self._clock() - self._day_began, self._spent_bytes, dict(self._tenant_bytes))

    def restore(self, use: DayUse) -> None:
        """Continue the day of an earlier run."""
        self._day_began = self._clock() - use.age_s
        self._spent_bytes = use.spent_bytes
        self._tenant_bytes = Counter(use.tenants)
