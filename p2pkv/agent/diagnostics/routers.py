"""Collects the problems that routers report about themselves, for inclusion in an agent's status.

Routers respond to the EXAMINE diagnostic request in the same way as agents.
"""

from __future__ import annotations

import asyncio
import math
import time
from typing import Final

from p2pkv.agent.diagnostics.node import CLUSTER
from p2pkv.errors import P2PKVError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.views import PeerView
from p2pkv.monitor.examiner import name_of
from p2pkv.monitor.findings import WARNING, Finding
from p2pkv.wire.peer import OBSERVER, Examine, Examined

TIMEOUT_S: Final = 1.0
"""Timeout in seconds for a router query. It applies separately to connecting and to waiting for the response."""
CACHE_S: Final = 1.0
"""Time in seconds for which routers' diagnostic responses are cached, so that frequent status requests cause no extra
traffic.
"""
ROUTERS_MAX: Final = 64
"""Maximum number of routers queried per status request. The limit does not apply to ``p2pkv doctor --cluster``."""


class RouterFindings:
    """Collects diagnostic findings from the cell's routers on demand. Runs on the event loop thread."""

    def __init__(self, network: PeerNetwork) -> None:
        self._network = network
        self._lock = asyncio.Lock()
        self._cached: list[Finding] = []
        self._cached_at = -math.inf

    async def now(self) -> list[Finding]:
        """Return the diagnostic findings reported by the routers, each prefixed with the router's name."""
        async with self._lock:
            if time.monotonic() - self._cached_at > CACHE_S:
                routers = self._network.live_with(OBSERVER)
                answers = await asyncio.gather(*map(self._query, routers[:ROUTERS_MAX]))
                self._cached = [finding for answer in answers for finding in answer]
                self._cached_at = time.monotonic()
            return self._cached

    async def _query(self, router: PeerView) -> list[Finding]:
        try:
            answer = await self._network.call(int(router.node), Examine(), Examined, TIMEOUT_S)
        except P2PKVError as error:
            text = f"{name_of(router)} did not report its state: {error.problem}"
            return [Finding("router-degraded", WARNING, text, CLUSTER)]
        return [Finding(each.name, WARNING, f"{name_of(router)}: {each.text}", each.todo) for each in answer.ailments]
