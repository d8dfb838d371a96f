"""Reports the offloading tier's savings to the agent. Runs on the scheduler thread, and never blocks."""

from __future__ import annotations

import contextlib
import weakref

from p2pkv.client import AgentClient
from p2pkv.client.connection import Connection
from p2pkv.errors import P2PKVError
from p2pkv.wire.engine import PREFILL_REPORTS, ReportPrefill
from p2pkv.wire.saved import SavedPrefill


class SavedReports:
    """The savings that the agent has not received yet."""

    def __init__(self, client: AgentClient) -> None:
        self._client = client
        self._unsent = SavedPrefill()
        self._reported_on: weakref.WeakSet[Connection] = weakref.WeakSet()  # a connection keeps its arena mapped

    def add(self, tokens: int, prefill_s: float) -> None:
        """Add a hit, whose ``prefill_s`` is infinite if it is unknown."""
        self._unsent += SavedPrefill.of(tokens, prefill_s)

    def send(self) -> None:
        """Send the savings. Call this also before a load, which the agent otherwise may count as unconfirmed."""
        connection = self._client.live
        if connection is None or (connection in self._reported_on and not self._unsent.tokens):
            return
        with contextlib.suppress(P2PKVError):  # the next call tries again
            if PREFILL_REPORTS in connection.ready.features:
                connection.submit(ReportPrefill(0, {}, [], self._unsent), lambda response: None)
            self._unsent = SavedPrefill()
            self._reported_on.add(connection)
