"""The capacity scenarios. All have the same sessions and GPUs, and differ in the rest of the hardware."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pkv.bench.fleet.sizing import HOST_OVER_GPU, Sizing
from p2pkv.bench.fleet.systems import AGAIN, P2PKV, ROUTED
from p2pkv.bench.paced import pace
from p2pkv.bench.paced.engines import EngineSizes
from p2pkv.bench.paced.nodes import NodeSpec

ALL: Final = "capacity"
"""The name of all capacity scenarios together, and of the only one on the user's engines."""
SSD_OVER_HOST: Final = 24
"""The size of an SSD, as a multiple of the host memory. No sweep fills it, because vLLM's file tier has no limit."""
STEP_TOKENS: Final = 1_024
"""vLLM's default of 8,192, at the default scale."""
RIVALS: Final = ("offload", "offload+sticky", "offload+admission", "mooncake")


class Disruption(enum.Enum):
    """What happens to a fleet from the start of a window."""

    NODE_RESTARTS = enum.auto()
    ENGINE_RESTARTS = enum.auto()
    ENGINE_CRASH = enum.auto()


class Regime(NamedTuple):
    """A capacity scenario.

    Attributes:
        first_fill: the size of the first point's sessions, over ``Sizing.host_tokens``.
        systems: those that run unless others are named.
        searches: whether more points follow the first.
        host_factor: the host memory, over ``Sizing.host_tokens``.
        overloads: whether a point at twice the capacity follows the search.
    """

    name: str
    first_fill: float
    systems: Sequence[str] = ()
    searches: bool = True
    host_factor: int = 1
    has_ssd: bool = False
    link_gbit_s: float = pace.LINK_GBIT_S
    disruption: Disruption | None = None
    overloads: bool = False

    def settle_s(self, sizing: Sizing, *, is_new_fleet: bool) -> float:
        """Return the time under load before a point's window."""
        evicts_sessions = self.host_factor == 1 and not self.has_ssd
        if not evicts_sessions:
            return sizing.settle_s
        # Each miss evicts other sessions, so misses build up more slowly than queues. After the first warm-up, a cache
        # that adapts to its misses has not seen any yet.
        return sizing.window_s if is_new_fleet else sizing.window_s / 2

    def node(self, usual: NodeSpec, sizing: Sizing) -> NodeSpec:
        """Return a system's ``usual`` node with this scenario's hardware."""
        host_tokens = sizing.host_tokens // sizing.gpus
        gpu_tokens = max(round(host_tokens / HOST_OVER_GPU), 2 * sizing.prompt_tokens)
        return usual._replace(
            engine=EngineSizes(sizing.prompt_tokens, gpu_tokens, STEP_TOKENS),
            host_tokens=self.host_factor * host_tokens,
            ssd_tokens=SSD_OVER_HOST * host_tokens if self.has_ssd else 0,
            link_gbit_s=self.link_gbit_s,
            to_scale=True,
            keeper=self.disruption is Disruption.NODE_RESTARTS,
        )


SSD: Final = Regime("capacity-ssd", 2.0, (*RIVALS, P2PKV, ROUTED, ROUTED + AGAIN), has_ssd=True)
PACED: Final = (
    Regime("capacity-gpu", 2.4, (*RIVALS, ROUTED), host_factor=12, overloads=True),
    # Plain vLLM uses only the GPUs, so one sweep stands for all scenarios.
    Regime("capacity-host", 1.15, ("vllm", "lazy-offload", *RIVALS, P2PKV, ROUTED), overloads=True),
    Regime("host-restarts", 1.25, ("mooncake", ROUTED), searches=False, disruption=Disruption.ENGINE_RESTARTS),
    Regime("host-crash", 1.25, ("mooncake", ROUTED), searches=False, disruption=Disruption.ENGINE_CRASH),
    SSD,
    Regime("ssd-restarts", 2.0, (P2PKV, ROUTED), searches=False, has_ssd=True, disruption=Disruption.NODE_RESTARTS),
    Regime("slow-link", 1.15, ("mooncake", P2PKV, ROUTED), searches=False, link_gbit_s=25.0),
)
ON_ENGINES: Final = Regime(ALL, 1.0)
