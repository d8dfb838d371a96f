"""The metrics that ``P2PKVConnector`` exports in vLLM's ``/metrics`` endpoint. They have the same names as the metrics
of p2pkv's offloading tier, but are defined here because they must work when vLLM's offloading modules have changed.

The connector's scheduler side reports its statistics whenever they change, and vLLM forwards them to its front-end
process. The p2pkv router reads these metrics to determine an engine's node and layout.
"""

from __future__ import annotations

import itertools
from collections import Counter
from functools import partial
from typing import Any, Final, NamedTuple

from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorPromMetrics, KVConnectorStats

from p2pkv.connectors.link.agent_metric import LAYOUT_HELP


class _Counter(NamedTuple):
    name: str
    documentation: str
    label: str
    values: tuple[str, ...]


COUNTERS: Final = {
    "found": _Counter(
        "vllm:p2pkv_lookup_blocks",
        "KV blocks looked up at the p2pkv agent, by result: local, peer, miss, recompute (a peer has the block, but "
        "recomputing it is faster) or unused (a peer has it, but the request may load only local blocks).",
        "result",
        ("local", "peer", "miss", "recompute", "unused"),
    ),
    "loaded": _Counter(
        "vllm:p2pkv_load_blocks", "KV blocks that were loaded and used, by source.", "source", ("local", "peer")
    ),
    "lost": _Counter(
        "vllm:p2pkv_load_failures",
        "KV blocks that were reported as hits but not used, by reason: missing (the load failed), declined (a "
        "fetch between the engine's hosts was too slow) or evicted (their pages were freed before the request ran).",
        "reason",
        ("missing", "declined", "evicted"),
    ),
    "unanswered": _Counter(
        "vllm:p2pkv_lookup_failures",
        "KV blocks treated as misses because their lookup failed, by reason.",
        "reason",
        ("timeout", "unavailable", "busy", "lost"),
    ),
    "slow": _Counter(
        "vllm:p2pkv_slow_copies",
        "Copies between the arena and a GPU that took a slower path, by reason.",
        "reason",
        ("unregistered", "no_gather_kernel"),
    ),
}


class ConnectorStats(KVConnectorStats):  # type: ignore[misc]
    """The connector statistics that the scheduler sends to vLLM's front-end process.

    ``data`` has the following entries. Counts cover the time since the previous report.

    * ``agent``: the agent's node ID, the cache name and the tenant. Empty while disconnected.
    * ``shards``: the node ID of each shard's agent, or "" if it has none. Empty for an engine with one shard.
    * ``layout``: the ID of the engine's layout, or 0 if it loads no blocks. It may then be missing.
    * ``disabled``: the failed check because of which the engine does not share, or "".
    * Each key of :data:`COUNTERS`: the counter's increments, by label value.
    """

    data: dict[str, Any]

    def reset(self) -> None:
        """Clear the statistics."""
        self.data = {}

    def aggregate(self, other: ConnectorStats) -> ConnectorStats:
        """Return the result of merging these connector statistics with the more recent statistics ``other``."""
        counts = {key: dict(Counter[str](self.data.get(key)) + Counter[str](other.data.get(key))) for key in COUNTERS}
        return ConnectorStats(self.data | other.data | counts)

    def reduce(self) -> dict[str, int]:
        """Return a summary for vLLM's periodic log line."""
        lost = sum(self.data.get("lost", {}).values())
        return {"p2pkv agent connected": bool(self.data.get("agent")), "blocks not loaded": lost}

    def is_empty(self) -> bool:
        """Return whether there are no statistics to report."""
        return not self.data


class ConnectorMetrics(KVConnectorPromMetrics):  # type: ignore[misc]
    """The connector's Prometheus metrics, in vLLM's front-end process."""

    def __init__(self, config: Any, *arguments: Any) -> None:
        super().__init__(config, *arguments)

        def make(kind: Any, name: str, documentation: str, *labels: str, **more: str) -> Any:
            labelnames = [*self._labelnames, *labels]
            return kind(name=name, documentation=documentation, labelnames=labelnames, **more)

        gauge = partial(make, self._gauge_cls, multiprocess_mode="mostrecent")
        self._connected = gauge("vllm:p2pkv_agent_connected", "1 while the p2pkv agent is responding, otherwise 0.")
        self._node = gauge(
            "vllm:p2pkv_agent_node",
            "1 for the node of the p2pkv agent in use, 0 for previous ones.",
            "node",
            "cache",
            "tenant",
        )
        self._shard_node = gauge(
            "vllm:p2pkv_shard_node",
            "1 for the node of the p2pkv agent that a shard uses, 0 for previous ones.",
            "shard",
            "node",
        )
        self._layout = gauge("vllm:p2pkv_layout_id", LAYOUT_HELP)
        self._disabled = gauge(
            "vllm:p2pkv_sharing_disabled", "1 while a failed check keeps the engine from sharing.", "check"
        )
        ranks = gauge("vllm:p2pkv_data_parallel_ranks", "The deployment's data-parallel ranks, or 0 if that may vary.")
        parallel = config.parallel_config
        for labels in self.per_engine_labelvalues.values():
            ranks.labels(*labels).set(0 if parallel.enable_elastic_ep else parallel.data_parallel_size)
        self._counters = {}
        for key, each in COUNTERS.items():
            self._counters[key] = make(self._counter_cls, each.name, each.documentation, each.label)
            for labels, value in itertools.product(self.per_engine_labelvalues.values(), each.values):
                self._counters[key].labels(*labels, value)  # Prometheus sees no increase without an earlier sample
        self._failed_checks: dict[int, str] = {}  # by engine
        self._shard_nodes: dict[tuple[int, int], str] = {}  # by engine and shard
        self._agents: dict[int, list[str]] = {}

    def observe(self, transfer_stats_data: dict[str, Any], engine_idx: int = 0) -> None:
        """Update the metrics from one engine's statistics."""
        labels, agent = self.per_engine_labelvalues[engine_idx], transfer_stats_data["agent"]
        shards = transfer_stats_data.get("shards", ())
        self._connected.labels(*labels).set(bool(agent) and all(shards))
        if "layout" in transfer_stats_data or not agent:
            self._layout.labels(*labels).set(transfer_stats_data.get("layout", 0))
        for shard, node in enumerate(shards):
            if (previous := self._shard_nodes.get((engine_idx, shard), node)) != node or not node:
                self._shard_node.labels(*labels, shard, previous).set(0)
            if node:
                self._shard_node.labels(*labels, shard, node).set(1)
                self._shard_nodes[engine_idx, shard] = node
        for key, counter in self._counters.items():
            for value, count in transfer_stats_data.get(key, {}).items():
                counter.labels(*labels, value).inc(count)
        check = transfer_stats_data.get("disabled", "")
        for each in {check, self._failed_checks.get(engine_idx, "")} - {""}:
            self._disabled.labels(*labels, each).set(each == check)
        self._failed_checks[engine_idx] = check
        if agent:
            self._node.labels(*labels, *self._agents.get(engine_idx, agent)).set(0)
            self._node.labels(*labels, *agent).set(1)
            self._agents[engine_idx] = agent
