"""The router's HTTP application. It serves the router's own routes, and transparently proxies all other requests to the
engines.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from p2pkv.scheduler.requests.routes import is_admin
from p2pkv.scheduler.server.forward import Exchange
from p2pkv.scheduler.server.metrics import render
from p2pkv.scheduler.server.models import ModelList
from p2pkv.scheduler.server.request import RoutedRequest
from p2pkv.scheduler.server.traffic import Refused, Traffic

READY: Final = "ready"
BODY_S: Final = 120.0
DISCARD_S: Final = 5.0
"""Maximum number of seconds spent reading and discarding the body of a rejected request. The body is drained because
many clients do not read the error response until they have finished sending.
"""


def application(traffic: Traffic, state: Callable[[], str]) -> Starlette:
    """Build the router's Starlette application. ``state`` is a callback that returns :data:`READY`, or the reason that
    the router is not ready.
    """
    forward = _Forward(traffic)

    async def alive(request: Request) -> Response:
        return PlainTextResponse("ok")

    async def ready(request: Request) -> Response:
        current = state()
        return PlainTextResponse(current, 200 if current == READY else 503)

    async def metrics(request: Request) -> Response:
        return PlainTextResponse(render(traffic))

    async def on_error(request: Request, error: Exception) -> Response:
        if isinstance(error, HTTPException):
            refused = traffic.refuse(error.status_code, f"{request.method} {request.scope['path']}: {error.detail}")
            refused.headers |= error.headers or {}
        else:  # Starlette raises it again, so uvicorn logs it and closes the connection
            refused = traffic.refuse(500, f"the router failed with {type(error).__name__}; see its log")
            refused.headers["connection"] = "close"
        return Response(refused.body, refused.status, refused.headers)

    own = {"/healthz": alive, "/readyz": ready, "/health": ready, "/metrics": metrics}
    routes = [*(Route(*each) for each in own.items()), Route("/v1/models", ModelList(traffic, forward))]
    app = Starlette(routes=routes, exception_handlers={HTTPException: on_error, Exception: on_error})
    app.router.default, app.router.redirect_slashes = forward, False
    return app


class _Forward:
    """An ASGI application that reads a client's request and proxies it to an engine through an :class:`Exchange`."""

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic
        self._allowed = {"/" + path.strip("/") for path in traffic.settings.allow_paths}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request, path = Request(scope, receive), scope["path"]
        parts = request.stream()
        try:
            if not scope["raw_path"].startswith(b"/"):  # appended to an engine's URL, it would change the host
                raise self._traffic.refuse(400, "the request's target is not a path")
            if is_admin(path) and path not in self._allowed:
                message = "the router does not forward routes that change or expose an engine (router.allow_paths)"
                raise self._traffic.refuse(404, message)
            with RoutedRequest(self._traffic) as routed:
                routed.spans.start(request.method, path, request.headers)
                routed.admit(request.headers.get("content-length", ""))  # the first read sends "100 Continue"
                await self._read(parts, routed)
                # The client's only remaining message is its disconnect, which must also stop the engine.
                # Behind more than 64 KiB of pipelined requests, it is noticed only when the response is written.
                disconnect = asyncio.ensure_future(receive())
                responding = asyncio.create_task(self._respond(request, routed, send))
                try:
                    await asyncio.wait((responding, disconnect), return_when=asyncio.FIRST_COMPLETED)
                finally:
                    disconnect.cancel()
                    if responding.cancel():
                        await asyncio.wait([responding])  # it must not use the request after the request's exit
                if not responding.cancelled():
                    responding.result()
        except Refused as refused:
            await _reject(request, parts, refused, send)
        except ClientDisconnect:
            pass

    async def _read(self, parts: AsyncIterator[bytes], routed: RoutedRequest) -> None:
        try:
            async with asyncio.timeout(BODY_S):
                async for part in parts:
                    routed.add(part)
        except TimeoutError:
            raise self._traffic.refuse(408, f"the request body did not arrive within {BODY_S:g} s") from None

    async def _respond(self, request: Request, routed: RoutedRequest, send: Send) -> None:
        await routed.choose(request.scope["path"], request.headers)
        await Exchange(self._traffic, request, routed, send).run()


async def _reject(request: Request, unread: AsyncIterator[bytes], refused: Refused, send: Send) -> None:
    """Send the router's own error response at once, and then discard the ``unread`` parts of the request body."""
    response = Response(refused.body, refused.status, refused.headers)
    # If the client never sends the rest of the body, its next request on this connection would be read as that rest.
    if refused.status in (408, 413) or "expect" in request.headers:
        response.headers["connection"] = "close"
    await send({"type": "http.response.start", "status": refused.status, "headers": response.raw_headers})
    await send({"type": "http.response.body", "body": refused.body, "more_body": True})
    with contextlib.suppress(TimeoutError, ClientDisconnect):
        async with asyncio.timeout(DISCARD_S):
            async for _ in unread:
                pass
    await send({"type": "http.response.body"})
