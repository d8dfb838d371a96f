"""A minimal engine whose reports of expiring pages a test sends itself."""

from __future__ import annotations

import time
from array import array
from collections.abc import Sequence

from p2pkv.wire.engine import Matched, MatchKeys, Ok
from p2pkv.wire.pages import ExpirePages, PagesExpired, UpdatePages
from tests.cluster.agents import eventually
from tests.cluster.blocks import new_keys
from tests.pages.engine import LAYOUT, PATIENCE_S, Engine


class LateEngine(Engine):
    """With ``is_short``, its first report makes the agent's memory short. Methods return once the agent has acted."""

    def __init__(self, socket: str, *, is_short: bool = True, **options):
        super().__init__(socket, save=True, **options)
        eventually(lambda: self.pool.connection, PATIENCE_S)
        self.report(reporting=is_short)

    def request(self, message, kind):
        return self.pool.connection.request(message, kind, deadline=time.monotonic() + PATIENCE_S)

    def report(self, expiring=(), *, renewed=(), reporting: bool = True) -> bool:
        """Send a report, and return whether memory is short."""
        message = ExpirePages(reporting, array("I", expiring).tobytes(), array("I", renewed).tobytes())
        return self.request(message, PagesExpired).is_short

    def crash(self) -> None:
        """Disconnect without reporting that the pages are empty."""
        self.pool._reconnect.close()

    def flush(self) -> None:
        self.request(UpdatePages.of([], flush_ms=10_000), Ok)

    def look_up(self, keys: list[bytes], own_hit: Sequence[bytes] = ()) -> Matched:
        message = MatchKeys(LAYOUT.namespace, keys, detail=False, before=list(own_hit), first=len(own_hit))
        return self.request(message, Matched)

    def prefill(self, pages, keys: list[bytes] | None = None) -> list[bytes]:
        """Fill pages with a prompt, by default a new one, and return its keys."""
        keys = keys or new_keys(len(pages))
        self.compute(keys, pages)
        # The publisher sends one update at a time, so it takes the second only after the response to the first.
        eventually(lambda: not self.pool._unpublished, PATIENCE_S)
        self.pool.record_hit(1, 0.0)
        eventually(lambda: not self.pool._hit_tokens, PATIENCE_S)
        return keys
