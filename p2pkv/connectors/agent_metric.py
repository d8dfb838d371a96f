"""A Prometheus gauge that tells routers which agent and cache an engine uses. The gauge is for engines that export
their metrics with ``prometheus_client``.
"""

from __future__ import annotations

import functools
import logging
import threading
from typing import Any

log = logging.getLogger("p2pkv.connectors")


@functools.cache
def _gauge(engine: str) -> Any:
    # Imported late: the library reads PROMETHEUS_MULTIPROC_DIR once, and the engine sets it while it starts.
    from prometheus_client import Gauge

    return Gauge(
        f"{engine}:p2pkv_agent_node",
        "1 for the node of the p2pkv agent in use, 0 for previous ones. Also labeled with cache name and tenant.",
        ("node", "cache", "tenant"),
        multiprocess_mode="mostrecent",
    )


class AgentMetric:
    """A thread-safe Prometheus gauge that reports which agent the engine is connected to.

    ``ENGINE:p2pkv_agent_node{node, cache, tenant}`` is 1 for the current agent's node ID and 0 for previous node IDs.
    """

    def __init__(self, engine: str, cache: str, tenant: str) -> None:
        self._engine, self._names = engine, (cache, tenant)
        self._node = 0
        self._lock = threading.Lock()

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
                        _gauge(self._engine).labels(f"{number:016x}", *self._names).set(in_use)
            except (ImportError, OSError, ValueError) as error:
                log.warning(
                    "p2pkv: cannot publish the agent's node ID in /metrics, so routers must list this engine "
                    "as ENGINE_URL=NODE_ID: %s",
                    error,
                )
