"""A tenant's quota in a tier is also its share of the tier's writes, when those are scarce."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple


class Share(NamedTuple):
    """A tenant's quota as a fraction of the tier."""

    tenant: str
    fraction: float


class RecentShares:
    """Tracks whose blocks the last ``window_bytes`` of writes were, approximately. Not thread-safe."""

    def __init__(self, window_bytes: int) -> None:
        self._window_bytes = window_bytes
        self._bytes = Counter[Share | None]()

    def add(self, size: int, share: Share | None) -> None:
        """Count a write. ``share`` is None for a tenant without a quota."""
        self._bytes[share] += size
        if self._bytes.total() > self._window_bytes:
            for writer in self._bytes:
                self._bytes[writer] //= 2

    def is_exceeded(self, share: Share | None) -> bool:
        """Return whether a tenant had more than its share."""
        return share is not None and self._bytes[share] > share.fraction * self._bytes.total()
