"""Bring missing blocks into the local store: find holders, pull from several at once, publish what is proven.

* Who is asked for what, and who takes over from whom, is decided by :mod:`.schedule`; :mod:`.one_fetch` does it.
* Single flight: however many callers want a block, it is pulled once; the others get the same bytes.
* A block's destination is a reserved slot of the local store. It is committed (and so becomes visible here and to
  peers) only when the transport has proven its bytes; otherwise the slot is given back, or quarantined while a
  given-up transfer may still write into it.
* What is in flight is bounded; requests take turns (:mod:`.admission`). What is brought ahead of need gives way to what
  is waited for, and stops doing so for what somebody begins to wait for.
* Every block asked for is reported exactly once, by the deadline.

Knows the store only through :class:`Landing`, and the cell only through ``holders``.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.transport.fetches import Fetches
from p2pkv.transport.landing import Fetched, OnFetched, P
from p2pkv.transport.one_fetch import OneFetch

log = logging.getLogger(__name__)

TRY_S: Final = 10.0
"""For a block that is pulled only to see: on a slow link it takes seconds."""


def _nobody_waits(fetched: Fetched) -> None:
    """Of what is pulled to see."""


class Fetcher(Fetches[P]):
    """Begins and ends fetches. Runs on the event loop's thread."""

    def fetch(
        self,
        namespace: int,
        hashes: Sequence[bytes],
        deadline_s: float,
        on_fetched: OnFetched,
        *,
        positions: Sequence[int] | None = None,
        places: Sequence[int] = (),
        background: bool = False,
        until: Callable[[int], float] | None = None,
    ) -> asyncio.Future[None]:
        """Begin to fetch blocks that are not here; the future is done when every one has been reported and nothing that
        this call began is under way any more. ``on_fetched`` may be called before this returns.

        The future belongs to the fetcher: wait for it (:func:`ended`), and end the fetch early by :meth:`cancel` alone,
        because a slot that bytes are on their way to must not be given back. It has a deadline of its own.

        ``positions``: of the hashes that are wanted, ascending; None: all. ``places``: by position, an address where
        the bytes are wanted, too. ``background``: whoever needs blocks now comes first. ``until``: by position, in
        ``time.monotonic``'s time: if the first block that is still missing is not here by then, it and all behind it
        are given up (RECOMPUTE), because whoever wants them is quicker without. Asked again each time that it comes
        near, so it may move.
        """
        fetch = OneFetch(
            self,
            namespace,
            hashes,
            range(len(hashes)) if positions is None else positions,
            time.monotonic() + deadline_s,
            on_fetched,
            places=places,
            background=background,
            until=until,
        )
        fetch.begin()
        self._fetches[fetch.over] = fetch
        fetch.over.add_done_callback(self._ended)
        return fetch.over

    def try_one(self, namespace: int, key: bytes) -> None:
        """Pull one block in the background, to see how its holders are by now."""
        self.fetch(namespace, [key], TRY_S, _nobody_waits, background=True)

    def cancel(self, fetching: asyncio.Future[None]) -> None:
        """Nobody wants what this call of :meth:`fetch` was for: what is under way is called off, and it ends soon. What
        has landed stays; who else waits for the rest fetches it."""
        fetch = self._fetches.get(fetching)
        if fetch is not None:
            fetch.cancel()

    def _ended(self, fetching: asyncio.Future[None]) -> None:
        self._fetches.pop(fetching, None)
        if not fetching.cancelled() and (error := fetching.exception()) is not None:
            log.error("a fetch failed: %r", error, exc_info=error)

    async def stop(self) -> None:
        """Call everything off, and wait until that is done."""
        for fetch in list(self._fetches.values()):
            fetch.cancel()
        if self._fetches:
            await asyncio.wait(list(self._fetches))


async def ended(fetching: asyncio.Future[None]) -> None:
    """Wait until a fetch has ended, whatever came of it. Whoever is cancelled here leaves it as it is."""
    if not fetching.done():
        waiting = asyncio.get_running_loop().create_future()
        fetching.add_done_callback(lambda _: None if waiting.done() else waiting.set_result(None))
        await waiting
