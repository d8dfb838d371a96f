"""Orders one publisher's KV event messages, detects gaps, and requests replays. Performs no I/O.

1. Each message is applied once, in sequence order.
2. A gap triggers one replay request, and newer messages are buffered meanwhile. If the replay cannot fill the gap, all
   state is discarded, because the missing messages may have removed blocks.
3. After a disconnect or a decreasing sequence number, the publisher is assumed to have lost its cache.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

HELD_MAX: Final = 10_000
"""Maximum number of live KV event messages that are buffered while a replay is in progress."""


class MessageSequencer:
    """Applies one publisher's KV event messages in sequence order, and requests a replay when messages are missing.

    Args:
        apply: callback invoked with the payload of each message.
        forget: callback that discards all state built from the applied messages.
        ask: callback that requests a replay starting at a given sequence number, or None if replay is unavailable. The
            caller must pass each replayed message to :meth:`replayed`, and then call :meth:`replay_ended`.
    """

    def __init__(
        self, apply: Callable[[bytes], None], forget: Callable[[], None], ask: Callable[[int], None] | None
    ) -> None:
        self._apply = apply
        self._forget = forget
        self._request_replay = ask
        self._last = -1  # last applied sequence number; -1 accepts any next number
        self._last_live = -1
        self._replay_from: int | None = None  # first sequence number of the replay in progress
        self._held: deque[tuple[int, bytes]] = deque(maxlen=HELD_MAX)
        self.gaps = 0

    def on_connected(self) -> None:
        """Handle a new connection to the KV event publisher. The publisher may have restarted, so discard all state and
        request a replay from sequence number 0.
        """
        self.on_disconnected()
        self._start_replay(0)

    def on_disconnected(self) -> None:
        """Handle a disconnect by discarding all applied and buffered messages."""
        self._forget()
        self._last = self._last_live = -1
        self._replay_from = None
        self._held.clear()

    def live(self, number: int, payload: bytes) -> None:
        """Handle a live message: apply it, or buffer it if there is a gap or a replay is in progress."""
        if number < self._last_live:
            self.on_connected()
        self._last_live = number
        if self._replay_from is not None:
            self._held.append((number, payload))
        elif self._last < 0 or number == self._last + 1:
            self._apply_next(number, payload)
        elif number > self._last:
            self.gaps += 1
            self._held.append((number, payload))
            self._start_replay(self._last + 1)

    def replayed(self, number: int, payload: bytes) -> None:
        """Apply a replayed message, unless it was already applied or no replay is in progress."""
        if self._replay_from is not None and number > self._last:
            self._apply_next(number, payload)

    def replay_ended(self) -> None:
        """Handle the end or timeout of a replay, and apply the live messages that were buffered during it."""
        if self._replay_from is None:
            return
        progressed, self._replay_from = self._last >= self._replay_from, None
        while self._held:
            number, payload = self._held[0]
            if progressed and 0 <= self._last < number - 1:  # a new gap opened during the replay
                self._start_replay(self._last + 1)
                return
            self._held.popleft()
            if number > self._last:
                self._apply_next(number, payload)

    def _start_replay(self, first: int) -> None:
        """Request a replay from sequence number ``first``, or give up on the gap if replay is unavailable."""
        self._replay_from = first
        if self._request_replay is None:
            self.replay_ended()
        else:
            self._request_replay(first)

    def _apply_next(self, number: int, payload: bytes) -> None:
        """Apply a KV event message. If earlier messages were lost and could not be replayed, discard all state
        first."""
        if 0 <= self._last < number - 1:
            self._forget()
        self._last = number
        self._apply(payload)
