"""ASGI middleware that limits concurrent requests, body size and request time, and requires client certificates."""

from __future__ import annotations

import asyncio
import time
from typing import Any, Final

from p2pkv.agent.http.errors import HttpError, error_response
from p2pkv.agent.http.throttle import Throttle
from p2pkv.errors import Busy
from p2pkv.web.thread_pool import acquire_slot, busy
from p2pkv.web.tls import CERTIFIED

BODY_BYTES_MAX: Final = 16 << 20
"""Maximum size of a request body: enough for 2 million token IDs in JSON."""
SHORT_BYTES: Final = 64 << 10
"""Size threshold in bytes above which an HTTP request body counts toward the concurrency limit for large bodies.

Limiting smaller bodies would save no memory, because the server has already buffered them. Most queries are below the
threshold.
"""
LONG_MAX: Final = 8
"""Maximum number of large request bodies processed concurrently. Decoding a body roughly doubles its memory usage."""
BODY_S: Final = 30.0
"""Timeout in seconds for receiving a request body. For a large body, the timer restarts once the concurrency limiter
admits the request.
"""
REQUESTS_MAX: Final = 256
REQUEST_S: Final = 90.0
"""Timeout for a whole request. A client that has not read the response by then is disconnected."""
QUERY_BYTES_MAX: Final = 2 << 10
"""Maximum size of a URL query string. FastAPI parses the query string of every request on the event loop, and no route
needs more than 50 bytes.
"""
PROBES: Final = frozenset({"/healthz", "/readyz", "/metrics"})
"""Health and metrics paths, which are exempt from the load limits."""


class RequestLimits:
    """ASGI middleware that limits the number of concurrent requests, the size of a request body, the number of
    concurrent large bodies, and the time to receive a body. It also handles HEAD requests as GET requests.
    """

    def __init__(self, app: Any) -> None:
        self._app = app
        self._in_flight = 0
        self._slots = asyncio.Semaphore(LONG_MAX)
        self._throttle = Throttle()

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "http":
            if len(scope.get("query_string", b"")) > QUERY_BYTES_MAX:
                refused = HttpError(414, "the query string is too long", hint=f"At most {QUERY_BYTES_MAX} bytes.")
                await error_response(refused)(scope, receive, send)
                return
            # FastAPI would parse cookies too, although no route reads them.
            scope = {**scope, "headers": [each for each in scope["headers"] if each[0] != b"cookie"]}
            if scope["method"] == "HEAD":
                scope["method"] = "GET"  # the server still knows the original method, and omits the body
        if scope["type"] != "http" or scope["path"] in PROBES:
            await self._app(scope, receive, send)
            return
        body = _Body(receive, self._slots, self._throttle)
        limit = asyncio.timeout(REQUEST_S)
        self._in_flight += 1
        try:
            async with limit:
                if self._in_flight > REQUESTS_MAX:
                    raise busy()
                length = dict(scope["headers"]).get(b"content-length", b"0")
                await body.admit(int(length) if length.isdigit() and len(length) < 20 else BODY_BYTES_MAX + 1)
                await self._app(scope, body.receive, send)
        except (HttpError, Busy) as error:
            await error_response(error)(scope, receive, send)
        except TimeoutError:
            if not limit.expired():
                raise
        finally:
            self._in_flight -= 1
            body.release()


class _Body:
    """Wraps the ASGI ``receive`` of one request to enforce the limits on its body."""

    def __init__(self, receive: Any, slots: asyncio.Semaphore, throttle: Throttle) -> None:
        self._receive = receive
        self._throttle = throttle
        self._slots = slots
        self._has_slot = False
        self._deadline = time.monotonic() + BODY_S
        self._received_bytes = 0
        self._complete = False

    async def admit(self, size: int) -> None:
        """Check a request body of ``size`` bytes against the limits. A large body waits for a slot in the concurrency
        limiter.

        Raises:
            HttpError: the body is too large (status 413).
            Busy: no slot became free in time.
        """
        if size > BODY_BYTES_MAX:
            raise HttpError(413, "the request body is too large", hint=f"The limit is {BODY_BYTES_MAX} bytes.")
        if size > SHORT_BYTES and not self._has_slot:
            await self._throttle.wait(size)
            await acquire_slot(self._slots)
            self._has_slot = True
            self._deadline = time.monotonic() + BODY_S

    async def receive(self) -> Any:
        """Return the next ASGI message. This is a chunk of the request body or, once the body is complete, the client's
        disconnect event.
        """
        if self._complete:
            return await self._receive()
        try:
            async with asyncio.timeout_at(self._deadline):
                message = await self._receive()
        except TimeoutError:
            raise HttpError(
                408, "timed out receiving the request body", hint=f"Send it within {BODY_S:.0f} s."
            ) from None
        self._received_bytes += len(message.get("body", b""))
        self._complete = not message.get("more_body", False)
        await self.admit(self._received_bytes)  # a chunked body has no Content-Length
        return message

    def release(self) -> None:
        """Release the request's slot in the concurrency limiter for large bodies, if it acquired one."""
        if self._has_slot:
            self._slots.release()


class RequireClientCertificate:
    """ASGI middleware that requires a TLS client certificate. The health and metrics paths are exempt, because kubelet
    probes present no certificate.
    """

    def __init__(self, app: Any) -> None:
        self._app = app

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "http" and scope["path"] not in PROBES and not scope["state"].get(CERTIFIED):
            refused = HttpError(403, "a client certificate is required", hint="Use one signed by http.tls_authority.")
            await error_response(refused)(scope, receive, send)
            return
        await self._app(scope, receive, send)
