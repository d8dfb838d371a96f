"""Estimate how long it takes to connect to a peer. This module performs no I/O; the transports supply the measurements.

A single estimate covers all peers, because the connection time depends mostly on the transport and on this host.
"""

from __future__ import annotations

from typing import Final

WEIGHT: Final = 0.3
"""Weight of each new sample in the moving average of the connection setup time."""
SURPRISE_MAX: Final = 8.0
"""Upper limit on a measured connection setup time, as a multiple of the current estimate.

Without this limit, one long stall of this process could inflate the estimate. Unconnected peers would then appear so
slow that blocks would never be fetched from them again.
"""


class SetupTime:
    """An exponential moving average of the time needed to connect to a peer.

    Args:
        expected_s: the initial estimate.
    """

    def __init__(self, expected_s: float) -> None:
        self.expected_s = expected_s
        """Expected duration of the next connection setup, in seconds."""

    def learn(self, took_s: float) -> None:
        """Update the estimate with the duration of a successful connection setup."""
        self.expected_s += WEIGHT * (min(took_s, SURPRISE_MAX * self.expected_s) - self.expected_s)
