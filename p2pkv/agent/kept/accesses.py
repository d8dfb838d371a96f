"""Records which slots each engine connection may access, so that after a restart it quarantines only those.

A run's fence (:mod:`p2pkv.fence`) shows only that some process of the run remains. Whenever this journal cannot account
for all of them, every slot that was in use stays in quarantine.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Iterable
from itertools import pairwise
from typing import Final

import msgspec

from p2pkv import fence
from p2pkv.agent.kept.journal import Journal

CHECKS_MAX: Final = 512
"""Number of earlier runs' leases that are checked for a release per call. Each check scans the arena's locks."""


class Run(msgspec.Struct, array_like=True, tag=0):
    """A run that has recorded all accesses of its connections."""

    number: int


class Access(msgspec.Struct, array_like=True, tag=1):
    """The slots of a lease, as packed arena offsets, or None for any slot. ``mapping`` is the connection's tag."""

    mapping: int
    lease: int
    offsets: bytes | None


class Release(msgspec.Struct, array_like=True, tag=2):
    """The end of an :class:`Access`."""

    mapping: int
    lease: int


AccessRecord = Run | Access | Release


class Accesses:
    """The accesses of this run's connections, and those that remain of earlier runs. Use only on the event loop."""

    def __init__(self, journal: Journal[AccessRecord], arena_fd: int, run: int) -> None:
        self._journal, self._fd, self._run = journal, arena_fd, run
        self._earlier_runs: list[int] = []  # the recorded ones that were still fenced at the start, in order
        earlier: dict[tuple[int, int], Access] = {}
        for record in journal.read_or_reset():
            if isinstance(record, Access):
                earlier[record.mapping, record.lease] = record
            elif isinstance(record, Release):
                earlier.pop((record.mapping, record.lease), None)
            elif fence.is_active(arena_fd, record.number, record.number):
                self._earlier_runs.append(record.number)
        self._earlier = deque(earlier.values())
        self._offsets: list[int] | None = None  # of those accesses
        self._own: dict[tuple[int, int], tuple[Access, float]] = {}  # each with its expiry
        journal.follow(self._snapshot)

    def add_lease(self, mapping: int, lease: int, offsets: bytes, expires_at: float) -> None:
        """Record a lease. Call this before the engine learns of it."""
        self._add(Access(mapping, lease, offsets), expires_at)

    def add_worker(self, mapping: int) -> None:
        """Record that a connection may access any slot, because its process also writes to the arena."""
        self._add(Access(mapping, 0, None), math.inf)

    def release(self, mapping: int, lease: int) -> None:
        """Record that an engine no longer reads a lease's slots."""
        if lease and self._own.pop((mapping, lease), None) is not None:
            self._journal.append(Release(mapping, lease))

    def earlier_offsets(self) -> list[int] | None:
        """Return the offsets of the slots that processes of earlier runs may still access, or None if any slot."""
        self._prune_earlier()
        runs = self._earlier_runs
        if (
            any(fence.is_active(self._fd, a + 1, b - 1) for a, b in pairwise([0, *runs, self._run]))  # unrecorded
            or any(fence.has_writer(self._fd, run) for run in runs)
            or any(each.offsets is None for each in self._earlier)
        ):
            return None
        if self._offsets is None:
            self._offsets = memoryview(b"".join(each.offsets or b"" for each in self._earlier)).cast("Q").tolist()
        return self._offsets

    def _add(self, access: Access, expires_at: float) -> None:
        self._own[access.mapping, access.lease] = access, expires_at
        self._journal.append(access)

    def _mapped(self, accesses: Iterable[Access]) -> set[int]:
        return {mapping for mapping in {each.mapping for each in accesses} if fence.is_tagged(self._fd, mapping)}

    def _prune_earlier(self) -> None:
        count, mapped = len(self._earlier), self._mapped(self._earlier)
        self._earlier = deque(each for each in self._earlier if each.mapping in mapped)
        for _ in range(min(len(self._earlier), CHECKS_MAX)):
            if (access := self._earlier.popleft()).offsets is None or not fence.is_released(self._fd, access.lease):
                self._earlier.append(access)
        if len(self._earlier) < count:
            self._offsets = None

    def _snapshot(self) -> list[AccessRecord]:
        """Forget the accesses that have ended without a release, and return the remaining records."""
        self._prune_earlier()
        now, mapped = time.monotonic(), self._mapped(access for access, _ in self._own.values())
        self._own = {
            name: (access, expires_at)
            for name, (access, expires_at) in self._own.items()
            if now < expires_at and access.mapping in mapped
        }
        runs = map(Run, [*self._earlier_runs, self._run])
        return [*runs, *self._earlier, *(access for access, _ in self._own.values())]
