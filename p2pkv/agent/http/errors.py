"""Error responses of the HTTP API. Each is a JSON object with the error and a hint."""

from __future__ import annotations

from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any, Final

import msgspec
from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import Response
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect
from starlette.routing import Route

from p2pkv.errors import Busy, InvalidArgument
from p2pkv.query.tokenizers import UnknownModel
from p2pkv.web.problem import Problem
from p2pkv.web.thread_pool import ClientDisconnected

REASONS: Final = {
    400: "The request is invalid.",
    401: "The token is missing or unknown.",
    403: "The agent has no tokens configured, or the token's role does not allow this action.",
    404: "No tokenizer is configured for this model.",
    408: "Timed out receiving the request body.",
    413: "The request body is too large.",
    422: "The request does not match its schema.",
    503: "The agent is not ready or is overloaded. Retry after the time in Retry-After.",
}
"""Descriptions of HTTP error statuses, for the OpenAPI schema."""


class HttpError(InvalidArgument):
    """An invalid HTTP request with a specific status code. Any other InvalidArgument maps to 400."""

    def __init__(self, status: int, message: str, *, hint: str) -> None:
        super().__init__(message, hint=hint)
        self.status = status


def error_response(error: InvalidArgument | Busy) -> Response:
    """Build the HTTP error response for a rejected request."""
    if isinstance(error, Busy):
        return _problem(503, error.problem, error.hint, {"retry-after": "1"})
    status = error.status if isinstance(error, HttpError) else 404 if isinstance(error, UnknownModel) else 400
    return _problem(status, error.problem, error.hint, {"www-authenticate": "Bearer"} if status == 401 else None)


def add_error_handlers(app: FastAPI) -> None:
    """Install exception handlers that turn every error into a JSON error response."""

    @app.exception_handler(Busy)
    @app.exception_handler(InvalidArgument)
    async def rejected(_: Request, error: Any) -> Response:
        return error_response(error)

    @app.exception_handler(RequestValidationError)
    async def malformed(_: Request, error: RequestValidationError) -> Response:
        problems = "; ".join(f"{'.'.join(map(str, each['loc']))}: {each['msg']}" for each in error.errors())
        return _problem(422, problems, "See /openapi.json.")

    @app.exception_handler(HTTPException)
    async def no_route(request: Request, error: HTTPException) -> Response:
        """Respond to an unknown path or an unsupported method."""
        path, headers = request.url.path[:200], dict(error.headers or {})
        if error.status_code == 405:
            routes = [route for route in app.routes if isinstance(route, Route) and route.path == request.url.path]
            allowed = ", ".join(sorted({method for route in routes for method in route.methods or ()}))
            hint = f"Allowed methods: {allowed}."
            return _problem(405, f"{path} does not allow {request.method}", hint, headers | {"Allow": allowed})
        near = get_close_matches(path, {route.path for route in app.routes if isinstance(route, Route)}, 1)
        hint = (f"Did you mean {near[0]}? " if near else "") + "/openapi.json lists all routes."
        return _problem(error.status_code, f"no route matches {path}", hint, headers)

    @app.exception_handler(Exception)
    async def internal_error(_: Request, __: Exception) -> Response:
        """Respond to an unexpected exception. The server logs its traceback."""
        return _problem(500, "internal error in the agent", "See the agent's log for the cause.")

    @app.exception_handler(ClientDisconnected)
    @app.exception_handler(ClientDisconnect)
    async def disconnected(_: Request, __: Exception) -> Response:
        """Return a placeholder response for a client that has disconnected."""
        return Response(status_code=499)


def _problem(status: int, error: str, hint: str, headers: Mapping[str, str] | None = None) -> Response:
    return Response(msgspec.json.encode(Problem(error, hint)), status, headers, media_type="application/json")
