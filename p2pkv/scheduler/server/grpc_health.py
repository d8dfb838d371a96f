"""The gRPC health service that gateways probe, on the endpoint picker's port and optionally on a port of its own."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from p2pkv.errors import HostNotReady
from p2pkv.scheduler.server.envoy_messages import SERVICE

LIVENESS: Final = "liveness"
READINESS: Final = ("", "readiness", "inference-extension", SERVICE)
MESSAGE_BYTES_MAX: Final = 4_096


class _Health(health.aio.HealthServicer):  # type: ignore[misc]
    """The router's gRPC health service. The ``liveness`` service is always SERVING. The other known services are
    SERVING only while the router is ready.
    """

    def __init__(self, ready: Callable[[], bool]) -> None:
        super().__init__()
        self._ready_now = ready

    async def Check(
        self, request: health_pb2.HealthCheckRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> health_pb2.HealthCheckResponse:
        """Answer one gRPC health check."""
        if request.service not in (LIVENESS, *READINESS):
            await context.abort(grpc.StatusCode.NOT_FOUND, "unknown service name in the health check")
        response = health_pb2.HealthCheckResponse
        serving = request.service == LIVENESS or self._ready_now()
        return response(status=response.SERVING if serving else response.NOT_SERVING)

    async def Watch(self, request: health_pb2.HealthCheckRequest, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        """Reject the gRPC health ``Watch`` call, because the inherited implementation would report SERVING forever."""
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "health Watch is not supported; use Check")


def add_health(server: grpc.aio.Server, ready: Callable[[], bool]) -> None:
    """Add the health service to a server that has not started."""
    health_pb2_grpc.add_HealthServicer_to_server(_Health(ready), server)


async def serve_health(address: str, ready: Callable[[], bool]) -> tuple[grpc.aio.Server, int]:
    """Start a plaintext server with only the health service, and return it with its port.

    Raises:
        ConfigError: the address cannot be bound.
    """
    options = [("grpc.so_reuseport", 0), ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX)]
    server = grpc.aio.server(options=options)
    add_health(server, ready)
    try:
        port = server.add_insecure_port(address)
    except RuntimeError as error:
        hint = "Set router.health to a free port of this host, as host:port."
        raise HostNotReady("cannot listen for health checks", address=address, hint=hint) from error
    await server.start()
    return server, port
