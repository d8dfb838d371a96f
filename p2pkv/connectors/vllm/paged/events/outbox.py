"""Passes events from a background thread into vLLM's stream, in order.

vLLM collects events only after a step, but an idle engine's node still gains and loses blocks. Such events go straight
to vLLM's publisher. Forcing a step instead would delay a pause, and involve the other data-parallel ranks.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Any, Final

NUMBERS_MAX: Final = 1 << 19
"""The number of token IDs and hashes that fills the outbox. Eight replicas prefill about that many in a second."""


class Outbox:
    """The events that the next step takes. ``publish`` hands events to vLLM's publisher, from any thread."""

    def __init__(self, publish: Callable[[list[Any]], None]) -> None:
        self._publish = publish
        self._lock = threading.Lock()
        self._events: list[Any] = []
        self._numbers = 0
        self._is_idle = False
        self.resets = 0
        """The number of times that vLLM has told routers to forget the blocks of all tiers."""

    # --- on the scheduler's thread

    def on_step(self, *, was_reset: bool) -> None:
        """Record that vLLM is assembling a step's events, which later ones must not overtake."""
        with self._lock:
            self._is_idle = False
            if was_reset:
                self.resets += 1
                self._take()

    def take(self) -> list[Any]:
        """Remove and return the waiting events."""
        with self._lock:
            return self._take()

    def on_idle(self) -> None:
        """Record that vLLM has published the events that it took, and may not step again."""
        self._is_idle = True

    # --- on the background thread

    @property
    def is_full(self) -> bool:
        """Whether the caller must wait before it adds further events."""
        return self._numbers >= NUMBERS_MAX

    def add(self, events: Sequence[Any], resets: int) -> None:
        """Queue events, unless another reset has followed the first ``resets``. Publish all if the engine is idle."""
        numbers = sum(len(event.block_hashes) + len(getattr(event, "token_ids", ())) for event in events)
        with self._lock:
            if resets == self.resets:
                self._events += events
                self._numbers += numbers
            if self._is_idle and self._events:
                self._publish(self._take())

    def _take(self) -> list[Any]:
        events = self._events
        self._events = []
        self._numbers = 0
        return events
