"""Forwards a request to an engine and relays the response. A failed request is retried on other engines, unless the
response body has started to reach the client.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable
from functools import partial
from typing import Final

import aiohttp
from starlette.requests import Request
from starlette.types import Send

from p2pkv.scheduler.engines.abort_detector import names_abort
from p2pkv.scheduler.engines.aborts import STOPPING
from p2pkv.scheduler.engines.client import FAILURES, NOT_CONNECTED, read_limited, reason
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.engines.health import Failure
from p2pkv.scheduler.engines.relay import read_chunk, relay_body
from p2pkv.scheduler.plugins import Candidate
from p2pkv.scheduler.requests.handoff import SIDECAR_HEADERS
from p2pkv.scheduler.routing.disaggregation import Transfer
from p2pkv.scheduler.server.request import RoutedRequest
from p2pkv.scheduler.server.retry import (
    ATTEMPTS_MAX,
    BROKEN,
    INVALID,
    NOT_SENT,
    Retries,
    error_in_stream,
    is_failure,
    is_partial_event,
    is_rank_error,
    keep_alive_bytes,
    starts_with_role,
)
from p2pkv.scheduler.server.traffic import HandoffResult, Refused, Traffic
from p2pkv.web.connection import BodyWriter, abort_response

HOLD_HEAD_S: Final = 2.0
"""Maximum number of seconds for which the router delays the headers of a streaming response while waiting for the
engine's first event.

The delay allows the headers to name the engine that finally serves the request, even after a retry. The delay is
limited because clients time out if they receive no headers.
"""
PREFILLER_LAG_S: Final = 0.1
"""Time for which an SGLang decoder's first response waits for the prefiller's, which tells whose failure it is."""
ROLE_LAG_S: Final = 0.1
"""Time for which a chat stream's role event waits for the next event, which shows whether the request has failed."""
STEP_LAG_S: Final = 1.0
"""The same time for the Responses API. vLLM announces such a response at once, but aborts it only after a step."""
ROLE_BYTES_MAX: Final = 8 << 20
"""Size up to which role events are held. With ``return_token_ids`` or ``return_prompt_text``, they have the prompt."""
WHOLE_BYTES_MAX: Final = 8 << 20
"""Size up to which an unstreamed response is read before it is relayed. An abort shows only near its end."""
HOP_HEADERS: Final = frozenset({
    "connection", "keep-alive", "proxy-authenticate", "proxy-authorization", "te", "trailer", "transfer-encoding",
    "upgrade", "http2-settings", "host", "expect", "date",
})  # fmt: skip
_EVENT_END: Final = re.compile(rb"\n\r?\n")


def is_end_to_end(header: str) -> bool:
    """Return whether a request header is passed on to engines."""
    return header not in HOP_HEADERS and header != "content-length" and not header.startswith(":")


class _Reply:
    """An engine's response, of which only ``first_chunk`` has been read."""

    def __init__(self, candidate: Candidate, response: aiohttp.ClientResponse) -> None:
        self.candidate = candidate
        self.response = response
        self.first_chunk = b""
        self.output_at = 0  # in the first chunk of a stream, after its keep-alives and role events
        self.is_stream = response.status == 200 and response.content_type == "text/event-stream"

    @property
    def outcome(self) -> int:
        """The effective HTTP status of the engine's response. vLLM reports an early failure as a stream with status 200
        whose first event is an error. In that case, the error's status code is returned, or 500 if the error has none.
        """
        error = error_in_stream(self.first_chunk[self.output_at :], first_event_only=True) if self.is_stream else None
        return error or self.response.status

    @property
    def lacks_rank(self) -> bool:
        """Whether the engine has rejected the data-parallel rank that the router chose."""
        return self.candidate.endpoint.rank is not None and self.outcome == 400 and is_rank_error(self.first_chunk)

    @property
    def may_lack_rank(self) -> bool:
        """Whether the chosen rank may be the cause of an error whose wording the router does not know."""
        endpoint = self.candidate.endpoint
        if endpoint.rank is None or self.outcome not in INVALID:
            return False
        return not endpoint.has_served or b"rank" in self.first_chunk.lower()


class Exchange:
    """Proxies one request between a client and the engines. ``routed`` provides the body and the ranked engines."""

    def __init__(self, traffic: Traffic, request: Request, routed: RoutedRequest, send: Send) -> None:
        self._traffic = traffic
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
                    self._routed.spans.on_error(reply.outcome if reply.outcome >= 400 else 502)
                    abort_response(self._request.scope)
                    return
                added = self._routed.on_response(reply.outcome)
            except Refused as refused:
                if self._head_sent:
                    self._routed.spans.on_error(refused.status)
                    abort_response(self._request.scope)
                    return
                raise
            self._routed.drop_body()
            await self._relay(reply, added)

    async def _best_reply(self) -> _Reply:
        """Send the request to the ranked engines in order, and return the first response that does not call for a
        retry. If the final attempt produces no response, return the error response from an earlier attempt.
        """
        routed = self._routed
        retries = Retries(routed.order, stateful=routed.stateful)
        candidate = routed.order[0]
        kept = None
        dropped = False
        relisted = False
        suspect: Callable[[], None] | None = None  # reports the addition that the current attempt omits
        handshake = await self._prefill_first()
        while True:
            reply = None
            stopping = False
            try:
                if routed.needs_prefiller(candidate):
                    reply = await self._attempt_with_prefiller(candidate)
                else:
                    reply = await self._attempt(candidate, handshake or routed.body)
                shutdown_check = routed.check_abort(reply.first_chunk)
                stopping = shutdown_check is not None and await shutdown_check
                outcome = 503 if stopping else reply.outcome
                cause = STOPPING if stopping else f"status {outcome}"
            except aiohttp.SocketTimeoutError:
                routed.on_failure(Failure.TIMEOUT, "no response within router.silence_s")
                routed.abandon()
                raise self._traffic.refuse(504, "the engine did not respond within router.silence_s") from None
            except FAILURES as error:
                outcome = NOT_SENT if isinstance(error, NOT_CONNECTED) else BROKEN
                cause = reason(error)
            routed.spans.on_outcome(outcome, is_stream=reply is not None and reply.is_stream)
            # A prefiller's offer is valid for one read. Its blocks may hold another prompt's KV afterwards.
            load_failed = handshake is not None and outcome == 500
            offer_refused = handshake is not None and outcome in INVALID
            handshake = None
            if outcome == 200:
                candidate.endpoint.has_served = True
                if suspect is not None:
                    suspect()
            suspect = None
            if load_failed and routed.prefill is not None:
                routed.prefill.record(
                    HandoffResult.LOAD_FAILED, f"offered blocks that {candidate.endpoint.url} did not load"
                )
            routed.end_prefill()
            may_blame_addition = load_failed or offer_refused or (reply is not None and reply.may_lack_rank)
            if reply is not None and may_blame_addition and self._can_retry:
                # The request itself may be invalid, so only a successful retry shows that the router's addition was.
                if reply.lacks_rank:
                    candidate = routed.without_rank()
                elif offer_refused:
                    problem = f"decoder {candidate.endpoint.url} refuses handoffs with status {outcome}"
                    suspect = partial(self._traffic.report, "handoff", problem)
                elif not load_failed:
                    suspect = partial(self._traffic.on_rank_rejected, candidate.endpoint)
                    candidate = candidate._replace(endpoint=candidate.endpoint.engine)
                routed.abandon()
                routed.go_to(candidate)
                continue
            if is_failure(outcome):
                routed.on_failure(Failure.CONNECTION if reply is None else Failure.STATUS, cause)
            if stopping and reply is not None and not names_abort(reply.first_chunk):
                reply = None  # the client would take it for a complete answer
            dropped |= outcome == BROKEN
            following = retries.after(outcome, stopping=stopping) if self._can_retry else None
            if following is None and outcome == 404 and self._can_retry and not relisted:
                relisted = True
                if moved := await routed.moved_adapter():
                    retries = Retries(moved, stateful=False)
                    following = moved[0]
            # A 404 from another engine is less informative than the failure of the one with the model or response.
            if reply is not None and (kept is None or outcome != 404):
                kept = reply
            if following is None and reply is not None and reply is kept:
                return reply
            routed.abandon()
            if following is None:
                break
            candidate = await routed.retry(retries.options or [following])
            retries.take(candidate.endpoint.engine)
        if kept is None:
            # The cause can contain an engine's address.
            raise self._traffic.refuse(502 if dropped else 503, "no engine took the request; see the router's log")
        routed.go_to(kept.candidate)
        return kept

    async def _prefill_first(self) -> bytes | None:
        """Run the request's prefill if it precedes the decode. Return the first decoder's body if that differs."""
        routed, prefill, body = self._routed, self._routed.prefill, None
        if prefill is not None:
            if prefill.handoff.transfer is not Transfer.BOOTSTRAP:
                body = await prefill.run(self._request.scope["path"], routed.fields, self._headers())
            routed.go_to(prefill.handoff.decoder if prefill.succeeded else routed.order[0])
            if prefill.handoff.transfer is Transfer.CELL or not prefill.succeeded:
                routed.end_prefill()
        return body

    async def _attempt_with_prefiller(self, candidate: Candidate) -> _Reply:
        """Send the request to an SGLang decoder and a prefiller at once. Replace the prefiller if it fails.

        Raises:
            Refused: no prefiller computed the prompt.
            aiohttp.ClientError, OSError: the decoder did not respond.
        """
        routed = self._routed
        failed: list[Endpoint] = []
        while len(failed) < ATTEMPTS_MAX and self._can_retry:
            prefill = routed.prefill or await routed.pair_with(candidate, failed)
            if prefill is None:
                break
            body = prefill.bootstrap_body(routed.fields)
            with contextlib.ExitStack() as decoder_side:
                prefilling = asyncio.ensure_future(
                    prefill.run_bootstrap(self._request.scope["path"], body, self._headers())
                )
                decoding = asyncio.ensure_future(self._attempt(candidate, body, decoder_side))
                decoder_side.callback(prefilling.cancel)
                decoder_side.callback(decoding.cancel)
                await asyncio.wait((prefilling, decoding), return_when=asyncio.FIRST_COMPLETED)
                if prefill.result in (None, HandoffResult.COMPLETED):
                    reply = await decoding
                    await asyncio.wait([prefilling], timeout=PREFILLER_LAG_S)
                    if reply.outcome == 200 or prefill.succeeded:
                        self._open.push(decoder_side.pop_all())
                        return reply
                if decoding.done():
                    decoding.exception()  # it is a consequence of the prefiller's failure
            routed.end_prefill()
            if prefill.rejection is not None:
                raise Refused.relayed(*prefill.rejection)
            failed.append(prefill.handoff.prefiller.endpoint)
        raise self._traffic.refuse(503, "no prefiller took the request, and the decoder cannot compute prompts")

    def _headers(self) -> list[tuple[str, str]]:
        """Return the client's headers that engines may see."""
        hidden = SIDECAR_HEADERS if self._traffic.chooser.fleet.disaggregated else ()
        return [
            (name, value) for name, value in self._request.headers.items() if is_end_to_end(name) and name not in hidden
        ]

    async def _attempt(
        self, candidate: Candidate, body: bytes, resources: contextlib.ExitStack | None = None
    ) -> _Reply:
        """Send the request to one engine. If the response status is 200, also wait for the first chunk of the body.

        Raises:
            aiohttp.ClientError, OSError: the engine did not respond, or its response ended before any of the body
                arrived.
        """
        scope = self._request.scope
        target = scope["raw_path"] + (b"?" + scope["query_string"] if scope["query_string"] else b"")
        own = dict(self._routed.start_attempt())
        headers = [*((name, value) for name, value in self._headers() if name not in own), *own.items()]
        resources = resources or self._open
        url = candidate.endpoint.url + target.decode("latin-1")
        response = await self._traffic.client.send(url, body, headers, scope["method"])
        resources.callback(response.close)
        reply = _Reply(candidate, response)
        if response.status in INVALID and candidate.endpoint.rank is not None:
            reply.first_chunk = await read_chunk(response)
        if response.status != 200:
            return reply
        if reply.is_stream and self._routed.memory_is_short and self._routed.prefill is None:
            self._routed.drop_body()
            self._can_retry = False
        if reply.is_stream and not self._head_sent:
            first = asyncio.ensure_future(_first_event(response, candidate.endpoint.engine))
            resources.callback(first.cancel)
            if not (await asyncio.wait([first], timeout=HOLD_HEAD_S))[0]:
                await self._send_head(reply, self._routed.headers())
            reply.first_chunk, reply.output_at = await first
        elif reply.is_stream:
            reply.first_chunk, reply.output_at = await _first_event(response, candidate.endpoint.engine)
        elif self._routed.may_be_aborted and 0 < (response.content_length or 0) <= WHOLE_BYTES_MAX:
            reply.first_chunk = await read_limited(response)
        else:
            reply.first_chunk = await read_chunk(response)
        # Another engine's stream can still follow keep-alives.
        while reply.is_stream and 0 < keep_alive_bytes(reply.first_chunk) == len(reply.first_chunk):
            await self._send_head(reply, self._routed.headers())
            await self._send({"type": "http.response.body", "body": reply.first_chunk, "more_body": True})
            reply.first_chunk, reply.output_at = await _first_event(response, candidate.endpoint.engine)
        # A paused vLLM ends a stream of the Responses API after its announcements, without an error.
        is_empty = reply.output_at == len(reply.first_chunk) and response.content.at_eof()
        if reply.is_stream and is_empty and scope["method"] == "POST":
            raise aiohttp.ClientPayloadError("the engine's response stream ended before any output")
        return reply

    async def _send_head(self, reply: _Reply, added: list[tuple[str, str]], grown_bytes: int = 0) -> None:
        if self._head_sent:
            return
        self._head_sent, response, headers = True, reply.response, []
        if reply.is_stream:
            self._routed.spans.on_stream()
        origin = reply.candidate.endpoint.url.encode() + b"/"
        for name, value in response.raw_headers:
            lower = name.lower().decode("latin-1")
            if lower == "location" and value.startswith(origin):  # the client cannot reach the engine's address
                headers.append((name, b"/" + value.removeprefix(origin).lstrip(b"/")))
            elif lower == "content-length":
                headers += [] if reply.is_stream else [(name, b"%d" % (int(value) + grown_bytes))]
            elif lower not in HOP_HEADERS:
                headers.append((name, value))
        headers += [(name.encode(), value.encode()) for name, value in added]
        await self._send({"type": "http.response.start", "status": response.status, "headers": headers})

    async def _relay(self, reply: _Reply, added: list[tuple[str, str]]) -> None:
        """Send the response to the client, with the ``added`` headers.

        Raises:
            Refused: the response broke off before anything was sent.
        """
        routed, client = self._routed, BodyWriter(self._request.scope)
        correction = routed.usage_correction(reply.response.content_type)

        def inspect(chunk: bytes) -> bytes:
            routed.on_chunk(chunk)
            return chunk if correction is None else correction.feed(chunk)

        try:
            ready, read_bytes = inspect(reply.first_chunk), len(reply.first_chunk)
            # A correction changes the length, so the headers wait for it.
            while correction is not None and not ready and (chunk := await read_chunk(reply.response)):
                ready, read_bytes = inspect(chunk), read_bytes + len(chunk)
            await self._send_head(reply, added, len(ready) - read_bytes if ready else 0)
            client.write(ready)
            await relay_body(reply.response, lambda chunk: client.write(inspect(chunk)), client.drain)
        except FAILURES as error:
            self._routed.on_failure(Failure.MID_RESPONSE, f"its response broke off: {reason(error)}")
            if not self._head_sent:
                raise self._traffic.refuse(502, "the engine's response broke off; see the router's log") from None
            abort_response(self._request.scope)
            return
        self._routed.on_end()
        await self._send({"type": "http.response.body", "body": b"" if correction is None else correction.flush()})


async def _first_event(response: aiohttp.ClientResponse, engine: Endpoint) -> tuple[bytes, int]:
    """Read enough of a stream to tell whether it starts with an error or an abort. Return the bytes, and the length of
    their leading keep-alives and role events. Keep-alives alone are returned at once.

    vLLM sends a role event for each choice of a chat right before the engine's first output, which may be a failure.
    """
    held = bytearray()
    has_role = False
    rest = await read_chunk(response)
    while rest and len(held) + len(rest) < ROLE_BYTES_MAX:
        is_role = starts_with_role(rest)
        has_role |= is_role
        event_end = _EVENT_END.search(rest)
        skipped_bytes = event_end.end() if is_role and event_end else keep_alive_bytes(rest)
        if skipped_bytes:
            precedes_prefill = rest.startswith(b"event: response.")
            lag_s = STEP_LAG_S if precedes_prefill else ROLE_LAG_S
            held += rest[:skipped_bytes]
            rest = rest[skipped_bytes:]
            if has_role and not rest:
                rest = await read_chunk(response, within_s=lag_s)
                if not rest and precedes_prefill and engine.generation_paused:  # it may stop instead of resuming
                    rest = await read_chunk(response)
            continue
        # An event that echoes the prompt or the tools can be large.
        ends_within_json = b"data: {" in rest and not rest.endswith(b"\n")
        is_incomplete = event_end is None and (is_role or ends_within_json or is_partial_event(rest))
        more = await read_chunk(response) if is_incomplete else b""
        if not more:
            break
        rest += more
    return bytes(held) + rest, len(held)
