"""Counts and reports the requests that the router could not route using the prefix index. A cause is logged when it
first occurs, and not again while it keeps recurring.
"""

from __future__ import annotations

import logging
from enum import StrEnum
from typing import Final, NamedTuple

log = logging.getLogger(__name__)

RECENT_S: Final = 600.0
"""Number of seconds for which the router keeps reporting a reason that prevented routing by the prefix index, counted
from its last occurrence. The reason is logged again only if it recurs after this period.
"""
DETAIL_MAX: Final = 300


class Cause(StrEnum):
    """The reason that a request could not be routed by the prefix index. The values are metric labels."""

    BODY_UNREAD = "body_unread"
    TOKENS_UNKNOWN = "tokens_unknown"
    TOKENS_DIFFER = "tokens_differ"
    HASHES_UNKNOWN = "hashes_unknown"
    AGENT_UNKNOWN = "agent_unknown"


class Fallback(NamedTuple):
    """The cause of a request not being routed by the prefix index, with a message that names what failed."""

    cause: Cause
    detail: str

    @property
    def printable(self) -> str:
        """The detail in a form that is safe to log. It may quote a client or an engine."""
        return "".join(each if each.isprintable() else "?" for each in self.detail[:DETAIL_MAX])


class Fallbacks:
    """Counts and logs the requests that a router could not route by the prefix index. Not thread-safe."""

    def __init__(self) -> None:
        self.counts = dict.fromkeys(Cause, 0)
        self._latest: dict[Cause, tuple[float, str]] = {}

    def record(self, fallback: Fallback, now: float) -> None:
        """Count a request that could not be routed by the prefix index. Log the cause, unless the same cause occurred
        recently.
        """
        cause = fallback.cause
        basis = "load" if cause is Cause.BODY_UNREAD else "load and this router's own history"
        message = f"some requests were routed by {basis}, not by the index: {fallback.printable}"
        if cause not in self._latest or now - self._latest[cause][0] >= RECENT_S:
            log.warning("%s", message)
        self.counts[cause] += 1
        self._latest[cause] = now, message

    def recent(self, now: float) -> list[tuple[str, str]]:
        """Return the recent causes of requests not being routed by the prefix index, as (cause, message) pairs."""
        return [(cause.value, message) for cause, (at, message) in self._latest.items() if now - at < RECENT_S]
