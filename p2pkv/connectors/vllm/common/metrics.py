"""Defines the p2pkv metrics in vLLM's ``/metrics`` endpoint, and the class that accumulates their values for the
offloading tier.

vLLM reads the metric definitions in its front-end process, and collects the values from the scheduler after every step.
This module therefore needs no state that is shared between processes.
"""

from __future__ import annotations

from collections.abc import Sequence

from vllm.distributed.kv_transfer.kv_connector.v1.offloading.metrics import OffloadingConnectorStats
from vllm.v1.kv_offload.base import (
    OffloadingCounterMetadata,
    OffloadingGaugeMetadata,
    OffloadingHistogramMetadata,
    OffloadingMetricMetadata,
)

from p2pkv.connectors.link.agent_metric import LAYOUT_HELP, NODE_HELP, reported_layout
from p2pkv.errors import Busy, P2PKVError
from p2pkv.types import Layout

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
LAYOUT_ID = "vllm:p2pkv_layout_id"
SHARING_DISABLED = "vllm:p2pkv_sharing_disabled"

# From a lookup at the local agent (tens of microseconds) to the timeouts (seconds).
_SECONDS = (0.0001, 0.0005, 0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)

_UNREACHABLE = ("unavailable", "busy", "lost")
COUNTER_LABELS: dict[str, tuple[str, ...]] = {
    LOOKUP_BLOCKS: ("local", "peer", "miss", "recompute", "unused"),
    LOOKUP_FAILURES: ("timeout", *_UNREACHABLE),
    LOAD_BLOCKS: ("local", "peer"),
    LOAD_BYTES: ("local", "peer"),
    LOAD_FAILURES: ("recompute", "missing", "late", "evicted", *_UNREACHABLE),
    STORE_BLOCKS: (),
    STORE_BYTES: (),
    STORE_REJECTED: ("refused", *_UNREACHABLE),
}


def definitions() -> dict[str, OffloadingMetricMetadata]:
    """Return a mapping from metric name to definition, for every metric that :class:`TierStats` can emit."""
    return {
        LOOKUP_BLOCKS: OffloadingCounterMetadata(
            "KV blocks looked up at the p2pkv agent, by result: local or peer (a hit), miss, recompute (a peer has the "
            "block, but recomputing it is faster), or unused (found, but unusable or not needed).",
            ("result",),
        ),
        LOOKUP_FAILURES: OffloadingCounterMetadata(
            "KV blocks treated as misses because their lookup failed, by reason: timeout, unavailable, busy or lost.",
            ("reason",),
        ),
        LOOKUP_SECONDS: OffloadingHistogramMetadata(
            "Latency of lookups at the p2pkv agent, as seen by vLLM's scheduler, in seconds.", buckets=_SECONDS
        ),
        LOAD_BLOCKS: OffloadingCounterMetadata(
            "KV blocks loaded through the p2pkv agent, by source: local or peer.", ("source",)
        ),
        LOAD_BYTES: OffloadingCounterMetadata(
            "Bytes loaded through the p2pkv agent, by source: local or peer.", ("source",)
        ),
        LOAD_FAILURES: OffloadingCounterMetadata(
            "KV blocks that were reported as hits but failed to load (vLLM recomputes them), by reason: recompute "
            "(the fetch was slower than prefill), missing, late (the agent hangs), evicted (vLLM dropped a loaded "
            "block before using it), unavailable, busy or lost.",
            ("reason",),
        ),
        LOAD_SECONDS: OffloadingHistogramMetadata("Duration of load jobs, in seconds.", buckets=_SECONDS),
        STORE_BLOCKS: OffloadingCounterMetadata("KV blocks stored at the p2pkv agent."),
        STORE_BYTES: OffloadingCounterMetadata("Bytes stored at the p2pkv agent."),
        STORE_REJECTED: OffloadingCounterMetadata(
            "KV blocks that the p2pkv agent did not store, by reason: refused, unavailable, busy or lost.", ("reason",)
        ),
        STORE_SECONDS: OffloadingHistogramMetadata("Duration of store jobs, in seconds.", buckets=_SECONDS),
        AGENT_CONNECTED: OffloadingGaugeMetadata("1 while the p2pkv agent is responding, otherwise 0."),
        AGENT_NODE: OffloadingGaugeMetadata(NODE_HELP, ("node", "cache", "tenant")),
        LAYOUT_ID: OffloadingGaugeMetadata(LAYOUT_HELP),
        SHARING_DISABLED: OffloadingGaugeMetadata(
            "1 while the engine serves without sharing its KV cache, by the check that failed.", ("check",)
        ),
    }


def zeroed_counters() -> OffloadingConnectorStats:
    """Return an increment of 0 for every series of the tier's counters.

    vLLM creates a series at its first increment, and Prometheus cannot see an increase without an earlier sample.
    """
    stats = OffloadingConnectorStats()
    for name, values in COUNTER_LABELS.items():
        for labels in [(value,) for value in values] if values else [()]:
            stats.increase_counter(name, 0, labels)
    return stats


class TierStats:
    """Accumulates the metrics of p2pkv's offloading tier until vLLM collects them. Must be used only on vLLM's
    scheduler thread.
    """

    def __init__(self, cache: str, tenant: str) -> None:
        self._names = (cache, tenant)
        self._stats = zeroed_counters()
        self._connected: bool | None = None  # whether the agent responded to the last request
        self._node = 0
        self._check = ""
        self._layouts: Sequence[Layout] | None = None

    def count(self, name: str, value: int, label: str | None = None) -> None:
        """Increment the named counter by ``value``. An increment of 0 is not recorded."""
        if value:
            self._stats.increase_counter(name, value, (label,) if label is not None else ())

    def observe(self, name: str, seconds: float) -> None:
        """Add one duration to a histogram."""
        self._stats.observe_histogram(name, seconds)

    def record_agent_state(self, connected: bool, node: int = 0) -> None:
        """Update the gauges that report whether the agent is responding and which node it runs on."""
        if connected == self._connected and (not connected or node == self._node):
            return
        self._connected = connected
        self._stats.set_gauge(AGENT_CONNECTED, float(connected), ())
        if connected and node != self._node:
            for number, used in (self._node, 0.0), (node, 1.0):
                if number:
                    self._stats.set_gauge(AGENT_NODE, used, (f"{number:016x}", *self._names))
            self._node = node

    def record_failed_check(self, check: str) -> None:
        """Update the gauge that reports why the engine does not share. ``check`` is empty while it shares."""
        if check != self._check:
            for name, value in (self._check, 0.0), (check, 1.0):
                if name:
                    self._stats.set_gauge(SHARING_DISABLED, value, (name,))
            self._check = check

    def record_layouts(self, layouts: Sequence[Layout]) -> None:
        """Update the gauge that tells routers which blocks the engine can load."""
        if layouts != self._layouts:
            self._layouts = layouts
            self._stats.set_gauge(LAYOUT_ID, float(reported_layout(layouts)), ())

    def failure_reason(self, error: P2PKVError) -> str:
        """Return the ``reason`` metric label for a request that could not be sent to the agent.

        For any error other than ``Busy``, this method also sets the connection gauge to report the agent as
        disconnected.
        """
        if isinstance(error, Busy):
            return "busy"
        self.record_agent_state(False)
        return "unavailable"

    def take(self) -> OffloadingConnectorStats | None:
        """Return and reset the observations since the last call, or return None if there are none."""
        if self._stats.is_empty():
            return None
        stats, self._stats = self._stats, OffloadingConnectorStats()
        return stats
