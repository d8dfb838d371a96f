"""Forwards a request to an engine and relays the response. A failed request is retried on other engines, unless the
response body has started to reach the client.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

import aiohttp
from starlette.requests import Request
from starlette.types import Send

from p2pkv.scheduler.engines.client import FAILURES, NOT_CONNECTED, EngineClient, reason
from p2pkv.scheduler.engines.health import Failure
from p2pkv.scheduler.plugins import Candidate
from p2pkv.scheduler.server.request import RoutedRequest
from p2pkv.scheduler.server.retry import BROKEN, NOT_SENT, Retries, error_in_stream, is_failure, is_rank_error
from p2pkv.scheduler.server.traffic import Refused, Traffic
from p2pkv.web.connection import abort_response

HOLD_HEAD_S: Final = 2.0
"""Maximum number of seconds for which the router delays the headers of a streaming response while waiting for the
engine's first event.

The delay allows the headers to name the engine that finally serves the request, even after a retry. The delay is
limited because clients time out if they receive no headers.
"""
HOP_HEADERS: Final = frozenset({
    "connection", "keep-alive", "proxy-authenticate", "proxy-authorization", "te", "trailer", "transfer-encoding",
    "upgrade", "http2-settings", "host", "expect", "date",
})  # fmt: skip


class _Reply:
    """An engine's response, of which at most the first chunk has been read."""

    def __init__(self, candidate: Candidate, response: aiohttp.ClientResponse) -> None:
        self.candidate = candidate
        self.response = response
        self.first_chunk = b""
        self.is_stream = response.status == 200 and response.content_type == "text/event-stream"

    @property
    def outcome(self) -> int:
        """The effective HTTP status of the engine's response. vLLM reports an early failure as a stream with status 200
        whose first event is an error. In that case, the error's status code is returned, or 500 if the error has none.
        """
        error = error_in_stream(self.first_chunk, first_event_only=True) if self.is_stream else None
        return error or self.response.status

    @property
    def lacks_rank(self) -> bool:
        """Whether the engine has rejected the data-parallel rank that the router chose."""
        return self.candidate.endpoint.rank is not None and self.outcome == 400 and is_rank_error(self.first_chunk)


class Exchange:
    """Proxies one request between a client and the engines. ``routed`` provides the body and the ranked engines."""

    def __init__(
        self, traffic: Traffic, client: EngineClient, request: Request, routed: RoutedRequest, send: Send
    ) -> None:
        self._traffic = traffic
        self._client = client
        self._request = request
        self._routed = routed
        self._send = send
        self._head_sent = False
        self._can_retry = True
        self._open = contextlib.ExitStack()

    async def run(self) -> None:
        """Forward the request and relay the engine's response to the client.

        If the engine's response is interrupted, the response to the client is left unterminated, so that the client can
        tell it is incomplete.

        Raises:
            Refused: no engine responded, and nothing has been sent to the client.
        """
        with self._open:
            try:
                reply = await self._best_reply()
                if self._head_sent and not reply.is_stream:
                    abort_response(self._request.scope)
                    return
                added = self._routed.on_response(reply.outcome)
            except Refused:
                if self._head_sent:
                    abort_response(self._request.scope)
                    return
                raise
            self._routed.drop_body()
            await self._send_head(reply, added)
            await self._relay(reply)

    async def _best_reply(self) -> _Reply:
        """Send the request to the ranked engines in order, and return the first response that does not call for a
        retry. If the final attempt produces no response, return the error response from an earlier attempt.
        """
        routed, kept = self._routed, None
        retries = Retries(routed.order, stateful=routed.stateful)
        candidate, sent, relisted = routed.order[0], False, False
        while True:
            routed.go_to(candidate)
            reply = None
            try:
                reply = await self._attempt(candidate)
                outcome, cause = reply.outcome, f"status {reply.outcome}"
            except aiohttp.SocketTimeoutError:
                routed.on_failure(Failure.TIMEOUT, "no response within router.silence_s")
                routed.abandon()
                raise self._traffic.refuse(504, "the engine did not respond within router.silence_s") from None
            except FAILURES as error:
                outcome, cause = NOT_SENT if isinstance(error, NOT_CONNECTED) else BROKEN, reason(error)
            if reply is not None and reply.lacks_rank and self._can_retry:
                candidate = routed.without_rank()
                routed.abandon()
                continue
            if is_failure(outcome):
                routed.on_failure(Failure.CONNECTION if reply is None else Failure.STATUS, cause)
            sent |= outcome != NOT_SENT
            following = retries.after(outcome) if self._can_retry else None
            if following is None and outcome == 404 and self._can_retry and not relisted:
                relisted = True
                if moved := await routed.moved_adapter():
                    retries, following = Retries(moved, stateful=False), moved[0]
            # A 404 from another engine is less informative than the failure of the one with the model or response.
            if reply is not None and (kept is None or outcome != 404):
                kept = reply
            if following is None and reply is not None and reply is kept:
                return reply
            routed.abandon()
            if following is None:
                break
            candidate = following
        if kept is None:
            raise self._traffic.refuse(502 if sent else 503, f"no engine took the request: {cause}")
        routed.go_to(kept.candidate)
        return kept

    async def _attempt(self, candidate: Candidate) -> _Reply:
        """Send the request to one engine. If the response status is 200, also wait for the first chunk of the body.

        Raises:
            aiohttp.ClientError, OSError: the engine did not respond, or its response ended before any of the body
                arrived.
        """
        scope = self._request.scope
        target = scope["raw_path"] + (b"?" + scope["query_string"] if scope["query_string"] else b"")
        own = dict(self._routed.engine_headers())
        headers = [
            (name, value)
            for name, value in self._request.headers.items()
            if name not in HOP_HEADERS and name != "content-length" and name not in own
        ]
        headers += own.items()
        url = candidate.endpoint.url + target.decode("latin-1")
        response = await self._client.send(url, self._routed.body, headers, scope["method"])
        self._open.callback(response.close)
        reply = _Reply(candidate, response)
        if response.status == 400 and candidate.endpoint.rank is not None:
            reply.first_chunk = await response.content.readany()
        if response.status != 200:
            return reply
        if reply.is_stream and self._routed.memory_is_short:
            self._routed.drop_body()
            self._can_retry = False
        if reply.is_stream and not self._head_sent:
            first = asyncio.ensure_future(response.content.readany())
            self._open.callback(first.cancel)
            if not (await asyncio.wait([first], timeout=HOLD_HEAD_S))[0]:
                await self._send_head(reply, self._routed.headers())
            reply.first_chunk = await first
        else:
            reply.first_chunk = await response.content.readany()
        if reply.is_stream and not reply.first_chunk and scope["method"] == "POST":
            raise aiohttp.ClientPayloadError("the engine's response stream ended before the first event")
        return reply

    async def _send_head(self, reply: _Reply, added: list[tuple[str, str]]) -> None:
        if self._head_sent:
            return
        self._head_sent, response, headers = True, reply.response, []
        origin = reply.candidate.endpoint.url.encode() + b"/"
        for name, value in response.raw_headers:
            lower = name.lower().decode("latin-1")
            if lower == "location" and value.startswith(origin):  # the client cannot reach the engine's address
                headers.append((name, b"/" + value.removeprefix(origin).lstrip(b"/")))
            elif lower not in HOP_HEADERS and not (lower == "content-length" and reply.is_stream):
                headers.append((name, value))
        headers += [(name.encode(), value.encode()) for name, value in added]
        await self._send({"type": "http.response.start", "status": response.status, "headers": headers})

    async def _relay(self, reply: _Reply) -> None:
        content = reply.response.content
        try:
            chunk = reply.first_chunk or await content.readany()
            while chunk:
                self._routed.on_chunk(chunk)
                await self._send({"type": "http.response.body", "body": chunk, "more_body": True})
                chunk = await content.readany()
        except FAILURES as error:
            self._routed.on_failure(Failure.MID_RESPONSE, f"its response broke off: {reason(error)}")
            abort_response(self._request.scope)
            return
        self._routed.on_end()
        await self._send({"type": "http.response.body"})
