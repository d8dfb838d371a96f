"""Fetches the blocks that this node has admitted in the background."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from p2pkv.agent.placement import Admission, Admitted
from p2pkv.fetch.plan import Source
from p2pkv.store.dram import DramStore

BATCH_SHARE: Final = 1 / 256
"""Fraction of the arena that is fetched before the checks are repeated."""
BATCH_BYTES_MIN: Final = 32 << 20

Fetch = Callable[[int, Sequence[bytes], float, Source | None], Awaitable[None]]
"""Fetches blocks at background priority, given their namespace, their hashes, a timeout in seconds and a source."""


class Intake:
    """The entrance for blocks that no engine is waiting for. Runs on the event loop thread."""

    def __init__(self, admission: Admission, store: DramStore, fetch: Fetch) -> None:
        self.admission = admission
        self._store = store
        self._fetch = fetch
        self._filling = asyncio.Lock()  # so that two batches do not count on the same free memory

    async def pull(self, admitted: Admitted, timeout_s: float, source: Source | None = None) -> int:
        """Fetch admitted blocks in batches, and return how many arrived. Without a source, the index supplies them."""
        until = time.monotonic() + timeout_s
        batch_bytes = max(BATCH_BYTES_MIN, int(BATCH_SHARE * self.admission.capacity_bytes))
        arrived = 0
        try:
            while admitted.started < len(admitted.hashes) and time.monotonic() < until:
                with contextlib.ExitStack() as turn:
                    if not admitted.room.arena_bytes:
                        async with asyncio.timeout(until - time.monotonic()):
                            await self._filling.acquire()
                        turn.callback(self._filling.release)
                    batch = self.admission.start_batch(admitted, batch_bytes)
                    if batch:
                        await self._fetch(admitted.namespace, batch, max(0.001, until - time.monotonic()), source)
                        arrived += self._store.present(admitted.namespace, batch).count(1)
        except TimeoutError:
            pass  # other pulls took all the time; the count tells the caller
        finally:
            self.admission.finish(admitted)
        return arrived
