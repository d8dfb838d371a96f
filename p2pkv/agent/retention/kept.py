"""Records a node's retention leases in kept memory at every change, so that they survive a crash."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Iterable
from typing import Final

from p2pkv.agent.kept.journal import Journal
from p2pkv.agent.retention.table import Entry

FILE: Final = "retention"

Change = tuple[int, Entry | None]
"""A number that identifies an entry, and the entry's new state. None ends it."""


class KeptLeases:
    """The journal of a lease table. Its monotonic times stay valid, because kept memory does not survive a reboot."""

    def __init__(self, journal: Journal[Change]) -> None:
        self._journal = journal
        self._following = False

    def read(self, ttl_max_s: float) -> list[Entry]:
        """Return the previous run's entries that have not ended, each limited to ``ttl_max_s`` from now."""
        now = time.monotonic()
        return [
            dataclasses.replace(entry, expires_at=min(entry.expires_at, now + ttl_max_s))
            for entry in dict(self._journal.read_or_reset()).values()
            if entry is not None and entry.expires_at > now
        ]

    def follow(self, entries: Callable[[], Iterable[Entry]]) -> None:
        """Replace the records with the current entries, and record changes from now on."""
        self._journal.follow(lambda: ((id(entry), entry) for entry in list(entries())))
        self._following = True

    def record(self, entry: Entry, *, ended: bool) -> None:
        """Record an entry's current blocks, or that the next run must not resume it."""
        if self._following:
            self._journal.append((id(entry), None if ended else entry))
