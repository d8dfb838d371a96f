"""Keeps the prefixes of waiting requests from being evicted. See ``docs/router.md``.

An agent learns of a request only when its engine is about to schedule it. Until then, and during a long prefill, the
prompt looks idle to the eviction policy.

The router renews the protection every ``RENEW_S``, so it follows a prompt that moves and survives an agent's restart.
It expires ``TTL_MS`` after the last renewal. It covers neither borrowed copies nor lower tiers.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Final, Protocol

from p2pkv.errors import P2PKVError
from p2pkv.gossip.tasks import Tasks
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.index.prefix import PrefixIndex
from p2pkv.wire.protect import KEY_BYTES_MAX, Protect

FIRST_S: Final = 0.5
"""Seconds of waiting after which a prefix is protected. Faster requests cause no messages."""
RENEW_S: Final = 2.0
TTL_MS: Final = 5_000
HOLDERS_MAX: Final = 3
"""Number of holders that are asked. The index does not show which of them have only borrowed the prompt."""
PROMPTS_PER_ENGINE: Final = 64
"""Number of prompts that are protected at once, per engine or rank. It bounds the rate of messages."""
PROMPTS_MIN: Final = 512
"""The limit in a small fleet."""

AwaitedKeys = Callable[[], Sequence[bytes] | None]
Read = Callable[[], Coroutine[object, None, None]]


class Holders(Protocol):
    """The agents that cache prompts."""

    @property
    def index(self) -> PrefixIndex:
        """The blocks that they hold."""

    def protect(self, slot: int, request: Protect) -> Awaitable[int | None]:
        """Return how many blocks the agent that has a slot of the index protects, or None if it cannot be asked.

        Raises:
            P2PKVError: the request failed.
        """


class Protections:
    """Renews the protection of each waiting request's prefix at its holders. Runs on the event loop thread.

    Args:
        engines: returns the current number of engines and ranks.

    Attributes:
        failures: the number of renewals that failed or were skipped, and of requests that could not be looked up.
    """

    def __init__(
        self, holders: Holders, engines: Callable[[], int], on_problem: Callable[[str], None] = lambda text: None
    ) -> None:
        self.failures = 0
        self._holders = holders
        self._engines = engines
        self._prompts = 0
        self._confirmed: set[object] = set()
        self._tasks = Tasks()  # at most two per request in the router
        self._on_problem = on_problem

    @property
    def active(self) -> int:
        """The number of requests for which an agent protected blocks at the last renewal."""
        return len(self._confirmed)

    def start(self, awaited_keys: AwaitedKeys, read: Read | None = None, prompts: int = 1) -> asyncio.Task[None]:
        """Protect a request's prompts until the returned task is cancelled, or ``awaited_keys`` returns None.

        Args:
            awaited_keys: returns the packed index keys of each prompt, KV cache group and shard.
            read: completes those keys. It runs only if the request waits, and the known keys are protected meanwhile.
        """
        return self._tasks.start(self._run(awaited_keys, read, prompts), "protect")

    def on_failure(self, cause: str, *, report: bool = True) -> None:
        """Count that a waiting request is not fully protected."""
        self.failures += 1
        if report:
            self._on_problem(f"a waiting request's prefix is not protected from eviction: {cause}")

    async def _run(self, awaited_keys: AwaitedKeys, read: Read | None, prompts: int) -> None:
        await asyncio.sleep(FIRST_S)
        while awaited_keys() is not None:
            if self._prompts + prompts <= (limit := max(PROMPTS_MIN, PROMPTS_PER_ENGINE * self._engines())):
                await self._renew(awaited_keys, read, prompts)
                return
            self.on_failure(f"more than {limit} prompts are waiting")
            await asyncio.sleep(RENEW_S)

    async def _renew(self, awaited_keys: AwaitedKeys, read: Read | None, prompts: int) -> None:
        owner, reading = object(), self._tasks.start(read(), "read waiting prompts") if read else None

        async def pause() -> None:
            await (asyncio.wait([reading], timeout=RENEW_S) if reading else asyncio.sleep(RENEW_S))

        self._prompts += prompts
        try:
            while (groups := awaited_keys()) is not None:
                if reading is not None and reading.done():
                    reading = None
                requests = [Protect(keys[:KEY_BYTES_MAX], TTL_MS) for keys in groups]
                sends = [self._send(owner, slot, each) for each in requests for slot in self._deepest(each.keys)]
                if not any(await asyncio.gather(*sends, pause())):
                    self._confirmed.discard(owner)
        finally:
            self._prompts -= prompts
            self._confirmed.discard(owner)
            if reading is not None:
                reading.cancel()

    def _deepest(self, keys: bytes) -> list[int]:
        """Return the slots of the nodes that may own a prompt, without those that share only its beginning."""
        rows = heapq.nlargest(HOLDERS_MAX, self._holders.index.match(keys, infer=True), key=lambda row: row.depth)
        return [row.node for row in rows if 2 * row.depth >= rows[0].depth]

    async def _send(self, owner: object, slot: int, request: Protect) -> int:
        try:
            blocks = await self._holders.protect(slot, request)
        except P2PKVError as error:
            self.on_failure(error.message)
            return 0
        if blocks is None:
            return 0
        if blocks < len(request.keys) // KEY_BYTES:
            self.on_failure("an agent has reached its limit of protected blocks")
        if blocks:
            self._confirmed.add(owner)
        return blocks
