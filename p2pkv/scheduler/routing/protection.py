"""Keeps the prefixes of waiting requests from being evicted. See ``docs/router-queue.md``.

An agent learns of a request only when its engine is about to schedule it. Until then, and during a long prefill, the
prompt looks idle to the eviction policy.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol

from p2pkv.errors import P2PKVError
from p2pkv.gossip.tasks import Tasks
from p2pkv.index.prefix import PrefixIndex
from p2pkv.wire.protect import KEY_BYTES_MAX, Protect

FIRST_S: Final = 0.5
"""Seconds of waiting after which a prefix is protected. Faster requests cause no messages."""
RENEW_S: Final = 2.0
TTL_MS: Final = 5_000
HOLDERS_MAX: Final = 3
"""Number of holders that are asked. The index does not show which of them have only borrowed the prompt."""
REQUESTS_MAX: Final = 512
"""Number of requests that are protected at once. It bounds the rate of messages."""


class Holders(Protocol):
    """The agents that cache prompts."""

    @property
    def index(self) -> PrefixIndex:
        """The blocks that they hold."""

    def protect(self, slot: int, request: Protect) -> Awaitable[None]:
        """Send a request to the agent that has a slot of the index. Raise P2PKVError if that fails."""


class Protections:
    """Renews the protection of each waiting request's prefix at its holders. Runs on the event loop thread.

    Attributes:
        active: the number of requests that are being protected.
        failures: the number of renewals that failed, or that were skipped because too many requests were waiting.
    """

    def __init__(self, holders: Holders, on_problem: Callable[[str], None] = lambda text: None) -> None:
        self.active = 0
        self.failures = 0
        self._holders = holders
        self._tasks = Tasks()  # at most one per request in the router
        self._on_problem = on_problem

    def start(self, awaited_keys: Callable[[], Sequence[bytes]]) -> asyncio.Task[None]:
        """Protect a request's prompt until the returned task is cancelled, or ``awaited_keys`` returns nothing.

        ``awaited_keys`` returns the packed index keys of each KV cache group and shard.
        """
        return self._tasks.start(self._run(awaited_keys), "protect")

    async def _run(self, awaited_keys: Callable[[], Sequence[bytes]]) -> None:
        await asyncio.sleep(FIRST_S)
        while self.active >= REQUESTS_MAX and awaited_keys():
            self._on_failure(f"more than {REQUESTS_MAX} requests are waiting")
            await asyncio.sleep(RENEW_S)
        self.active += 1
        try:
            while groups := awaited_keys():
                requests = [Protect(keys[:KEY_BYTES_MAX], TTL_MS) for keys in groups]
                sends = [self._send(slot, each) for each in requests for slot in self._deepest(each.keys)]
                await asyncio.gather(*sends, asyncio.sleep(RENEW_S))
        finally:
            self.active -= 1

    def _deepest(self, keys: bytes) -> list[int]:
        """Return the slots of the nodes that may own a prompt, without those that share only its beginning."""
        rows = heapq.nlargest(HOLDERS_MAX, self._holders.index.match(keys, infer=True), key=lambda row: row.depth)
        return [row.node for row in rows if 2 * row.depth >= rows[0].depth]

    async def _send(self, slot: int, request: Protect) -> None:
        try:
            await self._holders.protect(slot, request)
        except P2PKVError as error:
            self._on_failure(error.message)

    def _on_failure(self, cause: str) -> None:
        self.failures += 1
        self._on_problem(f"a waiting request's prefix is not protected from eviction: {cause}")
