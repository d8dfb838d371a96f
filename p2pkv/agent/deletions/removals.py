"""Counts and logs what a node removes when it catches up with the deletion log."""

from __future__ import annotations

import enum
import logging
import time
from collections import Counter, deque
from collections.abc import Iterable
from typing import Final, NamedTuple

from p2pkv.agent.deletions.changes import Eviction, Gap
from p2pkv.monitor.findings import abbreviate
from p2pkv.types import DEFAULT_TENANT, Layout
from p2pkv.wire.deletions import Stream

log = logging.getLogger(__name__)

SHARED_STORAGE: Final = "shared storage"
RECENT_MAX: Final = 4
"""Number of reports of each cause that ``p2pkv status`` shows."""


class Cause(enum.Enum):
    """What a node had missed."""

    CLIENT = "clients' deletions, overwrites or releases"
    EVICTION = "a cell-wide eviction"
    UNKNOWN_CACHE = "the eviction of a prompt, whose keys in this cache the evicting node did not know"
    LATE_UPLOAD = "uploads that may have landed after their deletion"
    GAP = "deletions that the log does not have, or that this version cannot read"

    @classmethod
    def of(cls, evictions: Iterable[Eviction], layout: Layout) -> Cause:
        """Return the cause to report for the evictions that cover a cache."""
        cause = cls.EVICTION
        for eviction in evictions:
            if isinstance(eviction, Gap):
                return cls.GAP
            if not eviction.selection.matches(layout):
                cause = cls.UNKNOWN_CACHE
        return cause


class Report(NamedTuple):
    """A description of one removal, and its monotonic time."""

    text: str
    place: str
    at: float


class Removals:
    """Collects removals, and reports those of one place and cause together. Used on the event loop.

    Attributes:
        totals: the numbers of removed blocks and ended leases.
        gaps: how often a gap has removed any.
        recent: the latest reports of each cause.
    """

    def __init__(self) -> None:
        self.totals = Counter[Stream]()
        self.gaps = Counter[Stream]()
        self.recent = {cause: deque[Report](maxlen=RECENT_MAX) for cause in Cause}
        self._unreported: dict[tuple[Stream, str, Cause], Counter[str]] = {}

    def add_blocks(self, count: int, layout: Layout | None, place: str, cause: Cause) -> None:
        """Record that blocks of a cache were removed from a tier."""
        owner = "an unused cache"
        if layout is not None:
            owner = f"model {layout.model!r} (tenant {layout.tenant or DEFAULT_TENANT!r})"
        self._add((Stream.BLOCKS, place, cause), owner, count)

    def add_leases(self, count: int, tenant: str, cause: Cause) -> None:
        """Record that leases of a tenant were ended."""
        self._add((Stream.LEASES, "this node", cause), f"tenant {tenant or DEFAULT_TENANT!r}", count)

    def _add(self, kind: tuple[Stream, str, Cause], owner: str, count: int) -> None:
        if count:
            self._unreported.setdefault(kind, Counter())[owner] += count

    def report(self) -> None:
        """Log and count what was added since the last call."""
        for (stream, place, cause), by_owner in self._unreported.items():
            owners = abbreviate([owner for owner, _ in by_owner.most_common()])
            noun = stream.name.lower().removesuffix("s" if by_owner.total() == 1 else "")
            removed = f"{by_owner.total()} {noun} of {owners}"
            reason = "because of" if cause is Cause.LATE_UPLOAD else "because it had missed"
            text = f"the agent deleted {removed} from {place}, {reason} {cause.value}"
            log.log(logging.INFO if cause is Cause.CLIENT else logging.WARNING, "%s", text)
            self.totals[stream] += by_owner.total()
            if cause is Cause.GAP:
                self.gaps[stream] += 1
            self.recent[cause].append(Report(text, place, time.monotonic()))
        self._unreported.clear()
