"""Graceful shutdown of the router's HTTP server.

The server keeps accepting requests while load balancers learn that it is shutting down. It then stops accepting
connections, and completes every request that it has received. When time runs out, the rest get status 503.
"""

from __future__ import annotations

import asyncio
import resource
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Final

import uvicorn
from starlette.applications import Starlette

from p2pkv.scheduler.server.traffic import SHUTTING_DOWN, Refused
from p2pkv.web.connection import LINGER_S, LimitedHttpProtocol
from p2pkv.web.problem import Problem
from p2pkv.web.server import EmbeddedServer

KEEP_ALIVE_S: Final = 620
"""Idle timeout in seconds for client connections. It exceeds the 60 to 600 s idle timeouts of common proxies, because a
proxy can lose a request if the router closes the connection first.
"""
IDLE_S: Final = 1.0
"""Seconds of inactivity after which a client connection is closed during shutdown."""
POLL_INTERVAL_S: Final = 0.05
CONNECTIONS_MAX: Final = 16_384


class RouterConnection(LimitedHttpProtocol):
    """An HTTP connection from a client to the router. The limit on concurrent connections is high, because every
    inference request keeps a connection open until generation finishes.
    """

    def connections_max(self) -> int:
        """Return the maximum number of client connections. It is at most a quarter of the open file limit, which leaves
        descriptors for connections to engines and for bursts above the limit.
        """
        return min(CONNECTIONS_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4)

    def error_body(self, status: int, problem: Problem) -> bytes:
        """Return the error in OpenAI's format."""
        return Refused(status, ". ".join(filter(None, [problem.error, problem.hint]))).body


class GracefulServer(EmbeddedServer):
    """A uvicorn server with a graceful shutdown that loses no requests.

    Args:
        app: the ASGI application to serve.
        leave_s: the number of seconds for which the server keeps accepting requests after :meth:`leave` has begun the
            shutdown.
        finish_s: the number of seconds that in-flight requests get to finish once the server has stopped accepting
            requests.
        beside: an async callback that stops the router's other servers while this server drains. It receives a timeout
            in seconds, and is called again with 0 if the shutdown is cut short.
    """

    leaving = False

    def __init__(
        self, app: Starlette, *, leave_s: float, finish_s: float, beside: Callable[[float], Awaitable[None]]
    ) -> None:
        super().__init__(
            uvicorn.Config(
                app,
                http=RouterConnection,
                log_config=None,
                access_log=False,
                lifespan="off",
                server_header=False,
                timeout_keep_alive=KEEP_ALIVE_S,
                timeout_graceful_shutdown=int(LINGER_S) + 1,  # for clients to read their errors
            )
        )
        self._leave_s = leave_s
        self._finish_s = finish_s
        self._beside = beside

    def leave(self, *, at_once: bool = False) -> None:
        """Begin a graceful shutdown. The server stops accepting connections after ``leave_s`` seconds, or immediately
        if ``at_once`` is True. A second call aborts the requests in flight.
        """
        if self.leaving:
            self.should_exit = self.force_exit = True
            return
        self.leaving = True
        close_header = (b"connection", b"close")
        self.config.encoded_headers.append(close_header)  # uvicorn rebuilds its default headers from these every second
        self.server_state.default_headers = [*self.server_state.default_headers, close_header]
        asyncio.get_running_loop().call_later(0.0 if at_once else self._leave_s, setattr, self, "should_exit", True)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Stop accepting connections, and wait for the requests in flight."""
        self.leaving = True
        until = time.monotonic() + self._finish_s
        for listener in sockets or []:
            await self._close(listener)
        others = asyncio.ensure_future(self._beside(self._finish_s))
        await self._finish(until)
        for connection in self._connections():
            connection.interrupt(Problem(SHUTTING_DOWN))
        while not (await asyncio.wait([others], timeout=POLL_INTERVAL_S))[0]:
            if self.force_exit:
                await self._beside(0.0)
        others.result()
        await super().shutdown(sockets)

    def _connections(self) -> list[RouterConnection]:
        return [each for each in self.server_state.connections if isinstance(each, RouterConnection)]

    async def _close(self, listener: socket.socket) -> None:
        """Close a listening socket, and accept the connections still in its backlog, because those clients may already
        have sent a request.
        """
        spare = listener.dup()
        for server in self.servers:
            server.close()
        loop = asyncio.get_running_loop()
        spare.setblocking(False)
        waiting = []
        try:
            while True:
                waiting.append(spare.accept()[0])
        except OSError:  # the backlog is empty
            spare.close()
        for connection in waiting:
            await loop.connect_accepted_socket(self._protocol, connection)

    def _protocol(self) -> RouterConnection:
        return RouterConnection(self.config, self.server_state, {})

    async def _finish(self, until: float) -> None:
        idle: dict[RouterConnection, float] = {}
        while self.server_state.connections and not self.force_exit and (now := time.monotonic()) < until:
            for connection in self._connections():
                if connection.cycle is not None and not connection.cycle.response_complete:
                    idle.pop(connection, None)
                elif now - idle.setdefault(connection, now) >= IDLE_S:
                    connection.shutdown()
            await asyncio.sleep(POLL_INTERVAL_S)
