"""Represents the throughput at which an engine's agent reads KV blocks from peers, local disk and shared storage. The
values come from the statistics that the agent reports. This module performs no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from p2pkv.fetch.plan import IN_SHARED, ON_DISK
from p2pkv.types import Tier
from p2pkv.wire.peer import NodeStats


class SourceSpeed(NamedTuple):
    """The read throughput and first-byte latency of one source of blocks."""

    bytes_per_s: float
    first_byte_s: float = 0.001

    def seconds(self, size: float) -> float:
        """Return the time to read ``size`` bytes from this source."""
        return self.first_byte_s + size / self.bytes_per_s if size else 0.0


UNKNOWN: Final = SourceSpeed(1.25e9)
"""The read rate that is assumed until an agent has reported its measurements: 10 Gb/s."""


class ReadRates(NamedTuple):
    """The rates at which one agent can read KV blocks from each source.

    Attributes:
        peers: the rate that is assumed for peers that have not been measured.
        shared: the rate of reads from shared storage, or None if the agent reports none.
        measured: the measured rates, keyed by the source's node id and storage tier.
    """

    peers: SourceSpeed = UNKNOWN
    disk: SourceSpeed = UNKNOWN
    shared: SourceSpeed | None = None
    measured: Mapping[tuple[int, int], SourceSpeed] = {}

    def of(self, node: int, tier: Tier) -> SourceSpeed:
        """Return the rate at which blocks can be read from one storage tier of a peer. A peer's disk that has not been
        measured is assumed to be no faster than the local disk.
        """
        if tier is Tier.HBM and (node, tier) not in self.measured:
            tier = Tier.DRAM
        return self.measured.get((node, tier)) or (min(self.peers, self.disk) if tier is Tier.SSD else self.peers)


def reads_of(vitals: NodeStats) -> ReadRates:
    """Extract an agent's read rates from its stats. Until the agent has fetched from a peer, its network link speed is
    used as the rate for all peers.
    """
    measured = {
        (each.node, each.tier): SourceSpeed(each.bytes_per_s, each.first_byte_us / 1e6)
        for each in vitals.rates
        if each.bytes_per_s
    }
    rates = sorted(rate for (_, tier), rate in measured.items() if tier <= Tier.DRAM)
    peers = rates[len(rates) // 2] if rates else SourceSpeed(vitals.link_bytes_per_s or UNKNOWN.bytes_per_s)
    return ReadRates(peers, measured.get(ON_DISK, UNKNOWN), measured.get(IN_SHARED), measured)
