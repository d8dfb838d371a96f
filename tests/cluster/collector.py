"""An OTLP receiver for both protocols, built on OpenTelemetry's own message definitions."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

from tests.cluster.agents import eventually

CALLER = "00f067aa0ba902b7"
"""The id of the span that a test's requests come from."""


def new_trace(flags: str = "01") -> dict[str, str]:
    """Return the headers of a request in a new trace."""
    return {"traceparent": f"00-{os.urandom(16).hex()}-{CALLER}-{flags}", "tracestate": "vendor=1"}


class Span(NamedTuple):
    name: str
    id: str
    parent: str
    service: str
    attributes: dict[str, Any]
    """Without the prefix ``p2pkv.``."""
    raw: Any

    def values(self, *names: str) -> tuple[Any, ...]:
        return tuple(map(self.attributes.get, names))


def _attributes(pairs: Any) -> dict[str, Any]:
    return {each.key.removeprefix("p2pkv."): each.value.ListFields()[0][1] for each in pairs}


class Collector:
    """A context manager. ``variables`` configure a process to export to it."""

    def __init__(self, protocol: str = "http/protobuf") -> None:
        from opentelemetry.proto.collector.trace.v1 import trace_service_pb2

        self._messages = trace_service_pb2
        self.spans: list[Span] = []
        self.rejected = 0
        self.url = f"http://127.0.0.1:{self._serve_grpc() if protocol == 'grpc' else self._serve_http()}"
        self.variables = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": self.url,
            "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL": protocol,
            "OTEL_BSP_SCHEDULE_DELAY": "50",
        }

    def __enter__(self) -> Collector:
        return self

    def __exit__(self, *_: object) -> None:
        self._stop()

    def Export(self, request: Any, context: object = None) -> Any:
        self.spans += [
            Span(
                span.name,
                span.span_id.hex(),
                span.parent_span_id.hex(),
                _attributes(process.resource.attributes)["service.name"],
                _attributes(span.attributes),
                span,
            )
            for process in request.resource_spans
            for scope in process.scope_spans
            for span in scope.spans
        ]
        return self._messages.ExportTraceServiceResponse(partial_success={"rejected_spans": self.rejected})

    def trace(self, headers: Any, name: str = "") -> list[Span]:
        """Return the spans of a trace that have arrived, in that order."""
        trace_id = bytes.fromhex(headers["traceparent"].split("-")[1])
        return [each for each in self.spans if each.raw.trace_id == trace_id and name in ("", each.name)]

    def wait(self, headers: Any, name: str, count: int = 1) -> list[Span]:
        """Wait for ``count`` spans of one name in a trace, and return all of that name."""
        eventually(lambda: len(self.trace(headers, name)) >= count, 30.0, why=f"{count} spans {name}")
        return self.trace(headers, name)

    def _serve_grpc(self) -> int:
        import grpc
        from opentelemetry.proto.collector.trace.v1.trace_service_pb2_grpc import add_TraceServiceServicer_to_server

        server = grpc.server(ThreadPoolExecutor(1))
        add_TraceServiceServicer_to_server(self, server)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        self._stop = lambda: server.stop(None).wait()
        return port

    def _serve_http(self) -> int:
        collector = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                assert self.path == "/v1/traces"
                body = self.rfile.read(int(self.headers["content-length"]))
                response = collector.Export(collector._messages.ExportTraceServiceRequest.FromString(body))
                self.send_response_only(200)
                self.end_headers()
                self.wfile.write(response.SerializeToString())

        server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        self._stop = lambda: (server.shutdown(), server.server_close())
        return server.server_port
