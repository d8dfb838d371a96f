"""Per-peer circuit breakers, which stop KV block requests to failing peers (Nygard, "Release It!", 2007).

* Closed: block requests are allowed.
* Open: block requests are not allowed until an exponential backoff has elapsed. The first backoff period ends early if
  a message arrives from the peer.
* Half-open: one probe request is allowed. Success closes the breaker, and failure reopens it with a longer backoff.

A stalled peer process and a broken network link both appear as a timeout. A single timeout opens the breaker, so that
later requests do not also have to wait for a timeout.

This module performs no I/O and is not thread-safe. ``now`` is monotonic time in seconds.
"""

from __future__ import annotations

import enum
import random
from typing import Final

NODES_MAX: Final = 8_192
PAUSE_S: Final = 0.5
PAUSE_MAX_S: Final = 30.0
JITTER: Final = 0.25
"""Jitter applied to a circuit breaker's backoff, as a fraction of the backoff. It keeps nodes from all retrying a
failed peer at the same time.
"""
PROBE_S: Final = 10.0
"""Timeout in seconds for a half-open circuit breaker's probe request. If no result is recorded in this time, the
breaker allows a new probe.
"""


class Fault(enum.Enum):
    """A kind of peer failure. The value is the number of consecutive failures that opens the circuit breaker."""

    SILENT = 1  # no response before the timeout
    FAILED = 3  # connection refused, closed or reset
    WRONG = 4  # a pull delivered only blocks that failed their checksums


class BreakerState(enum.Enum):
    """The state of a peer's circuit breaker."""

    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half-open"


class _Breaker:
    __slots__ = ("faults", "opened", "probing_since", "times", "until")

    def __init__(self) -> None:
        self.faults: dict[Fault, int] = {}
        self.times = 0  # consecutive openings
        self.opened = 0.0
        self.until: float | None = None  # None: closed
        self.probing_since: float | None = None


class Breakers:
    """An agent's circuit breakers for all of its peers.

    Args:
        rng: random number generator for the backoff jitter. Tests pass a seeded generator.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._breakers: dict[int, _Breaker] = {}  # only peers with recorded faults

    def state(self, node: int, now: float) -> BreakerState:
        """Return the state of the peer's circuit breaker."""
        breaker = self._breakers.get(node)
        if breaker is None or breaker.until is None:
            return BreakerState.CLOSED
        return BreakerState.HALF_OPEN if now >= breaker.until else BreakerState.OPEN

    def allows(self, node: int, now: float) -> bool:
        """Return whether a request may be sent to the peer. A half-open breaker allows a single probe.

        Call this only if the request will be sent, and report its result with :meth:`record_success` or
        :meth:`record_fault`.
        """
        breaker = self._breakers.get(node)
        if breaker is None or breaker.until is None:
            return True
        if now < breaker.until:
            return False
        if breaker.probing_since is not None and now - breaker.probing_since < PROBE_S:
            return False
        breaker.probing_since = now
        return True

    def record_success(self, node: int) -> None:
        """Record a successful request to a peer, which closes the peer's circuit breaker and clears its
        failure counts.
        """
        self._breakers.pop(node, None)

    def record_fault(self, node: int, fault: Fault, now: float) -> bool:
        """Record a failed request to a peer. Return True if this failure opened the peer's circuit breaker."""
        breaker = self._breakers.get(node)
        if breaker is None:
            if len(self._breakers) >= NODES_MAX:
                self._breakers.pop(next(iter(self._breakers)))
            breaker = self._breakers[node] = _Breaker()
        breaker.faults[fault] = breaker.faults.get(fault, 0) + 1
        probe_failed = breaker.probing_since is not None
        breaker.probing_since = None
        if breaker.until is not None and not probe_failed:
            return False  # the request was sent before the breaker opened
        if not probe_failed and breaker.faults[fault] < fault.value:
            return False
        pause_s = min(PAUSE_MAX_S, PAUSE_S * 2.0 ** min(breaker.times, 32))
        breaker.times += 1
        breaker.opened = now
        breaker.until = now + pause_s * (1.0 + JITTER * (2.0 * self._rng.random() - 1.0))
        return True

    def on_message(self, node: int, at: float) -> None:
        """Handle a message from a peer whose circuit breaker is open, by ending the breaker's first backoff period
        early.

        The message must have arrived after the breaker opened. Later backoff periods are not shortened, because a peer
        that has failed a probe may send heartbeats and still be unable to serve blocks.
        """
        breaker = self._breakers.get(node)
        if breaker is not None and breaker.until is not None and breaker.times == 1 and at > breaker.opened:
            breaker.until = min(breaker.until, at)

    def forget(self, node: int) -> None:
        """Drop the circuit breaker of a node that has left, restarted or become unreachable."""
        self._breakers.pop(node, None)
