"""Adapts the OpenTelemetry SDK, which reads its own variables and exports from a bounded queue on its own thread."""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from opentelemetry import trace
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter, SpanExporter, SpanExportResult
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

import p2pkv
from p2pkv.tracing.health import ExportHealth
from p2pkv.tracing.variables import ExportSettings

_W3C: Final = TraceContextTextMapPropagator()


class Pipeline:
    """A tracer provider and its exporters. It is not the global one, so libraries cannot add spans with URLs or keys.

    Raises:
        ImportError: the exporter's package is missing.
        ValueError: a variable is invalid.
    """

    def __init__(self, service: str, exporters: Sequence[str], settings: ExportSettings, health: ExportHealth) -> None:
        sdk_log = logging.getLogger("opentelemetry")
        sdk_log.handlers, sdk_log.propagate = [health], False
        sdk_log.setLevel(logging.WARNING)
        defaults = {"service.name": service, "service.version": p2pkv.__version__, "host.name": socket.gethostname()}
        resource = Resource.create(defaults).merge(OTELResourceDetector().detect())
        self._provider = TracerProvider(resource=resource, shutdown_on_exit=False)
        for exporter in [
            _OtlpExporter(settings, health) if name == "otlp" else ConsoleSpanExporter() for name in exporters
        ]:
            self._provider.add_span_processor(BatchSpanProcessor(exporter, max_export_batch_size=settings.batch_spans))
        self.tracer = self._provider.get_tracer("p2pkv", p2pkv.__version__)
        self.health = health

    def start(self, name: str, headers: Mapping[str, str], at: float | None) -> Span:
        """Start the span of an incoming request."""
        parent = trace.get_current_span(_W3C.extract(headers))
        return Span(self, name, parent, trace.SpanKind.SERVER, time.time_ns() - time.monotonic_ns(), at)

    def shutdown(self) -> None:
        """Export the queued spans. This blocks for as long as the collector does."""
        self._provider.shutdown()


class Span:
    """A running span. It takes no exceptions or messages, because these may quote a prompt or a block hash.

    Each ``at`` is a ``time.monotonic()`` time, by default the present. ``offset_ns`` converts it to Unix time.
    """

    def __init__(
        self, pipeline: Pipeline, name: str, parent: trace.Span, kind: trace.SpanKind, offset_ns: int, at: float | None
    ) -> None:
        self._pipeline, self._offset_ns = pipeline, offset_ns
        self._span = pipeline.tracer.start_span(name, trace.set_span_in_context(parent), kind, start_time=self._ns(at))
        self.is_root = not parent.get_span_context().is_valid

    @property
    def recording(self) -> bool:
        """Whether the span is sampled and has not ended. Changes to other spans have no effect."""
        return self._span.is_recording()

    @property
    def traceparent(self) -> str:
        """The header that makes this span the parent in another process, and passes on the sampling decision."""
        headers: dict[str, str] = {}
        _W3C.inject(headers, trace.set_span_in_context(self._span))
        return headers["traceparent"]

    def child(self, name: str, at: float | None = None, *, outgoing: bool = False) -> Span:
        """Start a span under this one. It is ``outgoing`` if it stands for a request to another process."""
        if not self.recording:
            return self
        kind = trace.SpanKind.CLIENT if outgoing else trace.SpanKind.INTERNAL
        return Span(self._pipeline, name, self._span, kind, self._offset_ns, at)

    def set(self, attributes: Mapping[str, str | float | None]) -> None:
        """Set the attributes that are not None."""
        if self.recording:
            self._span.set_attributes({name: value for name, value in attributes.items() if value is not None})

    def fail(self, kind: str) -> None:
        """Mark the span as failed. ``kind`` must come from a fixed set, such as an enum or the HTTP statuses."""
        if self.recording:
            self._span.set_attribute("error.type", kind)
            self._span.set_status(trace.StatusCode.ERROR)

    def end(self, at: float | None = None) -> None:
        """End the span, and queue it for export."""
        if self.recording:
            self._pipeline.health.spans["recorded"] += 1
            self._span.end(self._ns(at))

    def _ns(self, at: float | None) -> int:
        return self._offset_ns + int((time.monotonic() if at is None else at) * 1e9)


class _OtlpExporter(SpanExporter):
    """The SDK's exporter for the configured protocol, with its results counted."""

    def __init__(self, settings: ExportSettings, health: ExportHealth) -> None:
        self._health, self._rejected = health, 0
        create = self._over_grpc if settings.protocol == "grpc" else self._over_http
        self._exporter = create(settings)

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        result, self._rejected = SpanExportResult.FAILURE, 0
        try:
            result = self._exporter.export(spans)
        finally:
            self._health.on_exported(len(spans), succeeded=result is SpanExportResult.SUCCESS, rejected=self._rejected)
        return result

    def shutdown(self) -> None:
        self._exporter.shutdown()

    def _over_grpc(self, settings: ExportSettings) -> SpanExporter:
        from grpc import Compression
        from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter

        methods = {"none": Compression.NoCompression, "gzip": Compression.Gzip, "deflate": Compression.Deflate}
        return OTLPSpanExporter(timeout=settings.timeout_s, compression=methods[settings.compression])

    def _over_http(self, settings: ExportSettings) -> SpanExporter:
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter

        session = None
        # A credential provider brings its own session, and it is the SDK's choice whether requests is installed.
        if not any(name.startswith("OTEL_") and name.endswith("_CREDENTIAL_PROVIDER") for name in os.environ):
            with contextlib.suppress(ImportError):
                import requests

                session = requests.Session()
                session.hooks["response"].append(self._on_response)
        return OTLPSpanExporter(timeout=settings.timeout_s, session=session)

    def _on_response(self, response: Any, **_: object) -> None:
        """Read ``partial_success``, which the SDK ignores. Its gRPC exporter has no such hook."""
        from google.protobuf.message import DecodeError
        from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceResponse

        with contextlib.suppress(DecodeError):  # such as a proxy's error page
            self._rejected = ExportTraceServiceResponse.FromString(response.content).partial_success.rejected_spans
