"""An agent's connection to its keeper."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Sequence

from p2pkv.file_threads import FileThreads
from p2pkv.keeper import protocol
from p2pkv.keeper.protocol import Request, Status


class Link:
    """A connection that opens on demand. Used on the event loop, with one task that waits.

    Attributes:
        unanswered: the number of requests whose replies have not been read.
    """

    def __init__(self, path: str) -> None:
        self.unanswered = 0
        self._path = path
        self._socket: socket.socket | None = None
        self._loop = asyncio.get_running_loop()
        self._readable = asyncio.Event()
        self._thread = FileThreads("keeper")

    async def connect(self) -> None:
        """Connect in a thread, because the socket's path may be on a hung mount. Raise OSError on failure."""
        if self._socket is None:
            self._use(await self._thread.run(protocol.connect, self._path))

    def _use(self, sock: socket.socket) -> None:
        if self._socket is None:
            self._socket = sock
        else:  # a request has connected meanwhile
            sock.close()

    def send(self, request: Request, fds: Sequence[int] = ()) -> None:
        """Queue a request, which the keeper receives even if this process dies next. Raise OSError on failure."""
        if self._socket is None:
            self._socket = protocol.connect(self._path)
        try:
            protocol.send(self._socket, request, fds)
        except OSError:
            self.close()
            raise
        self.unanswered += 1

    async def receive(self, timeout_s: float) -> tuple[Status, list[int]] | None:
        """Return the next reply and its descriptors, or None after ``timeout_s``.

        Raises:
            OSError: the connection has ended.
            ConfigError: the keeper refused the request.
        """
        if (sock := self._socket) is not None:
            self._readable.clear()
            self._loop.add_reader(sock.fileno(), self._readable.set)
            try:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(timeout_s):
                        await self._readable.wait()
            finally:
                if sock is self._socket:
                    self._loop.remove_reader(sock.fileno())
        if sock is None or sock is not self._socket:
            raise ConnectionError("the connection was closed")
        try:
            reply = protocol.receive_status(sock)
        except BlockingIOError:
            return None
        except BaseException:
            self.close()
            raise
        self.unanswered -= 1
        return reply

    def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        if self._socket is not None:
            self._loop.remove_reader(self._socket.fileno())
            self._socket.close()
            self._readable.set()
        self._socket, self.unanswered = None, 0
