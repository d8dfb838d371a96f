"""Prometheus gauges that tell routers which agent and layout an engine uses. :class:`AgentMetric` is for engines that
export their metrics with ``prometheus_client``.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
from collections.abc import Iterable
from typing import Any, Final

from p2pkv.types import Layout, layout_id

log = logging.getLogger("p2pkv.connectors")

NODE_HELP: Final = (
    "1 for the node of the p2pkv agent in use, 0 for previous ones. Also labeled with cache name and tenant."
)
LAYOUT_HELP: Final = (
    "A number that identifies the layout of the KV blocks that the engine can load, or 0 if it has none."
)
RANKS_HELP: Final = "The number of the engine's data-parallel ranks."


def reported_layout(layouts: Iterable[Layout]) -> int:
    """Return the value of the gauge ``p2pkv_layout_id`` for an engine's layouts: the ID of its primary group."""
    lead = min(layouts, key=lambda each: (each.rank, bool(each.window_tokens), each.group), default=None)
    return 0 if lead is None else layout_id(lead.namespace)


@functools.cache
def _gauge(name: str, documentation: str, *labels: str) -> Any:
    # Imported late: the library reads PROMETHEUS_MULTIPROC_DIR once, and the engine sets it while it starts.
    from prometheus_client import Gauge

    return Gauge(name, documentation, labels, multiprocess_mode="mostrecent")


def _node_gauge(engine: str) -> Any:
    return _gauge(f"{engine}:p2pkv_agent_node", NODE_HELP, "node", "cache", "tenant")


class AgentMetric:
    """Thread-safe Prometheus gauges that report the engine's agent and layout.

    ``ENGINE:p2pkv_agent_node{node, cache, tenant}`` is 1 for the current agent's node ID and 0 for previous node IDs.
    ``ENGINE:p2pkv_layout_id`` is the result of :func:`reported_layout`.
    """

    def __init__(self, engine: str, cache: str, tenant: str) -> None:
        self._engine, self._names = engine, (cache, tenant)
        self._node = 0
        self._lock = threading.Lock()

    def publish_layouts(self, layouts: Iterable[Layout]) -> None:
        """Report the layouts whose blocks the engine can load."""
        with self._lock, contextlib.suppress(ImportError, OSError, ValueError):  # publish() logs these
            _gauge(f"{self._engine}:p2pkv_layout_id", LAYOUT_HELP).set(reported_layout(layouts))

    def publish_rank_count(self, count: int) -> None:
        """Report the number of data-parallel ranks behind the engine's port, which may be on several nodes."""
        with self._lock, contextlib.suppress(ImportError, OSError, ValueError):  # publish() logs these
            _gauge(f"{self._engine}:p2pkv_data_parallel_ranks", RANKS_HELP).set(count)

    def publish(self, node: int) -> None:
        """Update the gauge with the node ID of the agent that the engine is connected to. A node ID of 0 means that the
        engine is disconnected, and leaves the gauge unchanged.
        """
        with self._lock:
            if node in (0, self._node):
                return
            previous, self._node = self._node, node
            try:
                for number, in_use in ((previous, 0), (node, 1)):
                    if number:
                        _node_gauge(self._engine).labels(f"{number:016x}", *self._names).set(in_use)
            except (ImportError, OSError, ValueError) as error:
                log.warning(
                    "p2pkv: cannot publish the agent's node ID in /metrics, so routers must list this engine "
                    "as ENGINE_URL=NODE_ID: %s",
                    error,
                )
