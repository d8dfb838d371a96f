"""Buffers engines' prefix lookups until ``p2pkv record`` fetches them as a trace."""

from __future__ import annotations

import secrets
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.agent.ops.types import Recorded, RecordedRequest, RecordRequest
from p2pkv.errors import InvalidArgument

WAITING_BLOCKS_MAX: Final = 1 << 18
"""Maximum number of block hashes buffered per trace recording (about 20 MB). Further lookups are dropped and counted.
"""
RESPONSE_BLOCKS: Final = 1 << 14
"""Target number of block hashes per trace recording response. A response can exceed the target, because a recorded
lookup is never split.
"""
RECORDINGS_MAX: Final = 4
IDLE_TIMEOUT_S: Final = 60.0
"""A trace recording expires if its client does not poll it for this many seconds."""


class _Recording:
    def __init__(self, now: float) -> None:
        self.began = self.fetched_at = now
        self.waiting: deque[tuple[float, int, Sequence[bytes]]] = deque()
        self.waiting_blocks = 0
        self.left_out = 0


class Recordings:
    """Manages the active recordings of engines' prefix lookups. Runs on the event loop thread, and adds no overhead
    when no recording is active.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._recordings: dict[str, _Recording] = {}

    def on_lookup(self, namespace: int, chain: Sequence[bytes]) -> None:
        """Append an engine's prefix lookup to every active recording."""
        if not self._recordings:
            return
        now = self._clock()
        for recording in self._recordings.values():
            if recording.waiting_blocks + len(chain) > WAITING_BLOCKS_MAX:
                recording.left_out += 1
                continue
            recording.waiting.append((now, namespace, chain))
            recording.waiting_blocks += len(chain)

    def fetch(self, request: RecordRequest) -> Recorded:
        """Start a trace recording, or return the prefix lookups that an existing recording has buffered since the
        previous call.

        Raises:
            InvalidArgument: the recording does not exist, or too many recordings are active.
        """
        name = request.recording or self._begin()
        recording = self._recordings.get(name)
        if recording is None:
            hint = f"A recording ends after {IDLE_TIMEOUT_S:.0f} s without a fetch, or when the agent stops."
            raise InvalidArgument("there is no such trace recording", hint=hint)
        recording.fetched_at = self._clock()
        requests, blocks = list[RecordedRequest](), 0
        while recording.waiting and blocks < RESPONSE_BLOCKS:
            at, namespace, chain = recording.waiting.popleft()
            blocks += len(chain)
            requests.append(RecordedRequest(int((at - recording.began) * 1e3), f"{namespace:016x}", list(chain)))
        recording.waiting_blocks -= blocks
        if request.stop and not recording.waiting:
            del self._recordings[name]
        return Recorded(name, requests, bool(recording.waiting), recording.left_out)

    def _begin(self) -> str:
        if len(self._recordings) >= RECORDINGS_MAX:
            hint = "Wait until another recording has ended."
            raise InvalidArgument(
                "cannot start a trace recording: too many are active", limit=RECORDINGS_MAX, hint=hint
            )
        name = secrets.token_hex(8)
        self._recordings[name] = _Recording(self._clock())
        return name

    def tick(self) -> None:
        """Remove expired recordings. Call this periodically."""
        now = self._clock()
        for name in [name for name, each in self._recordings.items() if now - each.fetched_at > IDLE_TIMEOUT_S]:
            del self._recordings[name]
