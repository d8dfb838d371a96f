"""The same choice for Envoy: its external processor, as the Gateway API's inference extension describes it.

Envoy shows a request's headers and body, and hears which endpoint to send it to: in the header
``x-gateway-destination-endpoint`` and in the dynamic metadata ``envoy.lb``, with those to try next behind a comma.

Of the ways in which Envoy may send the body, ``FULL_DUPLEX_STREAMED`` and ``BUFFERED`` work. With the others it goes
upstream before it is seen, and load alone decides.
"""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Final

import grpc
import msgspec
from envoy.config.core.v3.base_pb2 import HeaderValue, HeaderValueOption
from envoy.extensions.filters.http.ext_proc.v3.processing_mode_pb2 import ProcessingMode
from envoy.service.ext_proc.v3 import external_processor_pb2 as ext
from envoy.service.ext_proc.v3.external_processor_pb2_grpc import (
    ExternalProcessorServicer,
    add_ExternalProcessorServicer_to_server,
)
from google.protobuf.struct_pb2 import Struct
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from p2pkv.errors import ConfigError
from p2pkv.scheduler.certificate import self_signed
from p2pkv.scheduler.choice import Chooser, Chosen
from p2pkv.scheduler.endpoints import Endpoint
from p2pkv.scheduler.plugins import Candidate
from p2pkv.scheduler.router import PROMPTS, SESSION, TRIES, Sent, read, why

log = logging.getLogger(__name__)

DESTINATION: Final = "x-gateway-destination-endpoint"
LB: Final = "envoy.lb"
SUBSET: Final = "envoy.lb.subset_hint"
SERVICE: Final = "envoy.service.ext_proc.v3.ExternalProcessor"
CHUNK_BYTES: Final = 60_000
"""Of a body in one answer: Envoy's messages have 64 KiB at most."""


class Processor(ExternalProcessorServicer):  # type: ignore[misc]
    """One for all of Envoy's streams; a stream is a request. On the event loop.

    Args:
        ready: whether it is to be asked now.
    """

    def __init__(
        self, chooser: Chooser, *, body_max: int, ready: Callable[[], bool], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._chooser = chooser
        self._body_max = body_max
        self._ready = ready
        self._clock = clock
        self._server: grpc.aio.Server | None = None
        self.port = 0

    async def start(self, address: str, *, tls: bool = False) -> None:
        """Listen on ``host:port``. ``tls``: with a certificate made now, which nobody can verify.

        Raises:
            ConfigError: that cannot be had.
        """
        server = grpc.aio.server()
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
        stream = _Stream(self._chooser, self._body_max, self._clock)
        try:
            async for message in request_iterator:
                async for answer in stream.take(message):
                    yield answer
        finally:
            stream.end()


class _Stream:
    def __init__(self, chooser: Chooser, body_max: int, clock: Callable[[], float]) -> None:
        self._chooser = chooser
        self._body_max = body_max
        self._clock = clock
        self._headers: dict[str, str] = {}
        self._subset: frozenset[str] | None = None
        self._body = bytearray()
        self._duplex = False
        self._duplex_back = False
        self._good = False
        self._chosen: Candidate | None = None
        self._sent: Sent | None = None

    async def take(self, message: ext.ProcessingRequest) -> AsyncIterator[ext.ProcessingResponse]:
        """What to answer to one of Envoy's messages."""
        kind = message.WhichOneof("request")
        if kind == "request_headers":
            modes = message.protocol_config
            self._duplex = modes.request_body_mode == ProcessingMode.FULL_DUPLEX_STREAMED
            self._duplex_back = modes.response_body_mode == ProcessingMode.FULL_DUPLEX_STREAMED
            self._headers = {each.key.lower(): _text(each) for each in message.request_headers.headers.headers}
            self._subset = _subset(message)
            waits = not message.request_headers.end_of_stream and (
                self._duplex or modes.request_body_mode == ProcessingMode.BUFFERED
            )
            if not waits:
                yield await self._decide("request_headers")
            elif not self._duplex:
                yield ext.ProcessingResponse(request_headers=ext.HeadersResponse())
        elif kind == "request_body":
            async for answer in self._take_body(message.request_body):
                yield answer
        elif kind == "response_headers":
            self._good = _status(message) == "200"
            told = [("x-p2pkv-why", why(self._chosen))] if self._chosen is not None else []
            yield ext.ProcessingResponse(response_headers=ext.HeadersResponse(response=_with(told)))
        elif kind == "response_body":
            if self._sent is not None and message.response_body.body:
                self._sent.came(200 if self._good else 0)
            yield ext.ProcessingResponse(response_body=_echo(message.response_body, self._duplex_back))
        elif kind == "request_trailers":
            if self._duplex and self._chosen is None:
                async for answer in self._take_body(ext.HttpBody(end_of_stream=True), trailers=True):
                    yield answer
            yield ext.ProcessingResponse(request_trailers=ext.TrailersResponse())
        elif kind == "response_trailers":
            yield ext.ProcessingResponse(response_trailers=ext.TrailersResponse())

    async def _take_body(self, part: ext.HttpBody, *, trailers: bool = False) -> AsyncIterator[ext.ProcessingResponse]:
        self._body += part.body
        if len(self._body) > self._body_max:
            yield _refuse(413, f"a request has {self._body_max} bytes at most")
            return
        if not part.end_of_stream:
            return
        if not self._duplex:
            yield await self._decide("request_body")
            return
        decided = await self._decide("request_headers")
        yield decided
        if decided.WhichOneof("response") == "immediate_response":
            return
        for at in range(0, max(1, len(self._body)), CHUNK_BYTES):
            last = at + CHUNK_BYTES >= len(self._body) and not trailers
            chunk = ext.StreamedBodyResponse(body=bytes(self._body[at : at + CHUNK_BYTES]), end_of_stream=last)
            mutation = ext.BodyMutation(streamed_response=chunk)
            yield ext.ProcessingResponse(
                request_body=ext.BodyResponse(response=ext.CommonResponse(body_mutation=mutation))
            )

    async def _decide(self, where: str) -> ext.ProcessingResponse:
        """The engine, as the answer to a request's headers or body."""
        path = self._headers.get(":path", "").partition("?")[0]
        body: dict[str, Any] = {}
        if self._body:
            try:
                body = read(self._body)
            except ValueError as error:
                return _refuse(400, str(error))
        session = next((self._headers[name] for name in SESSION if name in self._headers), "")
        prompt = body if path in PROMPTS else {"model": body.get("model", "")}
        chosen = await self._chooser.choose(prompt, session, only=self._allowed if self._subset is not None else None)
        if not chosen.order:
            return _refuse(503, "no engine answers now")
        self._begin(chosen)
        names = ",".join(each.endpoint.address for each in chosen.order[:TRIES])
        common = _with([(DESTINATION, names)], clear_route_cache=True)
        metadata = Struct()
        metadata.update({LB: {DESTINATION: names}})
        if where == "request_headers":
            return ext.ProcessingResponse(
                request_headers=ext.HeadersResponse(response=common), dynamic_metadata=metadata
            )
        return ext.ProcessingResponse(request_body=ext.BodyResponse(response=common), dynamic_metadata=metadata)

    def _allowed(self, endpoint: Endpoint) -> bool:
        return self._subset is not None and endpoint.address in self._subset

    def _begin(self, chosen: Chosen) -> None:
        self._chosen = first = chosen.order[0]
        self._chooser.picked(chosen, first)
        streams = chosen.request.streams and self._duplex_back  # its headers come before anything is computed
        self._sent = Sent(chosen.request, first, self._clock, streams=streams)

    def end(self) -> None:
        """The request is over."""
        if self._sent is not None:
            self._sent.ended()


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


def _text(header: HeaderValue) -> str:
    raw: bytes = header.raw_value or header.value.encode()
    return raw.decode("utf-8", "replace")


def _status(message: ext.ProcessingRequest) -> str:
    return next((_text(each) for each in message.response_headers.headers.headers if each.key == ":status"), "")


def _subset(message: ext.ProcessingRequest) -> frozenset[str] | None:
    """Endpoints that the gateway allows; None: all."""
    hint = message.metadata_context.filter_metadata.get(SUBSET)
    if hint is None or f"{DESTINATION}-subset" not in hint.fields:
        return None
    value = hint.fields[f"{DESTINATION}-subset"]
    listed = [each.string_value for each in value.list_value.values] or value.string_value.split(",")
    return frozenset(each.strip() for each in listed if each.strip())


def _with(headers: Sequence[tuple[str, str]], *, clear_route_cache: bool = False) -> ext.CommonResponse:
    options = [
        HeaderValueOption(
            header=HeaderValue(key=name, raw_value=value.encode()),
            append_action=HeaderValueOption.OVERWRITE_IF_EXISTS_OR_ADD,
        )
        for name, value in headers
    ]
    return ext.CommonResponse(
        header_mutation=ext.HeaderMutation(set_headers=options), clear_route_cache=clear_route_cache
    )


def _echo(part: ext.HttpBody, duplex: bool) -> ext.BodyResponse:
    if not duplex:
        return ext.BodyResponse()
    chunk = ext.StreamedBodyResponse(body=part.body, end_of_stream=part.end_of_stream)
    return ext.BodyResponse(response=ext.CommonResponse(body_mutation=ext.BodyMutation(streamed_response=chunk)))


def _refuse(status: int, message: str) -> ext.ProcessingResponse:
    body = msgspec.json.encode({"error": {"message": message, "code": status}})
    answer = ext.ImmediateResponse(body=body)
    answer.status.code = status
    return ext.ProcessingResponse(immediate_response=answer)
