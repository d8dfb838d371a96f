"""Data connections that no pull uses now: kept for the next one, and closed when none comes. On the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections import deque
from typing import Final

from p2pkv.wire.peer import CODEC, Release

RELEASE_NOW: Final = CODEC.encode(Release(0))
RELEASE_S: Final = 0.02
"""For so long, or twice as long, an owner goes on holding what it has sent. The next GET releases that as well as a
message of its own, which costs both sides as much as a small answer."""
IDLE_S: Final = 60.0
"""Then an unused connection is closed: an owner has room for some thousands, of all its readers."""
SURPLUS_S: Final = 5.0
"""The same of those beyond what is kept for a peer. They are what a burst of pulls needed, and the next burst will:
each one that is closed costs a handshake, and keeps its port for a minute (TIME_WAIT), of some 28,000."""
SURPLUS_MAX: Final = 1_024
"""Of all peers together."""


class IdleConnections:
    """``per_peer``: so many are kept for :data:`IDLE_S`."""

    def __init__(self, per_peer: int) -> None:
        self._per_peer = per_peer
        self._idle: dict[int, deque[tuple[socket.socket, float]]] = {}  # by node, with since when; the warmest last
        self._surplus = 0
        self._unreleased: dict[socket.socket, float] = {}  # whose last answer is still held, and since when
        self._releasing: asyncio.TimerHandle | None = None
        self._closing: asyncio.TimerHandle | None = None

    def has(self, node: int) -> bool:
        """Whether there is one to this node."""
        return bool(self._idle.get(node))

    def take(self, node: int) -> socket.socket | None:
        """The one that was used last; it is the caller's."""
        if not (idle := self._idle.get(node)):
            return None
        self._surplus -= len(idle) > self._per_peer
        sock, _ = idle.pop()
        self._unreleased.pop(sock, None)
        return sock

    def put(self, node: int, sock: socket.socket) -> None:
        """Keep one. Its owner lets go of the last answer when it is asked again, or told soon."""
        idle, now = self._idle.setdefault(node, deque()), time.monotonic()
        idle.append((sock, now))
        self._surplus += len(idle) > self._per_peer
        self._unreleased[sock] = now
        if self._surplus > SURPLUS_MAX:
            self._close_oldest(idle)
        if self._releasing is None:
            self._releasing = asyncio.get_running_loop().call_later(RELEASE_S, self._release)
        if self._closing is None:
            self._closing = asyncio.get_running_loop().call_later(SURPLUS_S, self._close_unused)

    def close_those_to(self, node: int) -> None:
        """The node has gone, or does not answer."""
        idle = self._idle.pop(node, None)
        while idle:
            self._close_oldest(idle)

    def close(self) -> None:
        """All of them."""
        for node in list(self._idle):
            self.close_those_to(node)
        for timer in (self._closing, self._releasing):
            if timer is not None:
                timer.cancel()

    def _close_oldest(self, idle: deque[tuple[socket.socket, float]]) -> None:
        self._surplus -= len(idle) > self._per_peer
        sock, _ = idle.popleft()
        self._unreleased.pop(sock, None)
        sock.close()  # which releases, too

    def _release(self) -> None:
        """Have owners let go of answers after which nothing was asked for a while."""
        now = time.monotonic()
        for sock in [sock for sock, since in self._unreleased.items() if now - since >= RELEASE_S]:
            del self._unreleased[sock]
            with contextlib.suppress(OSError):  # the owner has closed it, and let go
                sock.send(RELEASE_NOW, socket.MSG_NOSIGNAL)
        self._releasing = None
        if self._unreleased:
            self._releasing = asyncio.get_running_loop().call_later(RELEASE_S, self._release)

    def _close_unused(self) -> None:
        now = time.monotonic()
        for node, idle in list(self._idle.items()):
            while idle and now - idle[0][1] >= (SURPLUS_S if len(idle) > self._per_peer else IDLE_S):
                self._close_oldest(idle)
            if not idle:
                del self._idle[node]
        self._closing = asyncio.get_running_loop().call_later(SURPLUS_S, self._close_unused) if self._idle else None
