"""Publishes the content digests of an engine's LoRA adapters, so that routers and agents can compute their keys."""

from __future__ import annotations

import logging
import threading
from typing import Final

from p2pkv.client import AgentClient
from p2pkv.errors import P2PKVError
from p2pkv.index.adapter_keys import PUBLISHED_MAX, version_layout
from p2pkv.types import Layout

log = logging.getLogger("vllm.p2pkv")  # vLLM formats only its own loggers; elsewhere this reaches the root logger

POLL_S: Final = 0.5
"""Interval in seconds at which the publisher checks whether the agent has started or restarted."""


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
        self._changed, self._closed = threading.Event(), threading.Event()

    def publish(self, name: str, path: str, content: str) -> None:
        """Publish an adapter's current content digest, in place of any earlier one."""
        version = version_layout(self._cache, name, path, content)
        with self._lock:
            if not self._versions:
                threading.Thread(target=self._run, name="p2pkv-adapters", daemon=True).start()
            if self._versions.pop((name, path), None) != version:
                self._changed.set()
            self._versions[name, path] = version
            if len(self._versions) > PUBLISHED_MAX:
                # Each withdrawal costs a reconnection, so withdraw many at once.
                self._versions = dict(list(self._versions.items())[PUBLISHED_MAX // 8 :])

    def close(self) -> None:
        """Disconnect from the agent, which keeps the last version of each adapter."""
        self._closed.set()
        self._changed.set()

    def _run(self) -> None:
        warned = False
        while not self._closed.is_set():
            try:
                with AgentClient(self._socket, name=f"{self._cache.engine} adapters") as client:
                    self._serve(client)
            except (P2PKVError, OSError) as error:
                if not warned:
                    log.warning("p2pkv: routers cannot look up the blocks of this engine's adapters yet: %s", error)
                warned = True
                self._closed.wait(POLL_S)

    def _serve(self, client: AgentClient) -> None:
        """Open new versions until one has to be withdrawn or the connection ends."""
        opened: dict[Layout, object] = {}  # a reconnecting client reopens only the caches that are referenced
        while not self._closed.is_set():
            with self._lock:
                self._changed.clear()
                wanted = list(self._versions.values())
            if opened and (opened.keys() - wanted or not client.connected):
                return
            opened |= {version: client.open(version) for version in wanted if version not in opened}
            self._changed.wait(POLL_S)
            client.poll()
