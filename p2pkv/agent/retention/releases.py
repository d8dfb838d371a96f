"""Remembers when leases were released, so that a delayed request cannot renew one. This module performs no I/O."""

from __future__ import annotations

import math
from collections import OrderedDict
from typing import Final

RELEASES_MAX: Final = 16_384
"""Number of releases that a node remembers. At 500 a second in the cell, this covers a delay of half a minute."""


class RecentReleases:
    """The time of each lease's latest release, by this node's monotonic clock."""

    def __init__(self) -> None:
        self._times: OrderedDict[tuple[str, str], float] = OrderedDict()  # oldest first

    def record(self, tenant: str, lease_id: str, now: float) -> None:
        """Record a release, whether or not this node holds the lease."""
        self._times[tenant, lease_id] = now
        self._times.move_to_end((tenant, lease_id))
        if len(self._times) > RELEASES_MAX:
            self._times.popitem(last=False)

    def released_after(self, tenant: str, lease_id: str, requested_at: float) -> bool:
        """Return whether a release has overtaken a request for the lease."""
        return self._times.get((tenant, lease_id), -math.inf) > requested_at
