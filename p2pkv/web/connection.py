"""The HTTP/1 protocol of the agent and the router. It extends uvicorn's protocol with limits on client input.

httptools buffers request headers of any size. uvicorn waits for headers indefinitely and queues any number of pipelined
requests. This module therefore parses input in small slices and checks the limits after each slice. It does not limit
the size of request bodies.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import time
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

import httptools
import msgspec
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import RequestResponseCycle

from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.web.problem import Problem
from p2pkv.web.tls import CERTIFIED
from p2pkv.web.upgrades import WithoutUpgrades

log = logging.getLogger(__name__)

HEAD_BYTES_MAX: Final = 128 << 10
"""Maximum size in bytes of a request line plus headers. Also applies to trailers and chunk extensions.

For comparison, the default is 60 KiB in Envoy and 64 KiB in h11.
"""
URL_BYTES_MAX: Final = 65_535
"""Maximum URL length in bytes. httptools cannot parse longer URLs."""
HEADERS_MAX: Final = 1_000
HEAD_S: Final = 30.0
"""Timeout in seconds for receiving the request line and all headers, measured from the request's first byte."""
PARTIAL_HEADS_MAX: Final = 512
"""Maximum number of connections with partially received request headers.

When the limit is exceeded, the oldest such connection is closed. This bounds the memory used for buffering headers.
"""
FRAMING_PER_BODY_BYTE: Final = 8
"""Number of bytes of chunked-encoding overhead allowed per body byte, in addition to the header size limit.

This lets clients send very small chunks: a chunk with one body byte takes six bytes on the wire.
"""
SLICE_BYTES: Final = 2 << 10
"""Maximum number of bytes passed to the HTTP parser at once, except within a body of known length.

This bounds how many pipelined requests are queued, and how far a request can exceed a size limit before it is rejected.
"""
READ_AHEAD_BYTES: Final = 64 << 10
"""Number of unparsed bytes at which a connection with a queued pipelined request is no longer read.

Reading continues below this limit, because the server notices a client's disconnect only while it reads.
"""
TURN_S: Final = 0.002
"""Maximum time in seconds spent parsing one connection's input before yielding to the event loop."""
LINGER_S: Final = 2.0
"""Time in seconds for which a connection stays open, discarding input, after a request is rejected.

Closing a socket with unread input sends a TCP reset, which can make the client lose the error response.
"""
_ABORT: Final = "abort"
_CYCLE: Final = "cycle"


def abort_response(scope: Mapping[str, Any]) -> None:
    """Close a request's connection without terminating the response, so that the client can tell it is incomplete.

    ASGI has no message for this, and uvicorn logs an error if the application just returns.
    """
    scope["state"][_ABORT]()


class BodyWriter:
    """Writes a response's body from a callback, where ASGI's ``send`` cannot be awaited. The application still starts
    and ends the response with ``send``.
    """

    def __init__(self, scope: Mapping[str, Any]) -> None:
        self._cycle: RequestResponseCycle = scope["state"][_CYCLE]()

    def write(self, chunk: bytes) -> bool:
        """Send a part of the body. Return False if the caller must wait for :meth:`drain` before it sends more."""
        cycle = self._cycle
        if chunk and not cycle.disconnected and not cycle.transport.is_closing():
            if cycle.chunked_encoding:
                chunk = b"%x\r\n%b\r\n" % (len(chunk), chunk)
            else:
                cycle.expected_content_length -= len(chunk)
                if cycle.expected_content_length < 0:
                    raise RuntimeError("the response body is longer than its Content-Length")
            cycle.transport.write(chunk)
        return not cycle.flow.write_paused

    async def drain(self) -> None:
        """Wait until the connection's send buffer has room, or the client has disconnected."""
        await self._cycle.flow.drain()


def _disable_chunking(cycle: RequestResponseCycle) -> None:
    """Make a response of unknown length end with its connection, as HTTP/1.0 requires. uvicorn would send chunks."""
    send, unframed = cycle.send, False

    async def send_unchunked(message: Any) -> None:
        nonlocal unframed
        if message["type"] == "http.response.start":
            if unframed := all(name.lower() != b"content-length" for name, _ in message.get("headers", ())):
                cycle.chunked_encoding, cycle.keep_alive, cycle.expected_content_length = False, False, sys.maxsize
        elif unframed and not message.get("more_body"):
            cycle.expected_content_length = len(message.get("body", b""))
        await send(message)

    cycle.send = send_unchunked  # type: ignore[method-assign]


class _Rejection(Exception):
    """An error in a client's input that is answered with an HTTP error and closes the connection."""

    def __init__(self, status: int, problem: str, hint: str) -> None:
        self.status = HTTPStatus(status)
        self.problem = Problem(problem, hint)

    def response(self, body: bytes) -> bytes:
        retry = "retry-after: 1\r\n" if self.status == HTTPStatus.SERVICE_UNAVAILABLE else ""
        head = f"HTTP/1.1 {self.status.value} {self.status.phrase}\r\ncontent-type: application/json\r\n{retry}"
        return f"{head}content-length: {len(body)}\r\nconnection: close\r\n\r\n".encode() + body


class _Shared:
    """State shared by all connections of one HTTP server.

    It tracks the idle connections and the connections with incomplete request headers, both ordered oldest first.
    """

    def __init__(self) -> None:
        self.idle: dict[LimitedHttpProtocol, None] = {}
        self.partial_heads: dict[LimitedHttpProtocol, asyncio.TimerHandle] = {}
        self.log = LimitedLog(log)


_SERVERS: Final[WeakKeyDictionary[object, _Shared]] = WeakKeyDictionary()


class _Flow(FlowControl):
    """HTTP flow control that can keep socket reads paused. While ``held`` is True, reading is not resumed even if the
    ASGI application asks for more input.
    """

    held = False

    def resume_reading(self) -> None:
        if not self.held:
            super().resume_reading()

    def read_ahead(self) -> None:
        """Resume reading even if ``held`` is True."""
        super().resume_reading()


class LimitedHttpProtocol(WithoutUpgrades):
    """The protocol handler for one HTTP/1 client connection. It limits request header size, pipelining and the number
    of open connections.
    """

    flow: _Flow

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._shared = _SERVERS.get(self.server_state) or _SERVERS.setdefault(self.server_state, _Shared())
        self._certified = False
        self._unparsed = memoryview(b"")
        self._in_head = False
        self._in_body = False
        self._framing_bytes = 0
        self._body_left = 0
        self._serving: RequestResponseCycle | None = None  # self.cycle is the last request in the pipeline
        self._rejection: _Rejection | None = None

    def connections_max(self) -> int:
        """Return the soft limit on the number of open HTTP connections.

        Above the limit, each new connection causes the oldest idle connection to be closed. Above twice the limit, a
        new connection is rejected if there is no idle connection to close.
        """
        return 256

    def error_body(self, status: int, problem: Problem) -> bytes:
        """Return the JSON body of an error response that the application has no part in."""
        return msgspec.json.encode(problem)

    def interrupt(self, problem: Problem) -> None:
        """End the request in progress with status 503, or break off its response if that has begun. The application
        sees a disconnect.
        """
        if self._serving is not None and not self._serving.disconnected and not self.transport.is_closing():
            self._reject(_Rejection(503, problem.error, problem.hint), at_once=True)

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Accept a new connection.

        If the connection limit is exceeded, close the oldest idle connection, so that idle clients cannot block health
        probes.
        """
        super().connection_made(transport)
        self.flow = _Flow(transport)
        tls = transport.get_extra_info("ssl_object")
        self._certified = tls is not None and bool(tls.getpeercert())
        idle, limit = self._shared.idle, self.connections_max()
        if len(self.connections) > limit and idle:
            oldest = next(iter(idle))
            del idle[oldest]
            oldest.transport.close()
        elif len(self.connections) > 2 * limit:
            self._reject(_Rejection(503, f"more than {2 * limit} connections are in use", "Try again later."))
            transport.close()
            return
        idle[self] = None
        self._close_after(self.timeout_keep_alive)

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the connection's timers, and notify the application of the disconnect."""
        self._shared.idle.pop(self, None)
        self._stop_head_timer()
        self._unset_keepalive_if_required()
        self._unparsed = memoryview(b"")
        self._disconnect()
        super().connection_lost(exc)

    def data_received(self, data: bytes | memoryview) -> None:
        """Parse received bytes, or discard them if a request on this connection was rejected."""
        if self._rejection is None:
            received = bytes(data)  # a view's buffer may be reused before it is parsed
            self._unparsed = memoryview(bytes(self._unparsed) + received if self._unparsed else received)
            if not self.flow.held:
                self._parse()
            elif len(self._unparsed) >= READ_AHEAD_BYTES:
                self.flow.pause_reading()

    def _parse(self) -> None:
        """Parse the connection's buffered HTTP input.

        Parsing stops when the buffer is empty, when a pipelined request has to wait for an earlier request, or when it
        is time to yield to the event loop.
        """
        if self.transport.is_closing() or self._rejection is not None:
            return
        until = time.monotonic() + TURN_S
        try:
            while self._unparsed and not self.pipeline:
                size = self._body_left or SLICE_BYTES
                part, self._unparsed = self._unparsed[:size], self._unparsed[size:]
                self._framing_bytes += len(part)
                self.feed(bytes(part))
                self._check_limits()
                if time.monotonic() > until:
                    break
        except _Rejection as rejection:
            self._reject(rejection)
            return
        except httptools.HttpParserError as error:
            malformed = _Rejection(400, f"the request is not valid HTTP/1: {error}"[:200], "Check the scheme and port.")
            self._reject(error.__context__ if isinstance(error.__context__, _Rejection) else malformed)
            return
        was_held, self.flow.held = self.flow.held, bool(self._unparsed or self.pipeline)
        if self.pipeline and len(self._unparsed) < READ_AHEAD_BYTES:
            self.flow.read_ahead()
            return
        if self.flow.held:
            self.flow.pause_reading()
            if not self.pipeline:
                self.loop.call_soon(self._parse)
            return
        self._unparsed = memoryview(b"")  # an empty slice still holds the whole buffer
        if was_held and not (self._serving is not None and self._serving.body):  # else the next receive() resumes
            self.flow.resume_reading()
        if self._in_head and self._serving is None:
            self._start_head_timer()

    def _check_limits(self) -> None:
        if self._in_head and len(self.url) > URL_BYTES_MAX:
            raise _Rejection(414, "the URL is too long", f"The limit is {URL_BYTES_MAX} bytes.")
        if self._framing_bytes > HEAD_BYTES_MAX + SLICE_BYTES or len(self.headers or ()) > HEADERS_MAX:
            part = "headers" if self._in_head else "trailers or chunk extensions"
            hint = f"The limit is {HEAD_BYTES_MAX} bytes and {HEADERS_MAX} fields."
            raise _Rejection(431, f"the request's {part} are too large", hint)

    def on_message_begin(self) -> None:
        """Parser callback for the start of an HTTP request. Records that headers are being received."""
        super().on_message_begin()
        self._in_head = True

    def on_headers_complete(self) -> None:
        """Parser callback for the end of the request headers. Starts the request, or queues it behind earlier pipelined
        requests.
        """
        self._check_limits()
        self.scope["state"][CERTIFIED] = self._certified
        self.scope["state"][_ABORT] = self._abort
        previous = self.cycle
        self._start_request()
        self._framing_bytes = 0
        if self.cycle is previous:  # the head offered an upgrade, and will be parsed again
            return
        self.scope["state"][_CYCLE] = ref(self.cycle)  # weak, because the cycle holds the scope
        if self.scope["http_version"] == "1.0":
            _disable_chunking(self.cycle)
        self._in_head, self._in_body = False, True
        self._body_left = int(dict(self.headers).get(b"content-length", 0))
        self.headers = []  # trailers must not become headers of a request that is already being served
        self._serving = self._serving or self.cycle
        self._shared.idle.pop(self, None)
        self._stop_head_timer()
        self._unset_keepalive_if_required()

    def _start_request(self) -> None:
        """Pass a request's head to uvicorn. Its newer versions need a ``Host`` header, which health checks may omit."""
        host_count = sum(name == b"host" for name, _ in self.headers)
        if host_count > 1:
            raise _Rejection(400, "the request has several Host headers", "Send only one.")
        if host_count == 0:
            self.headers.append((b"host", b""))
        super().on_headers_complete()
        if host_count == 0:
            self.headers.pop()

    def on_body(self, body: bytes) -> None:
        """Pass part of a request body to the application."""
        self._body_left = max(0, self._body_left - len(body))
        self._framing_bytes = max(0, self._framing_bytes - FRAMING_PER_BODY_BYTE * len(body))
        super().on_body(body)

    def on_message_complete(self) -> None:
        """Parser callback for the end of an HTTP request. Resets the per-request parsing state."""
        self._in_body, self._framing_bytes = False, 0
        super().on_message_complete()

    def on_response_complete(self) -> None:
        """Continue with the next pipelined request, or mark the connection idle."""
        self._serving = self.pipeline[-1][0] if self.pipeline else None
        super().on_response_complete()
        if self.transport.is_closing():
            return
        if self._serving is None:
            self._shared.idle[self] = None
        if self._rejection is not None:
            self._reject(self._rejection)
        elif self.flow.held or self._in_head:
            self._parse()

    def _start_head_timer(self) -> None:
        partial = self._shared.partial_heads
        if self in partial:
            return
        late = _Rejection(408, "the request's headers did not arrive in time", f"Send them within {HEAD_S:.0f} s.")
        if len(partial) >= PARTIAL_HEADS_MAX:
            next(iter(partial))._reject(late)
        self._unset_keepalive_if_required()
        partial[self] = self.loop.call_later(HEAD_S, self._reject, late)

    def _stop_head_timer(self) -> None:
        if timer := self._shared.partial_heads.pop(self, None):
            timer.cancel()

    def _reject(self, rejection: _Rejection, *, at_once: bool = False) -> None:
        """Send an HTTP error response and close the connection. Earlier complete requests on the connection are
        answered first, unless ``at_once`` is set.
        """
        self._stop_head_timer()
        if self.transport.is_closing():
            return
        self._rejection, self._unparsed = rejection, memoryview(b"")
        self.headers, self.url, self.parser, self._head = [], b"", None, b""  # type: ignore[assignment]
        self.flow.held = False
        self.flow.resume_reading()
        serving = self._serving
        if serving is not None and not serving.more_body and not at_once:
            return  # on_response_complete calls this again
        host = self.client[0] if self.client else "?"
        text = f"rejected a request from {host} with {rejection.status.value}: {rejection.problem.error}"
        self._shared.log.emit(str(rejection.status), host, text, logging.WARNING)
        self._disconnect()
        if serving is not None and serving.response_started:
            self.transport.close()
            return
        if serving is not None or not self._in_body:  # otherwise this request was answered before its body ended
            self.transport.write(rejection.response(self.error_body(rejection.status.value, rejection.problem)))
        if self.transport.can_write_eof():
            self.transport.write_eof()
        self._close_after(LINGER_S)

    def _abort(self) -> None:
        self._disconnect()
        self.transport.close()

    def _disconnect(self) -> None:
        if self._serving is not None:
            self._serving.disconnected = True
            self._serving.waiting_for_100_continue = False
            self._serving.message_event.set()

    def _close_after(self, seconds: float) -> None:
        self._unset_keepalive_if_required()
        self.timeout_keep_alive_task = self.loop.call_later(seconds, self.timeout_keep_alive_handler)
