"""Track OPEN requests that the agent rejected. The affected engine keeps serving, but without the cache."""

from __future__ import annotations

import logging

from p2pkv.errors import P2PKVError
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.types import Layout

log = logging.getLogger(__name__)


class OpenErrors:
    """Counts rejected OPEN requests, and keeps the latest error for ``p2pkv status``.

    Each cause is logged at most once a minute.
    """

    def __init__(self) -> None:
        self.count = 0
        self.problem = ""
        self.hint = ""
        self._log = LimitedLog(log)

    def add(self, layout: Layout, error: P2PKVError) -> None:
        """Record that an engine could not open the cache for ``layout``."""
        self.count += 1
        self.problem = f"an engine of {layout.model} cannot use the cache: {error.problem}"
        self.hint = error.hint
        self._log.emit(error.message, layout.model, f"{self.problem}. {self.hint}".strip(), logging.WARNING)
