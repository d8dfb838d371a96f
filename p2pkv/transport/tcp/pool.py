"""Pool idle TCP data connections for reuse, and close them after a timeout. Runs on the event loop."""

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
"""Typical time in seconds that a pooled connection stays idle before a RELEASE message is sent to unpin the KV blocks
last read over it.

The actual delay varies by half this value. The next GET request on the connection unpins those blocks implicitly, so
waiting often saves the message. Sending and handling a RELEASE costs about as much as a small GET response.
"""
IDLE_S: Final = 60.0
"""Idle timeout in seconds of a pooled data connection.

Idle connections are closed because a node accepts only a few thousand incoming data connections in total.
"""
SURPLUS_S: Final = 5.0
"""Idle timeout in seconds of connections that exceed the per-peer pool size.

These connections are kept briefly for the next burst of requests. Closing a connection costs a new handshake later, and
holds one of about 28,000 ephemeral ports in TIME_WAIT for a minute.
"""
SURPLUS_MAX: Final = 1_024
"""Maximum number of idle connections beyond the per-peer pool size, across all peers."""


class IdleConnections:
    """A pool of idle TCP data connections. It keeps up to ``per_peer`` connections to each peer open until an idle
    timeout (:data:`IDLE_S`) expires.
    """

    def __init__(self, per_peer: int) -> None:
        self._per_peer = per_peer
        self._idle: dict[int, deque[tuple[socket.socket, float]]] = {}  # node -> (socket, idle since), newest last
        self._surplus = 0
        self._unreleased: dict[socket.socket, float] = {}  # sockets whose lease is not released -> idle since
        self._releasing: asyncio.TimerHandle | None = None
        self._closing: asyncio.TimerHandle | None = None

    def has(self, node: int) -> bool:
        """Return whether the pool has an idle connection to the node."""
        return bool(self._idle.get(node))

    def take(self, node: int) -> socket.socket | None:
        """Remove and return the most recently used connection to the node, or None. The caller then owns it."""
        if not (idle := self._idle.get(node)):
            return None
        self._surplus -= len(idle) > self._per_peer
        sock, _ = idle.pop()
        self._unreleased.pop(sock, None)
        return sock

    def put(self, node: int, sock: socket.socket) -> None:
        """Return a TCP data connection to the pool.

        The KV blocks last read over the connection remain pinned on the peer. They are unpinned by the next GET request
        on the connection, or by a RELEASE message that the pool sends after a short delay.
        """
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

    def release(self, sock: socket.socket) -> None:
        """Send RELEASE now, if the connection is in the pool and still holds a lease."""
        if self._unreleased.pop(sock, None) is not None:
            with contextlib.suppress(OSError):  # the owner has closed the connection, which released the lease
                sock.send(RELEASE_NOW, socket.MSG_NOSIGNAL)

    def close_node(self, node: int) -> None:
        """Close all idle connections to a node."""
        idle = self._idle.pop(node, None)
        while idle:
            self._close_oldest(idle)

    def close(self) -> None:
        """Close all idle connections and cancel the pool's timers."""
        for node in list(self._idle):
            self.close_node(node)
        for timer in (self._closing, self._releasing):
            if timer is not None:
                timer.cancel()

    def _close_oldest(self, idle: deque[tuple[socket.socket, float]]) -> None:
        self._surplus -= len(idle) > self._per_peer
        sock, _ = idle.popleft()
        self._unreleased.pop(sock, None)
        sock.close()  # closing also releases the lease

    def _release(self) -> None:
        """Send RELEASE on connections that have been idle for a while, so that the owners unpin their blocks."""
        latest = time.monotonic() - RELEASE_S / 2  # one wakeup covers all streams of a pull, even if it comes early
        for sock in [sock for sock, since in self._unreleased.items() if since <= latest]:
            self.release(sock)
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
