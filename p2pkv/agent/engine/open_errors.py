"""Track the caches and old clients that the agent rejected. The engine keeps serving, but without the cache."""

from __future__ import annotations

import logging

from p2pkv.errors import P2PKVError
from p2pkv.gossip.limited_log import LimitedLog

log = logging.getLogger(__name__)


class OpenErrors:
    """Counts these rejections, and keeps the latest error for ``p2pkv status``.

    Each cause is logged at most once a minute.
    """

    def __init__(self) -> None:
        self.count = 0
        self.problem = ""
        self.hint = ""
        self._log = LimitedLog(log)

    def add(self, engine: str, error: P2PKVError) -> None:
        """Record that an engine cannot use the cache. ``engine`` describes it, as the subject of a sentence."""
        self.count += 1
        self.problem = f"{engine} cannot use the cache: {error.problem}"
        self.hint = error.hint
        self._log.emit(error.message, engine, f"{self.problem}. {self.hint}".strip(), logging.WARNING)
