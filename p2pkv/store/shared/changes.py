"""Decide when to list the objects in shared storage, so that an idle cluster's request rate does not grow with the
storage size.

A node that modifies the storage overwrites a small marker object. Before listing the objects, the leader node reads
this marker and a second object that records total usage. If neither has changed, the leader does not list the objects.

Some changes do not update the marker, such as deletions by a bucket lifecycle rule. Such changes are detected when a
read misses, or by a periodic full scan whose interval grows with the number of blocks.
"""

from __future__ import annotations

import secrets
from typing import Final, NamedTuple

from p2pkv.store.shared.objects import FORMAT, StorageBackend, WrongLength

MARKER: Final = f"{FORMAT}/changed"
MARKER_BYTES: Final = 16
IDLE_S_PER_BLOCK: Final = 60.0 / 1_000
"""Scale factor for the interval between full scans of unchanged shared storage: the interval in seconds is this value
times the number of stored blocks.

A list request returns up to 1,000 objects, so the scans average one object store request per minute.
"""
EXPIRY_SLACK: Final = 0.1
EXPIRY_SLACK_MAX_S: Final = 3_600.0
"""Maximum time in seconds by which the deletion of expired blocks is delayed while shared storage is unchanged.

The delay is 10% of the retention period (``keep_hours``), capped at this value. The delay lets a single scan of the
storage delete many expired blocks at once.
"""


class ChangeSignals(NamedTuple):
    """The values that the leader node compares to detect changes in shared storage without listing its objects.

    ``marker`` is a random value that nodes overwrite when they modify the storage. ``noted_bytes`` is the total usage
    in bytes, as recorded in the storage. Comparing the usage reveals changes made by p2pkv 1.0.0 nodes, which do not
    write the marker.
    """

    marker: bytes
    noted_bytes: int | None
    nodes: int


def read_marker(objects: StorageBackend) -> bytes:
    """Read the marker object that nodes overwrite when they modify shared storage. Return its contents, or ``b""`` if
    the marker does not exist.
    """
    marker = bytearray(MARKER_BYTES)
    try:
        found = objects.read(MARKER, memoryview(bytearray()), memoryview(marker))
    except WrongLength:
        return b""
    return b"" if found is None else bytes(marker)


def write_marker(objects: StorageBackend) -> None:
    """Signal that shared storage was modified, by overwriting its marker object with a new random value."""
    objects.write(MARKER, b"", memoryview(secrets.token_hex(MARKER_BYTES // 2).encode()), lambda: True)


class ListingSchedule:
    """Decides when the leader node has to list the objects in shared storage.

    This class performs no I/O. Timestamps are in seconds on the monotonic clock.
    """

    def __init__(self) -> None:
        self._unchanged: ChangeSignals | None = None
        self._due_at = 0.0

    def invalidate(self) -> None:
        """Make the next :meth:`is_due` call report that the objects in shared storage have to be listed, even if no
        change is detected.
        """
        self._unchanged = None

    def is_due(self, signals: ChangeSignals, now: float) -> bool:
        """Return True if the objects in shared storage have to be listed again, because the storage has changed or a
        periodic scan is due.
        """
        return signals != self._unchanged or now >= self._due_at

    def on_listed(
        self,
        signals: ChangeSignals,
        now: float,
        *,
        blocks: int,
        noted_bytes: int | None,
        keep_s: float,
        oldest_s: float,
    ) -> None:
        """Record a completed scan of all objects in shared storage, and schedule the next scan.

        Args:
            signals: the values used to detect changes in the storage. They must have been read before the scan began.
            noted_bytes: the total usage that the scan wrote to the storage's usage record, or None if no record was
                written.
            oldest_s: the age in seconds of the oldest remaining block.
        """
        self._unchanged = signals if noted_bytes is None else signals._replace(noted_bytes=noted_bytes)
        if noted_bytes is not None and signals.noted_bytes not in (None, noted_bytes):
            self.invalidate()  # writers need the next note to continue, and their next marker may be minutes away
        self._due_at = now + blocks * IDLE_S_PER_BLOCK
        if keep_s:
            slack_s = min(keep_s * EXPIRY_SLACK, EXPIRY_SLACK_MAX_S)
            self._due_at = min(self._due_at, now + max(keep_s - oldest_s, slack_s))
