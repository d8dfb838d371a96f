"""Publishes the content digests of an engine's LoRA adapters, so that routers and agents can compute their keys."""

from __future__ import annotations

import threading

from p2pkv.client import AgentClient
from p2pkv.connectors.link.reconnect import POLL_INTERVAL_S, ReconnectThread
from p2pkv.index.adapter_keys import PUBLISHED_MAX, version_layout
from p2pkv.types import Layout


class AdapterPublisher:
    """Keeps one placeholder layout open at the agent for each recently used adapter. No method waits for the agent.

    The publisher has its own connection, because only disconnecting closes the layout of a replaced version.

    Args:
        cache: one of the engine's layouts, which names the model and the tenant.
    """

    def __init__(self, socket: str | None, cache: Layout) -> None:
        self._socket, self._cache = socket, cache
        self._versions: dict[tuple[str, str], Layout] = {}  # most recently used last
        self._lock = threading.Lock()
        self._reconnect = ReconnectThread("routers cannot look up the blocks of this engine's adapters", self._serve)

    def publish(self, name: str, path: str, content: str) -> None:
        """Publish an adapter's current content digest, in place of any earlier one."""
        version = version_layout(self._cache, name, path, content)
        with self._lock:
            if self._versions.pop((name, path), None) != version:
                self._reconnect.wake()
            self._versions[name, path] = version
            if len(self._versions) > PUBLISHED_MAX:
                # Each withdrawal costs a reconnection, so withdraw many at once.
                self._versions = dict(list(self._versions.items())[PUBLISHED_MAX // 8 :])

    def close(self) -> None:
        """Disconnect from the agent, which keeps the last version of each adapter."""
        self._reconnect.close(timeout_s=0)

    def _serve(self) -> None:
        """Open new versions until one has to be withdrawn or the connection ends."""
        opened: dict[Layout, object] = {}  # a reconnecting client reopens only the caches that are referenced
        with AgentClient(self._socket, name=f"{self._cache.engine} adapters") as client:
            while not self._reconnect.closed.is_set():
                with self._lock:
                    wanted = list(self._versions.values())
                    if opened and (opened.keys() - wanted or not client.connected):
                        return
                    self._reconnect.changed.clear()
                opened |= {version: client.open(version) for version in wanted if version not in opened}
                self._reconnect.ready()
                self._reconnect.changed.wait(POLL_INTERVAL_S)
                client.poll()
