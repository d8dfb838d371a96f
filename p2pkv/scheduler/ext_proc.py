"""The same choice for Envoy: its external processor, as the Gateway API's inference extension describes it.

Envoy shows a request's headers and body, and hears which endpoint to send it to: in the header
``x-gateway-destination-endpoint`` and in the dynamic metadata ``envoy.lb``, with those to try next behind a comma.

Of the ways in which Envoy may send the body, ``FULL_DUPLEX_STREAMED`` and ``BUFFERED`` work. With the others it goes
upstream before it is seen, and load alone decides.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Any, Final

import grpc
from envoy.config.core.v3.base_pb2 import HeaderValue, HeaderValueOption
from envoy.extensions.filters.http.ext_proc.v3.processing_mode_pb2 import ProcessingMode
from envoy.service.ext_proc.v3 import external_processor_pb2 as ext
from envoy.service.ext_proc.v3.external_processor_pb2_grpc import (
    ExternalProcessorServicer,
    add_ExternalProcessorServicer_to_server,
)
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from p2pkv.errors import ConfigError
from p2pkv.scheduler.certificate import self_signed
from p2pkv.scheduler.traffic import Refused, RoutedRequest, Traffic

DESTINATION: Final = "x-gateway-destination-endpoint"
LB: Final = "envoy.lb"
SUBSET: Final = "envoy.lb.subset_hint"
SERVICE: Final = "envoy.service.ext_proc.v3.ExternalProcessor"
DUPLEX: Final = ProcessingMode.FULL_DUPLEX_STREAMED
CHUNK_BYTES: Final = 60_000
"""Of a body in one answer: Envoy's messages have 64 KiB at most."""


class Processor(ExternalProcessorServicer):  # type: ignore[misc]
    """One for all of Envoy's streams; a stream is a request. On the event loop.

    Args:
        ready: whether it is to be asked now.
    """

    def __init__(self, traffic: Traffic, *, ready: Callable[[], bool]) -> None:
        self._traffic = traffic
        self._ready = ready
        self._server: grpc.aio.Server | None = None
        self.port = 0

    async def start(self, address: str, *, tls: bool = False) -> None:
        """Listen on ``host:port``. ``tls``: with a certificate made now, which nobody can verify.

        Raises:
            ConfigError: that cannot be had.
        """
        # A buffered body is one message. With SO_REUSEPORT a second router would share the port without a word.
        longest = min(2 * self._traffic.body_max + (1 << 20), (1 << 31) - 1)
        server = grpc.aio.server(options=[("grpc.max_receive_message_length", longest), ("grpc.so_reuseport", 0)])
        add_ExternalProcessorServicer_to_server(self, server)
        health_pb2_grpc.add_HealthServicer_to_server(_Health(self._ready), server)
        try:
            if tls:
                self.port = server.add_secure_port(address, grpc.ssl_server_credentials([self_signed()]))
            else:
                self.port = server.add_insecure_port(address)
        except RuntimeError as error:
            hint = "Set router.ext_proc to a free port of this host."
            raise ConfigError("cannot listen for Envoy", address=address, hint=hint) from error
        await server.start()
        self._server = server

    async def stop(self, finish_s: float = 0.0) -> None:
        """Take no more requests, and wait for those under way, for so many seconds at most."""
        if self._server is not None:
            await self._server.stop(finish_s)

    async def Process(
        self, request_iterator: AsyncIterator[ext.ProcessingRequest], context: object
    ) -> AsyncIterator[ext.ProcessingResponse]:
        """One request of Envoy's."""
        with RoutedRequest(self._traffic) as routed:
            stream = _Stream(routed)
            try:
                async for message in request_iterator:
                    for answer in await stream.take(message):
                        yield answer
            except Refused as refused:
                immediate = ext.ImmediateResponse(body=refused.body, headers=_set(refused.headers.items()))
                immediate.status.code = refused.status
                yield ext.ProcessingResponse(immediate_response=immediate)


class _Stream:
    """Envoy's messages about one request."""

    def __init__(self, routed: RoutedRequest) -> None:
        self._routed = routed
        self._headers: dict[str, str] = {}
        self._subset: frozenset[str] | None = None
        # What the protocol prescribes, for a gateway that does not name its modes.
        self._mode = self._mode_back = DUPLEX

    async def take(self, message: ext.ProcessingRequest) -> Iterable[ext.ProcessingResponse]:
        """What to answer to a message.

        Raises:
            Refused: the request goes to no engine.
        """
        match message.WhichOneof("request"):
            case "request_headers":
                return await self._request_headers(message)
            case "request_body":
                return await self._request_body(message.request_body)
            case "request_trailers":
                body = await self._pass_body(ends=False) if self._mode == DUPLEX and not self._routed.order else []
                return itertools.chain(body, [ext.ProcessingResponse(request_trailers=ext.TrailersResponse())])
            case "response_headers":
                return [ext.ProcessingResponse(response_headers=self._response_headers(message))]
            case "response_body":
                part = message.response_body
                self._routed.came(part.body)
                echo = _chunk(part.body, part.end_of_stream) if self._mode_back == DUPLEX else ext.BodyResponse()
                return [ext.ProcessingResponse(response_body=echo)]
            case "response_trailers":
                return [ext.ProcessingResponse(response_trailers=ext.TrailersResponse())]
        return []

    async def _request_headers(self, message: ext.ProcessingRequest) -> Iterable[ext.ProcessingResponse]:
        if message.HasField("protocol_config"):
            modes = message.protocol_config
            self._mode, self._mode_back = modes.request_body_mode, modes.response_body_mode
        self._headers = _headers(message.request_headers)
        self._subset = _subset(message)
        self._routed.add(b"")  # a full router refuses it now
        if message.request_headers.end_of_stream or self._mode not in (DUPLEX, ProcessingMode.BUFFERED):
            return [await self._decide("request_headers")]
        return [] if self._mode == DUPLEX else [ext.ProcessingResponse(request_headers=ext.HeadersResponse())]

    async def _request_body(self, part: ext.HttpBody) -> Iterable[ext.ProcessingResponse]:
        if self._routed.order:  # it is on its way already
            # Some Envoys send the last part of a duplex body twice, and fail the request if that is answered.
            return [] if self._mode == DUPLEX else [ext.ProcessingResponse(request_body=ext.BodyResponse())]
        self._routed.add(part.body)
        if self._mode == DUPLEX:
            return await self._pass_body(ends=True) if part.end_of_stream else []
        decided = await self._decide("request_body")
        self._routed.drop_body()
        return [decided]

    async def _pass_body(self, *, ends: bool) -> Iterable[ext.ProcessingResponse]:
        """The engine, and then the body, which Envoy has not kept."""
        decided = await self._decide("request_headers")

        def answers() -> Iterator[ext.ProcessingResponse]:
            yield decided
            body = self._routed.body
            for at in range(0, max(1, len(body)), CHUNK_BYTES):
                last = ends and at + CHUNK_BYTES >= len(body)
                yield ext.ProcessingResponse(request_body=_chunk(bytes(body[at : at + CHUNK_BYTES]), last))
            self._routed.drop_body()

        return answers()

    async def _decide(self, field: str) -> ext.ProcessingResponse:
        """The engines, as the answer to a request's headers or body."""
        routed, path = self._routed, self._headers.get(":path", "").partition("?")[0]
        sees_answer = self._mode_back in (DUPLEX, ProcessingMode.STREAMED)
        await routed.choose(path, self._headers, only=self._subset, sees_answer=sees_answer)
        routed.go_to(routed.order[0])
        names = ",".join(each.endpoint.address for each in routed.order)
        common = ext.CommonResponse(header_mutation=_set([(DESTINATION, names)]), clear_route_cache=True)
        answer = ext.ProcessingResponse(**{field: {"response": common}})
        answer.dynamic_metadata.update({LB: {DESTINATION: names}})
        return answer

    def _response_headers(self, message: ext.ProcessingRequest) -> ext.HeadersResponse:
        routed = self._routed
        served = message.metadata_context.filter_metadata[LB].fields[f"{DESTINATION}-served"].string_value
        for fallback in routed.order[1:]:
            if fallback.endpoint.address == served:
                routed.not_taken()
                routed.go_to(fallback)
        status = _headers(message.response_headers).get(":status", "")
        told = routed.answered(int(status) if status.isdecimal() else 0)
        return ext.HeadersResponse(response=ext.CommonResponse(header_mutation=_set(told)))


class _Health(health.aio.HealthServicer):  # type: ignore[misc]
    """Serving while the router is ready; alive always."""

    def __init__(self, ready: Callable[[], bool]) -> None:
        super().__init__()
        self._ready_now = ready

    async def Check(
        self, request: health_pb2.HealthCheckRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> health_pb2.HealthCheckResponse:
        """One question."""
        if request.service not in ("", "liveness", "readiness", SERVICE):
            await context.abort(grpc.StatusCode.NOT_FOUND, "there is no such service")
        good = request.service == "liveness" or self._ready_now()
        answers = health_pb2.HealthCheckResponse
        return answers(status=answers.SERVING if good else answers.NOT_SERVING)


def _headers(of: ext.HttpHeaders) -> dict[str, str]:
    return {each.key.lower(): each.raw_value.decode("latin-1") or each.value for each in of.headers.headers}


def _subset(message: ext.ProcessingRequest) -> frozenset[str] | None:
    """Endpoints that the gateway allows; None: all."""
    hint = message.metadata_context.filter_metadata.get(SUBSET)
    if hint is None or f"{DESTINATION}-subset" not in hint.fields:
        return None
    value = hint.fields[f"{DESTINATION}-subset"]
    listed = [each.string_value for each in value.list_value.values] or value.string_value.split(",")
    return frozenset(each.strip() for each in listed if each.strip())


def _set(headers: Iterable[tuple[str, str]]) -> ext.HeaderMutation:
    """Whatever a client has sent under these names is replaced."""
    action = HeaderValueOption.OVERWRITE_IF_EXISTS_OR_ADD
    values = [HeaderValue(key=name, raw_value=value.encode()) for name, value in headers]
    return ext.HeaderMutation(set_headers=[HeaderValueOption(header=each, append_action=action) for each in values])


def _chunk(body: bytes, last: bool) -> ext.BodyResponse:
    chunk = ext.StreamedBodyResponse(body=body, end_of_stream=last)
    return ext.BodyResponse(response=ext.CommonResponse(body_mutation=ext.BodyMutation(streamed_response=chunk)))
