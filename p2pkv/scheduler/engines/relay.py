"""Passes an engine's response body on from the connection's read callback.

Reading a stream with ``await`` wakes a task and restarts a timer for every token, which costs more than the system
calls do. Here the task wakes only when the body ends or the client is slow. aiohttp still parses every byte.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import aiohttp
from aiohttp.client_proto import ResponseHandler


async def read_chunk(response: aiohttp.ClientResponse, within_s: float | None = None) -> bytes:
    """Return the next part of a response's body, or b"" at its end or after ``within_s``. The request's total timeout
    does not apply.

    aiohttp's own reads wait forever after malformed chunk framing, because it reports that only to the connection.

    Raises:
        aiohttp.ClientError, OSError: the response broke off, or the engine was silent for the read timeout.
    """
    body, taken = response.content, b""

    def take(chunk: bytes) -> bool:
        nonlocal taken
        taken = chunk
        return False

    while not (chunk := taken or body.read_nowait()) and not body.is_eof():
        handler = response.connection and response.connection.protocol
        if handler is not None and handler.exception() is not None:
            raise aiohttp.ClientPayloadError("the response body is not valid HTTP/1")
        if handler is None or not handler.is_connected():
            return await body.readany()
        try:
            async with (patience := asyncio.timeout(within_s)):
                await _Tap(handler, body, take).run()
        except TimeoutError:
            if not patience.expired():
                raise
            return taken
    return chunk


async def relay_body(
    response: aiohttp.ClientResponse, write: Callable[[bytes], bool], drain: Callable[[], Awaitable[None]]
) -> None:
    """Pass the unread part of a response's body to ``write`` as it arrives.

    Args:
        write: a callback that takes a chunk, and returns False if it can take no more until ``drain`` has returned.
        drain: a callback that waits until ``write`` has room. Meanwhile, aiohttp buffers a bounded amount.

    Raises:
        aiohttp.ClientError, OSError: the response broke off, or the engine was silent for the read timeout.
    """
    while chunk := await read_chunk(response):
        handler = response.connection and response.connection.protocol
        if write(chunk) and handler is not None and handler.is_connected():
            await _Tap(handler, response.content, write).run()
        await drain()


class _Tap(asyncio.Protocol):
    """A protocol that wraps aiohttp's for a while, and empties the body's buffer after each read."""

    def __init__(self, handler: ResponseHandler, body: aiohttp.StreamReader, write: Callable[[bytes], bool]) -> None:
        assert handler.transport is not None
        self._handler = handler
        self._transport = handler.transport
        self._silence_s = handler.read_timeout
        self._body = body
        self._write = write
        self._loop = asyncio.get_running_loop()
        self._read_at = self._loop.time()
        self._detached: asyncio.Future[None] = self._loop.create_future()

    async def run(self) -> None:
        """Relay until the body or the connection ends, or until the writer is full."""
        self._transport.set_protocol(self)
        self._handler.read_timeout = None
        self._handler.start_timeout()  # cancels aiohttp's timer
        self._body.on_eof(self._detach)  # at once, because aiohttp returns the connection to its pool
        try:
            self._pass_on()
            while not self._detached.done():
                left_s = self._read_at + self._silence_s - self._loop.time() if self._silence_s else None
                if left_s is not None and left_s <= 0:
                    raise aiohttp.SocketTimeoutError("the engine sent nothing for router.silence_s")
                await asyncio.wait([self._detached], timeout=left_s)
        finally:
            self._detach()

    def _detach(self) -> None:
        if self._detached.done():
            return
        self._detached.set_result(None)
        if not self._transport.is_closing():
            self._transport.set_protocol(self._handler)
            if not self._body.is_eof():
                self._handler.read_timeout = self._silence_s
                if self._transport.is_reading():  # otherwise aiohttp starts the timer when it resumes
                    self._handler.start_timeout()

    def _pass_on(self) -> None:
        try:
            while not self._detached.done() and (chunk := self._body.read_nowait()):
                if not self._write(chunk):
                    self._detach()
        except Exception as error:
            self._body.set_exception(error)  # the task's next read raises it
            self._detach()

    def data_received(self, data: bytes) -> None:
        self._read_at = self._loop.time()
        self._handler.data_received(data)
        self._pass_on()

    def eof_received(self) -> None:
        self._handler.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._handler.connection_lost(exc)
        self._detach()

    def pause_writing(self) -> None:
        self._handler.pause_writing()

    def resume_writing(self) -> None:
        self._handler.resume_writing()
