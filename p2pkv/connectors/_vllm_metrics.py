"""What the tier reports through vLLM's ``/metrics``: names, definitions, and the sums between two collections.

vLLM asks the tier's class for the definitions in its front-end process, and the tier for observations in the
scheduler's after every step, so nothing here is shared between processes.
"""

from __future__ import annotations

from vllm.distributed.kv_transfer.kv_connector.v1.offloading.metrics import OffloadingConnectorStats
from vllm.v1.kv_offload.base import (
    OffloadingCounterMetadata,
    OffloadingGaugeMetadata,
    OffloadingHistogramMetadata,
    OffloadingMetricMetadata,
)

from p2pkv.errors import Busy, P2PKVError

LOOKUP_BLOCKS = "vllm:p2pkv_lookup_blocks"
LOOKUP_FAILURES = "vllm:p2pkv_lookup_failures"
LOOKUP_SECONDS = "vllm:p2pkv_lookup_seconds"
LOAD_BLOCKS = "vllm:p2pkv_load_blocks"
LOAD_BYTES = "vllm:p2pkv_load_bytes"
LOAD_FAILURES = "vllm:p2pkv_load_failures"
LOAD_SECONDS = "vllm:p2pkv_load_seconds"
STORE_BLOCKS = "vllm:p2pkv_store_blocks"
STORE_BYTES = "vllm:p2pkv_store_bytes"
STORE_REJECTED = "vllm:p2pkv_store_rejected"
STORE_SECONDS = "vllm:p2pkv_store_seconds"
AGENT_CONNECTED = "vllm:p2pkv_agent_connected"
AGENT_NODE = "vllm:p2pkv_agent_node"

# From a local answer (tens of microseconds) to the deadlines (seconds).
_SECONDS = (0.0001, 0.0005, 0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)


def definitions() -> dict[str, OffloadingMetricMetadata]:
    """Every metric that :class:`TierStats` can emit, by name."""
    return {
        LOOKUP_BLOCKS: OffloadingCounterMetadata(
            "KV blocks that the p2pkv agent was asked for, by answer: local, peer, miss, or recompute (a peer has it, "
            "and computing it is quicker).",
            ("result",),
        ),
        LOOKUP_FAILURES: OffloadingCounterMetadata(
            "KV blocks that counted as misses because no answer came, by reason: timeout, unavailable, busy or lost.",
            ("reason",),
        ),
        LOOKUP_SECONDS: OffloadingHistogramMetadata(
            "Time from a request's question to the agent until its answer was seen, in seconds.", buckets=_SECONDS
        ),
        LOAD_BLOCKS: OffloadingCounterMetadata(
            "KV blocks loaded through the p2pkv agent, by where they were: local or peer.", ("source",)
        ),
        LOAD_BYTES: OffloadingCounterMetadata(
            "Bytes loaded through the p2pkv agent, by where they were: local or peer.", ("source",)
        ),
        LOAD_FAILURES: OffloadingCounterMetadata(
            "KV blocks that were promised and not delivered (vLLM recomputes them), by reason: "
            "recompute (the pull fell behind computing), missing, late (the agent hangs), unavailable, busy or lost.",
            ("reason",),
        ),
        LOAD_SECONDS: OffloadingHistogramMetadata("Duration of load jobs, in seconds.", buckets=_SECONDS),
        STORE_BLOCKS: OffloadingCounterMetadata("KV blocks handed to the p2pkv agent."),
        STORE_BYTES: OffloadingCounterMetadata("Bytes handed to the p2pkv agent."),
        STORE_REJECTED: OffloadingCounterMetadata(
            "KV blocks that the p2pkv agent did not take, by reason: refused, unavailable, busy or lost.", ("reason",)
        ),
        STORE_SECONDS: OffloadingHistogramMetadata("Duration of store jobs, in seconds.", buckets=_SECONDS),
        AGENT_CONNECTED: OffloadingGaugeMetadata("1 while the p2pkv agent is known to answer, else 0."),
        AGENT_NODE: OffloadingGaugeMetadata(
            "1 for the node of the p2pkv agent that is used, 0 for those before; with the names of the cache there.",
            ("node", "cache", "tenant"),
        ),
    }


class TierStats:
    """Sums observations until vLLM takes them. For the scheduler's thread."""

    def __init__(self, cache: str, tenant: str) -> None:
        self._names = (cache, tenant)
        self._stats = OffloadingConnectorStats()
        self._answers: bool | None = None  # whether the agent did when it was last asked
        self._node = 0

    def count(self, name: str, value: int, label: str | None = None) -> None:
        """Add to a counter; nothing is recorded for 0."""
        if value:
            self._stats.increase_counter(name, value, (label,) if label is not None else ())

    def observe(self, name: str, seconds: float) -> None:
        """Add one duration to a histogram."""
        self._stats.observe_histogram(name, seconds)

    def agent_answers(self, answers: bool, node: int = 0) -> None:
        """The agent, on this node, has answered; or it has not."""
        if answers == self._answers and (not answers or node == self._node):
            return
        self._answers = answers
        self._stats.set_gauge(AGENT_CONNECTED, float(answers), ())
        if answers and node != self._node:
            for number, used in (self._node, 0.0), (node, 1.0):
                if number:
                    self._stats.set_gauge(AGENT_NODE, used, (f"{number:016x}", *self._names))
            self._node = node

    def refusal(self, error: P2PKVError) -> str:
        """The reason that counts for blocks that could not be asked for, loaded or stored."""
        if isinstance(error, Busy):
            return "busy"
        self.agent_answers(False)
        return "unavailable"

    def take(self) -> OffloadingConnectorStats | None:
        """What was observed since the last call, or None."""
        if self._stats.is_empty():
            return None
        stats, self._stats = self._stats, OffloadingConnectorStats()
        return stats
