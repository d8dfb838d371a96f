"""Tracks the peers that RDMA cannot reach, and tests the path to each of them in the background.

An active port at both ends does not prove a path: the nodes may be on different fabrics, or a switch may drop their
packets. Pulls from such a peer use TCP until a test read succeeds.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from typing import Final

from p2pkv.errors import P2PKVError
from p2pkv.gossip.limited_log import LimitedLog

log = logging.getLogger(__name__)

RETRY_S: Final = 1.0
RETRY_MAX_S: Final = 30.0
STABLE_S: Final = 120.0
"""Seconds after a recovery until the backoff is reset. A path may pass the test read and still fail under load."""
TESTS_MAX: Final = 8
"""Maximum number of concurrent test reads. Each makes the NIXL processes at both ends poll."""


class TcpFallback:
    """The peers whose pulls use TCP because NIXL failed. Holds at most one entry and one task for each live peer.

    Args:
        connect: connects to a peer's NIXL process and reads from it, or raises :class:`P2PKVError`.
        on_change: callback invoked with a peer whose pulls have moved to TCP or back.
    """

    def __init__(
        self,
        *,
        connect: Callable[[int], Awaitable[object]],
        is_alive: Callable[[int], bool],
        label: Callable[[int], str],
        on_change: Callable[[int], None],
    ) -> None:
        self._connect = connect
        self._is_alive = is_alive
        self._label = label
        self._on_change = on_change
        self.causes: dict[int, str] = {}
        """The peers that are on TCP, each with the failure that moved it there."""
        self.total = 0
        self._backoff_s: dict[int, float] = {}
        self._retries: dict[int, asyncio.Task[None]] = {}
        self._tests = asyncio.Semaphore(TESTS_MAX)
        self._log = LimitedLog(log)

    def on_failure(self, node: int, cause: str) -> None:
        """Move a peer's pulls to TCP, and start retrying NIXL."""
        if node in self.causes or not self._is_alive(node):
            return
        self.causes[node] = cause
        self.total += 1
        label = self._label(node)
        text = f"cannot read from node {label} over RDMA ({cause}); pulls from it use TCP, and RDMA is retried"
        self._log.emit("failed", label, text, logging.WARNING)
        if (earlier := self._retries.get(node)) is not None:
            earlier.cancel()
        self._retries[node] = asyncio.get_running_loop().create_task(self._retry(node))
        self._on_change(node)

    def forget(self, node: int) -> None:
        """Drop a peer's state, and stop retrying."""
        self.causes.pop(node, None)
        self._backoff_s.pop(node, None)
        if (task := self._retries.pop(node, None)) is not None:
            task.cancel()

    async def stop(self) -> None:
        """Cancel all retries."""
        for task in self._retries.values():
            task.cancel()
        await asyncio.gather(*self._retries.values(), return_exceptions=True)

    async def _retry(self, node: int) -> None:
        label = self._label(node)
        while True:
            backoff_s = self._backoff_s.get(node, RETRY_S)
            self._backoff_s[node] = min(2 * backoff_s, RETRY_MAX_S)
            await asyncio.sleep(backoff_s * random.uniform(0.75, 1.0))
            try:
                async with self._tests:
                    await self._connect(node)
                break
            except P2PKVError as error:
                log.debug("node %s is still unreachable over RDMA: %s", label, error)
        del self.causes[node]
        self._log.emit("recovered", label, f"pulls from node {label} use RDMA again", logging.INFO)
        self._on_change(node)
        await asyncio.sleep(STABLE_S)
        del self._backoff_s[node], self._retries[node]
