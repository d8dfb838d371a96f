"""Tracks the order of an agent's block requests to each source, across all of its fetches."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Protocol

from p2pkv.fetch.plan import Source


class Queued(Protocol):
    """A block request, with the time from which its stall timeout counts."""

    progress_at: float


class SourceQueues:
    """The block requests in flight to each source, oldest first. Runs on the event loop thread."""

    def __init__(self) -> None:
        self._queues: dict[Source, dict[Queued, Hashable]] = {}  # each request with its fetch

    def add(self, source: Source, request: Queued, fetch: Hashable) -> bool:
        """Append a request, and return whether others are ahead of it."""
        queue = self._queues.setdefault(source, {})
        queue[request] = fetch
        return len(queue) > 1

    def remove(self, source: Source, request: Queued) -> None:
        """Remove a request that has ended."""
        queue = self._queues[source]
        del queue[request]
        if not queue:
            del self._queues[source]

    def other_readers(self, source: Source, fetch: Hashable) -> int:
        """Return the number of fetches besides ``fetch`` that have requests in flight to a source."""
        readers = set(self._queues.get(source, {}).values())
        return len(readers - {fetch})

    def on_progress(self, source: Source, request: Queued, now: float) -> None:
        """Restart the stall timeout of a request and of all later ones, which may only be waiting for their turn.

        Earlier requests keep their timeouts, so other traffic does not hide a dead connection or a hung drive.
        """
        for later in reversed(self._queues.get(source, {})):
            later.progress_at = now
            if later is request:
                return
