"""An engine's worker as the agent sees it: a socket that takes orders, and writes into the arena until it closes."""

from __future__ import annotations

import asyncio
import itertools
import logging
import socket
import time
from collections.abc import Callable
from typing import Final

from p2pkv.agent.engine_wire import EngineWire
from p2pkv.errors import RemoteProtocolError
from p2pkv.wire.frame import Frame
from p2pkv.wire.pages import ORDERS, PagesSaved, SavePages, ServePages, WorkerPages

log = logging.getLogger(__name__)

SETTLE_S: Final = 5.0
"""The socket of a process that is killed may close before its device has ended the last copy."""
ORDERS_MAX: Final = 256
"""Unanswered orders of one worker: one for its engine's saves, and one for each load or peer that reads its pages."""
STALLED_S: Final = 2.0
"""A worker that spends this long on one order gets no more, because each would leave further slots in quarantine."""


class Worker:
    """Takes the socket over, and hands the arena out on it.

    Raises:
        OSError: the worker has gone.
    """

    def __init__(
        self, pages: WorkerPages, sock: socket.socket, arena_fd: int, on_gone: Callable[[Worker], None]
    ) -> None:
        self.pages = pages
        self._page_bytes = [sum(part.length for part in parts) for parts in pages.groups]
        self._on_gone = on_gone
        self._ids = itertools.count()
        self._saves: dict[int, asyncio.Future[bool]] = {}
        self._order_started_at = 0.0  # it carries out orders one at a time
        sock.setblocking(False)
        self._wire = EngineWire(sock, on_frame=self._on_frame, on_end=self._on_end, on_nonsense=lambda error: None)
        self._wire.send_fds(b"\0", [arena_fd])
        self._wire.start()
        self.close, self.still_there = self._wire.close, self._wire.still_there

    @property
    def busy(self) -> bool:
        """Whether it must not get another order now: it has too many, or it is stalled."""
        if not self._saves:
            return False
        return len(self._saves) >= ORDERS_MAX or time.monotonic() - self._order_started_at > STALLED_S

    def page_bytes(self, group: int) -> int:
        """Return the size of this worker's share of one page of a KV-cache group."""
        return self._page_bytes[group] if group < len(self._page_bytes) else 0

    def save(self, order: SavePages) -> asyncio.Future[bool]:
        """Send an order. The future is done once the worker can no longer write for it: True if it copied all."""
        number = next(self._ids) & 0xFFFFFFFF
        saved: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        if not self._saves:
            self._order_started_at = time.monotonic()
        self._saves[number] = saved
        self._wire.send(ORDERS.encode(order, number))
        return saved

    def serve(self, seconds: float) -> None:
        """Peers read its pages for so long."""
        self._wire.send(ORDERS.encode(ServePages(int(seconds * 1000))))

    def _on_frame(self, frame: Frame) -> None:
        if not isinstance(ORDERS.decode(frame), PagesSaved) or frame.request_id not in self._saves:
            raise RemoteProtocolError("an answer to no order")
        self._order_started_at = time.monotonic()
        self._saves.pop(frame.request_id).set_result(True)

    def _on_end(self, reason: str) -> None:
        self._wire.close()
        self._on_gone(self)
        if reason:  # it may still carry its orders out, so their slots stay in quarantine
            log.warning("worker %s is disconnected: %s", self.pages.name, reason)
            return
        for saved in self._saves.values():
            asyncio.get_running_loop().call_later(SETTLE_S, saved.set_result, False)
        self._saves.clear()
