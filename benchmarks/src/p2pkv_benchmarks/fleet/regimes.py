"""The capacity scenarios of paced fleets. All have the same sessions and GPUs, and differ in the other hardware."""

from __future__ import annotations

from typing import Final

from p2pkv.bench.fleet.capacity.regimes import COUNTS_NAME, Disruption, Regime
from p2pkv.bench.fleet.names import P2PKV, ROUTED

# Each scenario has its two best rivals. benchmarks/README.md has the measurements that chose them.
HOST_RIVALS: Final = ("mooncake", "offload+sticky")
COUNTS_RIVALS: Final = ("offload+sticky", "lazy-offload+sticky")
SSD_RIVALS: Final = ("offload", "offload+sticky")
SLOW_LINK_RIVALS: Final = ("mooncake", "mooncake+sticky")
"""Mooncake's events do not name the node that has a block, so only sticky routing keeps its hits off the link."""
SSD: Final = Regime("capacity-ssd", 2.0, (ROUTED, P2PKV, *SSD_RIVALS), has_ssd=True)
COUNTS: Final = Regime(COUNTS_NAME, 1.25, (ROUTED, *COUNTS_RIVALS), searches=False, counts=True)
PACED: Final = (
    Regime("capacity-gpu", 2.4, (ROUTED, "offload", "mooncake"), host_factor=12),
    Regime("capacity-host", 1.55, (ROUTED, P2PKV, *HOST_RIVALS), overloads=True),
    Regime("host-restarts", 1.25, ("mooncake", ROUTED), searches=False, disruption=Disruption.ENGINE_RESTARTS),
    Regime("host-crash", 1.25, ("mooncake", ROUTED), searches=False, disruption=Disruption.ENGINE_CRASH),
    SSD,
    Regime("ssd-restarts", 2.0, (P2PKV, ROUTED), searches=False, has_ssd=True, disruption=Disruption.NODE_RESTARTS),
    Regime("slow-link", 1.15, (*SLOW_LINK_RIVALS, P2PKV, ROUTED), searches=False, link_gbit_s=25.0),
    COUNTS,
    Regime("counts-ssd", 2.0, (ROUTED, *SSD_RIVALS), searches=False, has_ssd=True, counts=True),
)
SINGLE_POINTS: Final = frozenset(regime.name for regime in PACED if not regime.searches)
"""The scenarios that have no capacity, because they do not search."""
