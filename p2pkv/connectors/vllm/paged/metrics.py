"""The metrics that ``P2PKVConnector`` exports in vLLM's ``/metrics`` endpoint. They have the same names as the metrics
of p2pkv's offloading tier.

The connector's scheduler side reports its statistics whenever they change, and vLLM forwards them to its front-end
process. The p2pkv router reads these metrics to determine which node an engine runs on.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorPromMetrics, KVConnectorStats

from p2pkv.connectors.vllm.common.metrics import (
    AGENT_CONNECTED,
    AGENT_NODE,
    COUNTER_LABELS,
    LOAD_FAILURES,
    LOOKUP_FAILURES,
    definitions,
)


class ConnectorStats(KVConnectorStats):  # type: ignore[misc]
    """The connector statistics that the scheduler sends to vLLM's front-end process.

    ``data`` has the following entries. Counts cover the time since the previous report.

    * ``agent``: the agent's node ID, the cache name and the tenant. Empty while disconnected.
    * ``shards``: the node ID of each shard's agent, or "" if it has none. Empty for an engine with one shard.
    * ``failed``: number of blocks that failed to load.
    * ``unanswered``: number of blocks whose lookup failed, keyed by reason.
    * ``slow``: number of copies that fell back to a slower method, keyed by reason.
    """

    data: dict[str, Any]

    def reset(self) -> None:
        """Clear the statistics."""
        self.data = {}

    def aggregate(self, other: ConnectorStats) -> ConnectorStats:
        """Return the result of merging these connector statistics with the more recent statistics ``other``."""
        failed = self.data.get("failed", 0) + other.data.get("failed", 0)
        by_reason = {
            name: dict(Counter[str](self.data.get(name)) + Counter[str](other.data.get(name)))
            for name in ("unanswered", "slow")
        }
        return ConnectorStats(self.data | other.data | by_reason | {"failed": failed})

    def reduce(self) -> dict[str, int]:
        """Return a summary for vLLM's periodic log line."""
        return {"p2pkv agent connected": bool(self.data.get("agent")), "blocks not loaded": self.data.get("failed", 0)}

    def is_empty(self) -> bool:
        """Return whether there are no statistics to report."""
        return not self.data


class ConnectorMetrics(KVConnectorPromMetrics):  # type: ignore[misc]
    """The connector's Prometheus metrics, in vLLM's front-end process."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)

        def make(kind: Any, name: str, **more: str) -> Any:
            definition = definitions()[name]
            labels = [*self._labelnames, *definition.labelnames]
            return kind(name=name, documentation=definition.documentation, labelnames=labels, **more)

        self._connected = make(self._gauge_cls, AGENT_CONNECTED, multiprocess_mode="mostrecent")
        self._node = make(self._gauge_cls, AGENT_NODE, multiprocess_mode="mostrecent")
        self._failures = make(self._counter_cls, LOAD_FAILURES)
        self._lookup_failures = make(self._counter_cls, LOOKUP_FAILURES)
        self._slow_copies = self._counter_cls(
            name="vllm:p2pkv_slow_copies",
            documentation="Copies between the arena and a GPU that took a slower path, by reason.",
            labelnames=[*self._labelnames, "reason"],
        )
        self._shard_node = self._gauge_cls(
            name="vllm:p2pkv_shard_node",
            documentation="1 for the node of the p2pkv agent that a shard of the KV cache uses, 0 for previous ones.",
            labelnames=[*self._labelnames, "shard", "node"],
            multiprocess_mode="mostrecent",
        )
        for labels in self.per_engine_labelvalues.values():  # Prometheus sees no increase without an earlier sample
            self._failures.labels(*labels, "missing")
            for reason in COUNTER_LABELS[LOOKUP_FAILURES]:
                self._lookup_failures.labels(*labels, reason)
            for reason in ("unregistered", "no_gather_kernel"):
                self._slow_copies.labels(*labels, reason)
        self._shard_nodes: dict[tuple[int, int], str] = {}  # by engine and shard
        self._agents: dict[int, list[str]] = {}

    def observe(self, transfer_stats_data: dict[str, Any], engine_idx: int = 0) -> None:
        """Update the metrics from one engine's statistics."""
        labels, agent = self.per_engine_labelvalues[engine_idx], transfer_stats_data["agent"]
        shards = transfer_stats_data.get("shards", ())
        self._connected.labels(*labels).set(bool(agent) and all(shards))
        for shard, node in enumerate(shards):
            if (previous := self._shard_nodes.get((engine_idx, shard), node)) != node or not node:
                self._shard_node.labels(*labels, shard, previous).set(0)
            if node:
                self._shard_node.labels(*labels, shard, node).set(1)
                self._shard_nodes[engine_idx, shard] = node
        self._failures.labels(*labels, "missing").inc(transfer_stats_data["failed"])
        for reason, blocks in transfer_stats_data.get("unanswered", {}).items():
            self._lookup_failures.labels(*labels, reason).inc(blocks)
        for reason, copies in transfer_stats_data.get("slow", {}).items():
            self._slow_copies.labels(*labels, reason).inc(copies)
        if agent:
            self._node.labels(*labels, *self._agents.get(engine_idx, agent)).set(0)
            self._node.labels(*labels, *agent).set(1)
            self._agents[engine_idx] = agent
