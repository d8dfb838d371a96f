"""An OpenAI-compatible proxy in front of the engines. It changes nothing in requests and answers, and adds two headers:
``x-p2pkv-endpoint``, who answers, and ``x-p2pkv-why``.

An engine that refuses, or breaks off before its answer begins, is not the end of a request: the next one is asked.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from typing import Final

import aiohttp
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.scheduler.engine_client import FAILURES, EngineClient, reason
from p2pkv.scheduler.metrics import render
from p2pkv.scheduler.tokens import PROMPTS
from p2pkv.scheduler.traffic import TRIES, Refused, RoutedRequest, Traffic

READY: Final = "ready"
BODY_S: Final = 120.0
DISCARD_S: Final = 5.0
"""The rest of a refused body is read for so long: a client that still sends hears no answer."""
PATHS: Final = (
    *PROMPTS, "/v1/messages/count_tokens", "/v1/chat/completions/batch", "/v1/embeddings", "/v2/embed", "/v1/score",
    "/v1/rerank", "/v2/rerank", "/rerank", "/score", "/pooling", "/classify", "/tokenize", "/detokenize",
    "/v1/audio/transcriptions", "/v1/audio/translations",
)  # fmt: skip
"""What engines are asked for. Their other paths change them."""
HOPS: Final = frozenset({
    "connection", "keep-alive", "proxy-authenticate", "proxy-authorization", "te", "trailer", "transfer-encoding",
    "upgrade", "http2-settings", "host", "expect", "date",
})  # fmt: skip
"""Headers that are about one connection."""
AGAIN: Final = frozenset({429, 502, 503, 504})
"""Answers of an engine that has not begun."""
PREFLIGHT: Final = (
    "origin", "access-control-request-method", "access-control-request-headers",
    "access-control-request-private-network",
)  # fmt: skip
"""What a browser asks with, before a page's request."""
PERMITS: Final = ("access-control-allow-origin", "access-control-allow-credentials", "vary")
"""What lets that page read an answer."""


def application(traffic: Traffic, client: EngineClient, state: Callable[[], str]) -> Starlette:
    """The proxy and its own paths. ``state``: of the process, :data:`READY` or what else."""
    started = int(time.time())

    async def alive(request: Request) -> Response:
        return PlainTextResponse("ok")

    async def ready(request: Request) -> Response:
        said = state()
        return PlainTextResponse(said, 200 if said == READY else 503)

    async def metrics(request: Request) -> Response:
        return PlainTextResponse(render(traffic))

    async def permitted(request: Request, method: str) -> Response:
        """Engines decide which pages may use them (CORS)."""
        asked = {"access-control-request-method": method}
        asked |= {name: request.headers[name] for name in PREFLIGHT if name in request.headers}
        fleet, now = traffic.chooser.fleet, time.monotonic()
        for engine in sorted(fleet.usable(), key=lambda each: each.paused(now))[:TRIES]:
            with contextlib.suppress(*FAILURES):
                return Response(None, *await client.preflight(engine.url + request.scope["path"], asked.items()))
        return Response(None, 503)

    async def preflight(request: Request) -> Response:
        return await permitted(request, "POST")

    async def models(request: Request) -> Response:
        common = {"object": "model", "owned_by": "p2pkv", "created": started}
        listed = [
            {"id": name, **common, "parent": served.parent or None, "max_model_len": served.max_model_len}
            for name, served in sorted(traffic.chooser.fleet.models.items())
        ]
        said = (await permitted(request, "GET")).headers if "origin" in request.headers else {}
        headers = {name: said[name] for name in PERMITS if name in said}
        return JSONResponse({"object": "list", "data": listed}, headers=headers)

    async def unknown(request: Request, error: Exception) -> Response:
        return _response(traffic.refuse(404, f"the router passes on only POST to {', '.join(PATHS)}"))

    own = {"/healthz": alive, "/readyz": ready, "/health": ready, "/metrics": metrics, "/v1/models": models}
    forward = _Forward(traffic, client)
    routes = [*(Route(path, forward, methods=["POST"]) for path in PATHS), *(Route(*each) for each in own.items())]
    routes += [Route(path, preflight, methods=["OPTIONS"]) for path in (*PATHS, "/v1/models")]
    return Starlette(routes=routes, exception_handlers={404: unknown})


def _response(refused: Refused) -> Response:
    return Response(refused.body, refused.status, refused.headers)


class _Forward:
    """Passes a request to an engine and its answer back, as an ASGI application."""

    def __init__(self, traffic: Traffic, client: EngineClient) -> None:
        self._traffic = traffic
        self._client = client
        self._log = LimitedLog(logging.getLogger(__name__))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        try:
            with RoutedRequest(self._traffic) as routed:
                await self._read(request, routed)
                # All that is left to hear from the client is that it hangs up; then the engine is to stop, too.
                gone = asyncio.ensure_future(receive())
                answering = asyncio.create_task(self._answer(request, routed, send))
                try:
                    await asyncio.wait((answering, gone), return_when=asyncio.FIRST_COMPLETED)
                finally:
                    gone.cancel()
                    answering.cancel()
                if answering.done():
                    answering.result()
        except Refused as refused:
            await _response(refused)(scope, receive, send)
        except ClientDisconnect:
            pass

    async def _read(self, request: Request, routed: RoutedRequest) -> None:
        parts = request.stream()
        try:
            async with asyncio.timeout(BODY_S):
                async for part in parts:
                    routed.add(part)
        except TimeoutError:
            raise self._traffic.refuse(408, f"the body did not come within {BODY_S:g} s") from None
        except Refused:
            routed.drop_body()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(DISCARD_S):
                    async for _ in parts:
                        pass
            raise

    async def _answer(self, request: Request, routed: RoutedRequest, send: Send) -> None:
        await routed.choose(request.scope["path"], request.headers)
        with contextlib.closing(await self._ask(request, routed)) as answer:
            headers = [each for each in answer.raw_headers if each[0].lower().decode("latin-1") not in HOPS]
            headers += [(name.encode(), value.encode()) for name, value in routed.answered(answer.status)]
            await send({"type": "http.response.start", "status": answer.status, "headers": headers})
            try:
                async for part in answer.content.iter_any():
                    routed.came(part)
                    await send({"type": "http.response.body", "body": part, "more_body": True})
            except FAILURES as error:
                self._warn(str(answer.url.origin()), f"broke off an answer: {reason(error)}")
                return  # without its end: the client must not take it for whole
            await send({"type": "http.response.body"})

    async def _ask(self, request: Request, routed: RoutedRequest) -> aiohttp.ClientResponse:
        headers = [
            (name, value.encode("latin-1").decode(errors="replace"))  # aiohttp writes UTF-8
            for name, value in request.headers.items()
            if name not in HOPS and name != "content-length"
        ]
        query = request.scope["query_string"].decode("latin-1")
        path, data, failed = request.scope["path"] + (f"?{query}" if query else ""), bytes(routed.body), ""
        # An only engine is asked twice: it may have closed a kept connection just when the request was sent.
        for candidate in routed.order if len(routed.order) > 1 else 2 * routed.order:
            routed.go_to(candidate)
            try:
                answer = await self._client.send(candidate.endpoint.url + path, data, headers)
            except aiohttp.SocketTimeoutError:
                routed.not_taken()
                raise self._traffic.refuse(504, "the engine did not answer within router.silence_s") from None
            except FAILURES as error:
                failed = reason(error)
            else:
                if answer.status not in AGAIN or candidate is routed.order[-1]:
                    return answer
                failed = f"status {answer.status}"
                answer.close()
            self._warn(candidate.endpoint.url, f"did not take a request: {failed}")
            routed.not_taken()
        raise self._traffic.refuse(502, f"no engine took the request: {failed}")

    def _warn(self, url: str, text: str) -> None:
        self._log.say(text, url, f"{url} {text}", logging.WARNING)
