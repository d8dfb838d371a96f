"""The endpoint picker: an Envoy external processor that implements the Gateway API Inference Extension protocol.

Envoy sends a request's headers and body, and receives the chosen engine's address in the header
``x-gateway-destination-endpoint`` and in the dynamic metadata ``envoy.lb``.

Cache-aware routing requires the request body mode ``FULL_DUPLEX_STREAMED`` or ``BUFFERED``. In any other mode, Envoy
forwards the request before the router has seen the body, so the request is routed by engine load only.

With ``BUFFERED`` requests, ``STREAMED`` responses and ``allow_mode_override``, most streamed responses bypass the
picker (see :mod:`.stream_sample`). Envoy ignores overrides if either of its body modes is ``FULL_DUPLEX_STREAMED``.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final
from urllib.parse import unquote

import grpc

from p2pkv.errors import HostNotReady
from p2pkv.scheduler.engines.endpoint import RANK_HEADER, Endpoint
from p2pkv.scheduler.engines.health import Failure
from p2pkv.scheduler.requests.handoff import PREFILLER_HEADERS, SIDECAR_HEADERS
from p2pkv.scheduler.requests.routes import RESPONSES
from p2pkv.scheduler.requests.usage import UsageCorrection
from p2pkv.scheduler.routing.placement import same_weights
from p2pkv.scheduler.routing.queue import ReleaseReason
from p2pkv.scheduler.server import envoy_messages as ext
from p2pkv.scheduler.server.certificate import self_signed
from p2pkv.scheduler.server.envoy_messages import BodySendMode
from p2pkv.scheduler.server.forward import is_end_to_end
from p2pkv.scheduler.server.grpc_health import add_health
from p2pkv.scheduler.server.rank_retry import RankRetry
from p2pkv.scheduler.server.request import RoutedRequest
from p2pkv.scheduler.server.retry import INVALID, error_in_stream
from p2pkv.scheduler.server.stream_sample import StreamSample
from p2pkv.scheduler.server.traffic import SHUTTING_DOWN, Refused, Traffic

DESTINATION: Final = "x-gateway-destination-endpoint"
LB: Final = "envoy.lb"
SUBSET: Final = "envoy.lb.subset_hint"
DUPLEX: Final = BodySendMode.FULL_DUPLEX_STREAMED
BYPASS: Final = ext.ProcessingMode(
    request_body_mode=BodySendMode.NONE,
    response_body_mode=BodySendMode.NONE,
    response_trailer_mode=ext.SEND,
)
"""The mode without bodies. Waiting for trailers makes Envoy keep the gRPC stream open until the response ends."""
CHUNK_BYTES: Final = 60_000
"""Maximum number of body bytes per response to Envoy, whose messages are limited to 64 KiB."""
HEADERS_MAX: Final = 2_000
"""Maximum number of headers in a request from Envoy. Envoy's own default limit is 100."""
REJECT_S: Final = 1.0
"""Time for Envoy to receive the errors of the requests that are still waiting at the end of a shutdown."""


class EndpointPicker:
    """The gRPC service that Envoy calls, with one stream per HTTP request. Must be used from the event loop thread.

    Args:
        ready: a callback that returns True if the router is ready. The gRPC health service reports the result.
    """

    def __init__(self, traffic: Traffic, *, ready: Callable[[], bool]) -> None:
        self._traffic = traffic
        self._ready = ready
        self._server: grpc.aio.Server | None = None
        self._stop_at: float | None = None
        self._waits: set[asyncio.Timeout] = set()
        self._sample = StreamSample()
        self.port = 0

    async def start(self, address: str, *, tls: bool = False) -> None:
        """Start the gRPC server on ``host:port``. If ``tls`` is True, serve TLS with a newly generated self-signed
        certificate.

        Raises:
            ConfigError: the address cannot be bound.
        """
        # A buffered body is one message. With SO_REUSEPORT, a second router would silently share the port.
        longest = min(2 * self._traffic.body_max + (1 << 20), (1 << 31) - 1)
        server = grpc.aio.server(options=[("grpc.max_receive_message_length", longest), ("grpc.so_reuseport", 0)])
        process = grpc.stream_stream_rpc_method_handler(
            self._process, ext.ProcessingRequest.FromString, ext.ProcessingResponse.SerializeToString
        )
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(ext.SERVICE, {"Process": process})])
        add_health(server, self._ready)
        try:
            if tls:
                self.port = server.add_secure_port(address, grpc.ssl_server_credentials([self_signed()]))
            else:
                self.port = server.add_insecure_port(address)
        except RuntimeError as error:
            hint = "Set router.ext_proc to a free port of this host."
            raise HostNotReady("cannot listen for Envoy", address=address, hint=hint) from error
        await server.start()
        self._server = server

    async def stop(self, finish_s: float = 0.0) -> None:
        """Stop accepting requests, and wait up to ``finish_s`` seconds for in-flight requests to finish. Those
        that have no engine by then get status 503. A further call may shorten the time.
        """
        self._stop_at = asyncio.get_running_loop().time() + finish_s
        if self._traffic.queue is not None:  # a request that Envoy has forwarded may outlive the router
            self._traffic.queue.suspend(None, ReleaseReason.SHUTDOWN, finish_s + REJECT_S)
        for wait in self._waits:
            if not wait.expired():
                wait.reschedule(self._stop_at)
        if self._server is not None:
            await self._server.stop(finish_s + REJECT_S)

    async def _route(self, stream: _Stream, message: ext.ProcessingRequest) -> Iterable[ext.ProcessingResponse]:
        """Handle a message that may have to wait for the queue or for a prefiller.

        Raises:
            Refused: the router rejects the request, or shuts down first.
        """
        wait = asyncio.timeout_at(self._stop_at)
        try:
            async with wait:
                self._waits.add(wait)
                return await stream.handle(message)
        except TimeoutError:
            raise self._traffic.refuse(503, SHUTTING_DOWN) from None
        finally:
            self._waits.discard(wait)

    async def _process(self, request_iterator: object, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        """Handle Envoy's message stream for one HTTP request."""
        with (
            RoutedRequest(self._traffic) as routed,
            contextlib.closing(_Stream(self._traffic, routed, self._sample, context.peer())) as stream,
        ):
            try:
                while (message := await context.read()) is not grpc.aio.EOF:
                    for response in await (stream.handle(message) if routed.order else self._route(stream, message)):
                        await context.write(response)
                    message = response = None  # they may hold a request's body, for as long as the response lasts
            except Refused as refused:
                routed.spans.on_error(refused.status)
                await context.write(_immediate(refused.status, refused.headers.items(), refused.body))


class _Stream:
    """The state of Envoy's message stream for one HTTP request."""

    def __init__(self, traffic: Traffic, routed: RoutedRequest, sample: StreamSample, connection: str) -> None:
        self._traffic = traffic
        self._routed = routed
        self._sample = sample
        self._connection = connection
        self._in_sample = contextlib.ExitStack()
        self._rank_retry = RankRetry(traffic, routed)
        self._is_replaced = False  # the client has got the stream of a repeated request instead
        self._streams = self._bypassed = self._is_stored = False
        self._headers: dict[str, str] = {}
        self._subset: frozenset[str] | None = None
        self._path = ""
        self._tunnel = False
        self._correction: UsageCorrection | None = None
        self._model = ""  # set if a sidecar runs the handoff
        # The protocol's default, for gateways that do not send their body modes.
        self._request_mode = self._response_mode = DUPLEX

    def close(self) -> None:
        """Record that the response has ended."""
        self._in_sample.close()
        self._rank_retry.close()
        if self._streams:
            unread = self._bypassed or self._response_mode == BodySendMode.NONE
            self._traffic.picker_streams["bypassed" if unread else "read"] += 1

    async def handle(self, message: ext.ProcessingRequest) -> Iterable[ext.ProcessingResponse]:
        """Return the responses to one message from Envoy.

        Raises:
            Refused: the router rejects the request instead of routing it.
        """
        match message.WhichOneof("request"):
            case "request_headers":
                return await self._request_headers(message)
            case "request_body":
                return await self._request_body(message.request_body)
            case "request_trailers":
                body = (
                    await self._pass_body(ends=False) if self._request_mode == DUPLEX and not self._routed.order else []
                )
                return itertools.chain(body, [ext.ProcessingResponse(request_trailers=ext.TrailersResponse())])
            case "response_headers":
                return [await self._response_headers(message)]
            case "response_body":
                return await self._response_body(message.response_body)
            case "response_trailers":
                self._routed.on_end()
                rest = self._correction.flush() if self._correction and self._response_mode == DUPLEX else b""
                body = _chunks("response_body", rest, False) if rest else []
                return [*body, ext.ProcessingResponse(response_trailers=ext.TrailersResponse())]
        return []

    async def _response_body(self, part: ext.HttpBody) -> Iterable[ext.ProcessingResponse]:
        if self._bypassed:
            self._bypassed = False
            self._sample.on_override_ignored(self._connection)
        body = await self._body_for_client(part)
        if self._response_mode == DUPLEX:
            return _chunks("response_body", body, part.end_of_stream)
        changed = None if body == part.body else ext.CommonResponse(body_mutation=ext.BodyMutation(body=body))
        return [ext.ProcessingResponse(response_body=ext.BodyResponse(response=changed))]

    async def _body_for_client(self, part: ext.HttpBody) -> bytes:
        """Inspect a part of the engine's response, and return what the client gets in its place."""
        if self._is_replaced:
            return b""
        received: bytes = part.body
        if self._rank_retry.is_possible and received:
            is_refusal = error_in_stream(received, first_event_only=True) in INVALID  # vLLM has sent status 200 by then
            replacement = await self._rank_retry.run(self._headers) if is_refusal else None
            self._rank_retry.close()
            if replacement is not None:
                self._is_replaced = True
                return replacement.body
        self._routed.on_chunk(received)
        if part.end_of_stream:
            self._routed.on_end()
        if self._correction is None:
            return received
        last = part.end_of_stream or self._response_mode not in (DUPLEX, BodySendMode.STREAMED)
        return self._correction.feed(received) + (self._correction.flush() if last else b"")

    async def _request_headers(self, message: ext.ProcessingRequest) -> Iterable[ext.ProcessingResponse]:
        if message.HasField("protocol_config"):
            modes = message.protocol_config
            self._request_mode, self._response_mode = modes.request_body_mode, modes.response_body_mode
        if len(message.request_headers.headers.headers) > HEADERS_MAX:
            raise self._traffic.refuse(431, f"the request has more than {HEADERS_MAX} headers")
        self._headers = _headers(message.request_headers)
        self._path = unquote(self._headers.get(":path", "").partition("?")[0])
        self._routed.spans.start(self._headers.get(":method", ""), self._path, self._headers)
        self._subset = _subset(message)
        buffers = self._request_mode in (DUPLEX, BodySendMode.BUFFERED)
        self._routed.admit(self._headers.get("content-length", "") if buffers else "")
        self._tunnel = (
            self._headers.get("upgrade", "").lower() == "websocket" or self._headers.get(":method") == "CONNECT"
        )
        if self._tunnel:  # its body has no end
            decided = await self._decide("request_headers")
            if self._may_override:
                decided.mode_override.CopyFrom(BYPASS)
            return [decided]
        if message.request_headers.end_of_stream or not buffers:
            decided = await self._decide("request_headers")
            if not message.request_headers.end_of_stream:
                self._routed.body_withheld(BodySendMode.name_of(self._request_mode))
            return [decided]
        return [] if self._request_mode == DUPLEX else [ext.ProcessingResponse(request_headers=ext.HeadersResponse())]

    async def _request_body(self, part: ext.HttpBody) -> Iterable[ext.ProcessingResponse]:
        if self._tunnel and self._request_mode == DUPLEX:
            return _chunks("request_body", part.body, part.end_of_stream)
        if self._routed.order:  # already routed
            # Some Envoys send the last part of a duplex body twice, and fail the request if that is answered.
            return [] if self._request_mode == DUPLEX else [ext.ProcessingResponse(request_body=ext.BodyResponse())]
        self._routed.add(part.body)
        if self._request_mode == DUPLEX:
            return await self._pass_body(ends=True) if part.end_of_stream else []
        decided = await self._decide("request_body")
        self._rank_retry.on_forwarded()
        return [decided]

    async def _pass_body(self, *, ends: bool) -> Iterable[ext.ProcessingResponse]:
        """Return the ext_proc responses that carry the routing decision and then the request body. The body must be
        sent back because Envoy does not keep a copy in ``FULL_DUPLEX_STREAMED`` mode.
        """
        decided = await self._decide("request_headers")

        def responses() -> Iterator[ext.ProcessingResponse]:
            yield decided
            yield from _chunks("request_body", self._routed.body, ends)
            self._rank_retry.on_forwarded()

        return responses()

    async def _decide(self, field: str) -> ext.ProcessingResponse:
        """Choose the engines for a request, and return an ext_proc response that gives their addresses to Envoy.
        ``field`` selects whether the response answers Envoy's headers message or its body message.
        """
        routed, path = self._routed, self._path
        sees_response = self._response_mode in (DUPLEX, BodySendMode.STREAMED)
        await routed.choose(
            path,
            self._headers,
            only=self._subset,
            sees_response=sees_response,
            has_sidecar=True,
            has_deadline=self._request_mode != DUPLEX,  # Envoy's message_timeout
        )
        self._is_stored = path == RESPONSES and routed.fields.value("store") is not False
        added, hidden = [], [*SIDECAR_HEADERS]
        if (prefill := routed.prefill) is not None and prefill.delegated:
            added += [(name, prefill.handoff.prefiller.endpoint.address) for name in PREFILLER_HEADERS]
            hidden.append(RANK_HEADER)
        elif prefill is not None:
            forwarded = [(k, v) for k, v in self._headers.items() if is_end_to_end(k) and k not in SIDECAR_HEADERS]
            await prefill.run(path, routed.fields, forwarded)
            routed.go_to(prefill.handoff.decoder if prefill.succeeded else routed.order[0])
            routed.end_prefill()
        self._rank_retry.prepare()
        added += routed.start_attempt()
        # Envoy retries with the same headers, so a fallback must have the rank that they name.
        first, *others = (each.endpoint for each in routed.order)
        others = [each for each in others if routed.rank is None or routed.rank in each.accepted_ranks]
        others = [each for each in others if not each.is_prefiller]
        if not first.engine.generation_paused:  # a retry there could wait for hours
            others = [other for other in others if not other.engine.generation_paused]
        if prefill is not None and prefill.delegated:  # a fallback's sidecar would use the same prefiller
            prefiller, model = prefill.handoff.prefiller.endpoint, routed.fields.string("model")
            others = [each for each in others if each.mode == first.mode and same_weights((prefiller, each), model)]
            self._model = model
        if self._traffic.settings.ext_proc_fallbacks:
            servers = {first.server}
            now = time.monotonic()
            others.sort(key=lambda each: not each.is_fallback_for(servers, now))
        names = ",".join(each.address for each in (first, *others[: self._traffic.settings.ext_proc_fallbacks]))
        headers = _set([(DESTINATION, names), *added])
        headers.remove_headers.extend(name for name in hidden if name in self._headers.keys() - dict(added))
        common = ext.CommonResponse(header_mutation=headers, clear_route_cache=True)
        response = ext.ProcessingResponse(**{field: {"response": common}})
        response.dynamic_metadata.update({LB: {DESTINATION: names}})
        return response

    async def _response_headers(self, message: ext.ProcessingRequest) -> ext.ProcessingResponse:
        routed = self._routed
        served = message.metadata_context.filter_metadata[LB].fields[f"{DESTINATION}-served"].string_value
        headers = _headers(message.response_headers)
        status = headers.get(":status", "")
        if routed.prefill is not None:  # the sidecar has called the prefiller, and then the decoder
            handoff = routed.prefill.handoff
            if served and served != handoff.decoder.endpoint.address and status.startswith("2"):
                self._check_weights(handoff.prefiller.endpoint, served)
            routed.go_to(handoff.decoder)
            routed.end_prefill()
        for fallback in routed.order[1:]:
            if fallback.endpoint.address == served:
                routed.on_failure(Failure.GATEWAY_RETRY, "the gateway retried it on another engine")
                routed.abandon()
                routed.go_to(fallback)
        code = int(status) if status.isdecimal() else 0
        # Envoy dates its own replies later. A request that one of its filters has refused must not be repeated.
        is_refused_by_engine = code in INVALID and "date" in headers
        if is_refused_by_engine and self._rank_retry.is_possible:
            replacement = await self._rank_retry.run(self._headers)
            if replacement is not None:
                return _immediate(200, replacement.headers, replacement.body)
        added = routed.on_response(code)
        mutation = _set(added)
        content_type = headers.get("content-type", "").lower()
        self._streams = status == "200" and content_type.startswith("text/event-stream")
        if self._streams:
            routed.spans.on_stream()
        else:
            self._rank_retry.close()
        if message.response_headers.end_of_stream or self._response_mode == BodySendMode.NONE:
            routed.on_end()
        self._correction = routed.usage_correction(content_type)
        if self._correction is not None and self._response_mode == BodySendMode.NONE:
            routed.on_usage_uncorrected("Envoy's response_body_mode is NONE; set it to STREAMED")
        elif self._correction is not None:
            mutation.remove_headers.append("content-length")
        response = ext.HeadersResponse(response=ext.CommonResponse(header_mutation=mutation))
        return ext.ProcessingResponse(response_headers=response, mode_override=self._response_override())

    @property
    def _may_override(self) -> bool:
        return DUPLEX not in (self._request_mode, self._response_mode)

    def _response_override(self) -> ext.ProcessingMode | None:
        """Return the mode in which the response's body bypasses the picker, or None if the picker reads the body."""
        at = self._routed.current
        if not (self._streams and at and self._may_override and self._response_mode == BodySendMode.STREAMED):
            return None
        needed = self._correction is not None or self._is_stored  # a stored response's id is in its first event
        may_be_refused = self._rank_retry.is_possible and not at.endpoint.has_served
        is_sampled = self._sample.includes(at.endpoint, at.prefill_s, self._connection, time.monotonic())
        if needed or may_be_refused or is_sampled:
            self._in_sample.enter_context(self._sample.reading(at.endpoint))
            return None
        self._bypassed = True
        self._rank_retry.close()
        self._routed.on_body_bypassed()
        return BYPASS

    def _check_weights(self, prefiller: Endpoint, served: str) -> None:
        """Check a decoder that the gateway has used instead of the router's choice.

        Raises:
            Refused: it may have other weights than the prefiller, so its response may come from wrong KV.
        """
        decoder = next((each for each in self._traffic.chooser.fleet.all if each.address == served), None)
        if decoder is None or not same_weights((prefiller, decoder), self._model):
            problem = f"the gateway chose decoder {served}, which is not known to have the weights of {prefiller.url}"
            self._traffic.report("retry", problem)
            raise self._traffic.refuse(503, "the gateway chose a decoder whose weights may differ from the prefiller's")


def _immediate(status: int, headers: Iterable[tuple[str, str]], body: bytes) -> ext.ProcessingResponse:
    """Return the message with which Envoy sends this response instead of an engine's."""
    immediate = ext.ImmediateResponse(body=body, headers=_set(headers))
    immediate.status.code = status
    return ext.ProcessingResponse(immediate_response=immediate)


def _headers(of: ext.HttpHeaders) -> dict[str, str]:
    return {each.key.lower(): (each.raw_value or each.value.encode()).decode("latin-1") for each in of.headers.headers}


def _subset(message: ext.ProcessingRequest) -> frozenset[str] | None:
    """Return the engine addresses that the gateway allows for a request, or None if it allows all."""
    hint = message.metadata_context.filter_metadata.get(SUBSET)
    if hint is None or f"{DESTINATION}-subset" not in hint.fields:
        return None
    value = hint.fields[f"{DESTINATION}-subset"]
    listed = [each.string_value for each in value.list_value.values] or value.string_value.split(",")
    return frozenset(each.strip() for each in listed if each.strip())


def _set(headers: Iterable[tuple[str, str]]) -> ext.HeaderMutation:
    """Return a header mutation that sets these headers, overwriting any values that the client sent."""
    action = ext.OVERWRITE_IF_EXISTS_OR_ADD
    values = [{"key": name, "raw_value": value.encode()} for name, value in headers]
    return ext.HeaderMutation(set_headers=[{"header": each, "append_action": action} for each in values])


def _chunks(field: str, body: bytes, ends: bool) -> Iterator[ext.ProcessingResponse]:
    """Yield the messages that return a part of a duplex body to Envoy."""
    for at in range(0, max(1, len(body)), CHUNK_BYTES):
        message = ext.ProcessingResponse()  # filled in place, because each nested constructor would copy its argument
        chunk = getattr(message, field).response.body_mutation.streamed_response
        chunk.body, chunk.end_of_stream = body[at : at + CHUNK_BYTES], ends and at + CHUNK_BYTES >= len(body)
        yield message
