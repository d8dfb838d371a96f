"""Measures how long the agent has been silent, which tells a hung agent from a slow transfer. Performs no I/O.

A load or a store may take up to its timeout, so waiting for one proves nothing. A healthy agent answers lookups
immediately, and also *probes*, which are requests without effect. Silence counts only while one of these is unanswered.
"""

from __future__ import annotations

from typing import Final

PROBE_INTERVAL_S: Final = 0.25
"""The time that a request waits before each probe. Most requests finish earlier, and cause none."""
PROBE_ID: Final = 0xFFFFFFFF
"""The request ID of every probe. At most one probe is in flight."""


class Silence:
    """The unanswered lookups and the probe of one connection. Not thread-safe."""

    def __init__(self) -> None:
        self.probe_interval_s = PROBE_INTERVAL_S
        self.probe_unsent = False
        """Whether a probe is due but not yet sent. It counts as unanswered: a hung agent lets the socket fill up."""
        self._unanswered: set[int] = set()
        self._since = 0.0

    def seconds(self, now: float) -> float:
        """Return how long the agent has owed an immediate response without any sign of activity."""
        return now - self._since if self._unanswered else 0.0

    def expect(self, request_id: int, now: float) -> None:
        """Record a request that a healthy agent answers immediately."""
        if not self._unanswered:
            self._since = now
        self._unanswered.add(request_id)

    def discard(self, request_id: int) -> None:
        """Record that a request was answered, or could not be sent."""
        self._unanswered.discard(request_id)

    def on_activity(self, now: float) -> None:
        """Record that the agent has written to the socket or read from it."""
        self._since = now
        if self.probe_unsent:
            self.probe_unsent = False
            self.discard(PROBE_ID)

    def on_waiting(self, since: float, now: float) -> None:
        """Record that a caller has been waiting for a transfer, and set :attr:`probe_unsent` if a probe is due."""
        if PROBE_ID not in self._unanswered and now - max(since, self._since) >= self.probe_interval_s:
            self.expect(PROBE_ID, now)
            self.probe_unsent = True
