"""The connector in vLLM's ``/metrics``, under the tier's names. The router finds an engine's node by them.

The scheduler says how things stand whenever that changes; vLLM carries it to its front-end process.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorPromMetrics, KVConnectorStats

from p2pkv.connectors._vllm_metrics import AGENT_CONNECTED, AGENT_NODE, LOAD_FAILURES, LOOKUP_FAILURES, definitions


class State(KVConnectorStats):  # type: ignore[misc]
    """``data``: ``agent`` (node, cache and tenant; empty without one), and since the last state the blocks that
    ``failed`` to load, those whose lookup went ``unanswered``, and the ``slow`` copies, both by reason."""

    data: dict[str, Any]

    def reset(self) -> None:
        """Nothing to tell."""
        self.data = {}

    def aggregate(self, other: State) -> State:
        """With a later one."""
        failed = self.data.get("failed", 0) + other.data.get("failed", 0)
        by_reason = {
            name: dict(Counter[str](self.data.get(name)) + Counter[str](other.data.get(name)))
            for name in ("unanswered", "slow")
        }
        return State(self.data | other.data | by_reason | {"failed": failed})

    def reduce(self) -> dict[str, int]:
        """For vLLM's log."""
        return {"p2pkv agent connected": bool(self.data.get("agent")), "blocks not loaded": self.data.get("failed", 0)}

    def is_empty(self) -> bool:
        """Whether there is nothing to tell."""
        return not self.data


class Metrics(KVConnectorPromMetrics):  # type: ignore[misc]
    """In the front-end process."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)

        def make(kind: Any, name: str, **more: str) -> Any:
            told = definitions()[name]
            labels = [*self._labelnames, *told.labelnames]
            return kind(name=name, documentation=told.documentation, labelnames=labels, **more)

        self._connected = make(self._gauge_cls, AGENT_CONNECTED, multiprocess_mode="mostrecent")
        self._node = make(self._gauge_cls, AGENT_NODE, multiprocess_mode="mostrecent")
        self._failures = make(self._counter_cls, LOAD_FAILURES)
        self._lookup_failures = make(self._counter_cls, LOOKUP_FAILURES)
        self._slow_copies = self._counter_cls(
            name="vllm:p2pkv_slow_copies",
            documentation="Copies between the arena and a GPU that took a slower path, by reason.",
            labelnames=[*self._labelnames, "reason"],
        )
        self._agents: dict[int, list[str]] = {}

    def observe(self, transfer_stats_data: dict[str, Any], engine_idx: int = 0) -> None:
        """A :class:`State` of one engine."""
        labels, agent = self.per_engine_labelvalues[engine_idx], transfer_stats_data["agent"]
        self._connected.labels(*labels).set(bool(agent))
        self._failures.labels(*labels, "missing").inc(transfer_stats_data["failed"])
        for reason, blocks in transfer_stats_data.get("unanswered", {}).items():
            self._lookup_failures.labels(*labels, reason).inc(blocks)
        for reason, copies in transfer_stats_data.get("slow", {}).items():
            self._slow_copies.labels(*labels, reason).inc(copies)
        if agent:
            self._node.labels(*labels, *self._agents.get(engine_idx, agent)).set(0)
            self._node.labels(*labels, *agent).set(1)
            self._agents[engine_idx] = agent
