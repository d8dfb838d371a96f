"""Reports an engine's savings and prompts to the agent, without blocking."""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections import Counter
from collections.abc import Mapping

from p2pkv.client import AgentClient
from p2pkv.client.connection import Connection
from p2pkv.errors import P2PKVError
from p2pkv.wire.engine import ReportPrefill
from p2pkv.wire.saved import SavedPrefill
from p2pkv.wire.token_sources import TokenSource


class SavedReports:
    """The savings and the prompt tokens that the agent has not received yet. Thread-safe."""

    def __init__(self, client: AgentClient) -> None:
        self._client = client
        self._lock = threading.Lock()
        self._unsent = SavedPrefill()
        self._sources: Counter[TokenSource] = Counter()
        self._reported_on: weakref.WeakSet[Connection] = weakref.WeakSet()  # a connection keeps its arena mapped

    def add(self, tokens: int, prefill_s: float) -> None:
        """Add a hit, whose ``prefill_s`` is infinite if it is unknown."""
        with self._lock:
            self._unsent += SavedPrefill.of(tokens, prefill_s)

    def add_prompt(self, sources: Mapping[TokenSource, int]) -> None:
        """Add a prompt's tokens by source."""
        with self._lock:
            self._sources.update(sources)

    def send(self) -> None:
        """Send the report. Call this also before a lookup or a load, which otherwise may count as unreported."""
        connection = self._client.live
        has_news = self._unsent.tokens or self._sources
        if connection is None or (connection in self._reported_on and not has_news):
            return
        with self._lock, contextlib.suppress(P2PKVError):  # the next call tries again
            sources = {source.value: tokens for source, tokens in self._sources.items()}
            connection.submit(ReportPrefill(0, {}, [], self._unsent, sources), lambda response: None)
            self._unsent = SavedPrefill()
            self._sources.clear()
            self._reported_on.add(connection)
