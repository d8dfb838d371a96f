"""The agent's connection to an engine worker process. The worker receives copy commands on a socket, and may write to
the arena until that socket closes.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import socket
import time
from collections.abc import Callable
from typing import Final

from p2pkv.agent.framing import EngineWire
from p2pkv.errors import RemoteProtocolError
from p2pkv.wire.frame import Frame
from p2pkv.wire.pages import WORKER_CODEC, PagesSaved, SavePages, ServePages, WorkerPages

log = logging.getLogger(__name__)

SETTLE_S: Final = 5.0
"""Grace period in seconds before a disconnected worker's pending copies are considered finished. The worker's socket
may close before the GPU completes its last copy.
"""
ORDERS_MAX: Final = 256
"""Maximum number of pending copy commands per engine worker. Background saves have at most two commands pending, and
so has each load request or peer that reads the worker's GPU pages.
"""
STALLED_S: Final = 2.0
"""Time in seconds that an engine worker may spend on one copy command before it is considered stalled.

A stalled worker is sent no more commands. The destination arena slots of an unfinished command cannot be reused, so
further commands would tie up more of the arena.
"""


class PendingCopy:
    """A copy command that all workers of an engine execute, each for its own shard.

    Attributes:
        on_done: callback invoked once no worker can write to the destination slots any more.
        pending: the number of workers that may still write to them.
        failed: whether any worker has disconnected without confirming its copy.
    """

    def __init__(self, workers: int, on_done: Callable[[], None]) -> None:
        self.on_done = on_done
        self.pending = workers
        self.failed = False

    def finish(self, copied: bool) -> None:
        """Record the outcome of one worker."""
        self.failed |= not copied
        self.pending -= 1
        if not self.pending:
            self.on_done()


class WorkerConnection:
    """The connection to one engine worker process. The constructor takes ownership of the socket, and sends the arena's
    file descriptor to the worker.

    Raises:
        OSError: the worker has disconnected.
    """

    def __init__(
        self, pages: WorkerPages, sock: socket.socket, arena_fd: int, on_gone: Callable[[WorkerConnection], None]
    ) -> None:
        self.pages = pages
        self._page_bytes = [sum(part.length for part in parts) for parts in pages.groups]
        self._on_gone = on_gone
        self._ids = itertools.count()
        self._saves: dict[int, PendingCopy] = {}
        self._order_started_at = 0.0  # a worker executes one order at a time
        sock.setblocking(False)
        self._wire = EngineWire(sock, on_frame=self._on_frame, on_end=self._on_end, on_bad_frame=lambda error: None)
        self._wire.send_fds(b"\0", [arena_fd])
        self._wire.start()
        self.close, self.is_connected = self._wire.close, self._wire.is_connected

    @property
    def busy(self) -> bool:
        """Whether the engine worker is stalled or has too many pending copy commands to accept another one."""
        if not self._saves:
            return False
        return len(self._saves) >= ORDERS_MAX or time.monotonic() - self._order_started_at > STALLED_S

    def page_bytes(self, group: int) -> int:
        """Return the size in bytes of this worker rank's shard of one GPU page in the given KV-cache group."""
        return self._page_bytes[group] if group < len(self._page_bytes) else 0

    def save(self, order: SavePages, copy: PendingCopy) -> None:
        """Send the engine worker a command to copy GPU pages into the arena, and report its outcome to ``copy``."""
        order_id = next(self._ids) & 0xFFFFFFFF
        if not self._saves:
            self._order_started_at = time.monotonic()
        self._saves[order_id] = copy
        self._wire.send(WORKER_CODEC.encode(order, order_id))

    def serve(self, seconds: float) -> None:
        """Tell the engine worker to serve peers' reads of its GPU pages for the given number of seconds."""
        self._wire.send(WORKER_CODEC.encode(ServePages(int(seconds * 1000))))

    def _on_frame(self, frame: Frame) -> None:
        if not isinstance(WORKER_CODEC.decode(frame), PagesSaved) or frame.request_id not in self._saves:
            raise RemoteProtocolError("the engine worker's response matches no pending request")
        self._order_started_at = time.monotonic()
        self._saves.pop(frame.request_id).finish(True)

    def _on_end(self, reason: str) -> None:
        self._wire.close()
        self._on_gone(self)
        if reason:  # the worker may still execute its orders, so their slots stay in quarantine
            log.warning("engine worker %s was disconnected: %s", self.pages.name, reason)
            return
        for copy in self._saves.values():
            asyncio.get_running_loop().call_later(SETTLE_S, copy.finish, False)
        self._saves.clear()
