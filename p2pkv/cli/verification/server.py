"""An HTTP client for an engine or a frontend."""

from __future__ import annotations

import contextlib
import ipaddress
import urllib.error
import urllib.request
from http import HTTPStatus
from http.client import HTTPException
from typing import Final, TypeVar
from urllib.parse import urlsplit

import msgspec

from p2pkv.cli.endpoint import ANSWER_BYTES_MAX, plain
from p2pkv.errors import InvalidArgument, Unavailable

PORT: Final = 8000
GET_TIMEOUT_S: Final = 15.0
REASON_BYTES_MAX: Final = 400
ROUTES: Final = ("/v1/chat/completions", "/v1/completions", "/v1/models", "/v1", "/health", "/metrics")
URL_HINT: Final = "Pass the URLs of vLLM or SGLang servers, or of a Dynamo frontend: --engines HOST:PORT,HOST:PORT"

T = TypeVar("T")


def base_url(text: str) -> str:
    """Convert ``HOST``, ``HOST:PORT`` or the URL of an API route to the server's base URL."""
    with contextlib.suppress(ValueError):
        text = f"[{ipaddress.IPv6Address(text)}]"  # as kubectl prints a pod's address
    try:
        parts = urlsplit(text if "://" in text else f"http://{text}")
        port = "" if parts.port or "://" in text else f":{PORT}"
    except ValueError as error:
        raise InvalidArgument("invalid engine URL", reason=error, hint=URL_HINT) from error
    if parts.username is not None:
        raise InvalidArgument("an engine URL must not contain credentials", hint="Set VLLM_API_KEY instead.")
    if not parts.hostname or parts.scheme not in ("http", "https"):
        raise InvalidArgument("invalid engine URL", url=plain(text), hint=URL_HINT)
    path = parts.path.rstrip("/")
    path = next((path.removesuffix(route) for route in ROUTES if path.endswith(route)), path)
    return f"{parts.scheme}://{parts.netloc.lower()}{port}{path}"


class Model(msgspec.Struct):
    """A served model or adapter. ``owned_by`` identifies the kind of server."""

    id: str
    owned_by: str = ""
    parent: str | None = None
    max_model_len: int | None = None
    context_window: int | None = None  # Dynamo's name for max_model_len


class _Models(msgspec.Struct):
    data: list[Model]


class Server:
    """An OpenAI-compatible server. The constructor and all methods raise ``Unavailable`` if it is unreachable or
    responds in another format, and ``InvalidArgument`` if it responds with an error.
    """

    def __init__(self, url: str, *, api_key: str = "", timeout_s: float) -> None:
        self.url = url
        self.headers = {"Authorization": f"Bearer {api_key}"} if api_key else {}
        self._timeout_s = timeout_s
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        self._models = self.call("/v1/models", _Models).data
        if not self._models:
            raise InvalidArgument("the server has no model", url=url, hint="Wait until its workers have started.")

    def model(self, name: str = "") -> Model:
        """Return the model or adapter of this name, or by default the first model."""
        for model in self._models:
            if name in ("", model.id):
                return model
        hint = f"It serves {plain(', '.join(model.id for model in self._models[:8]))}."
        raise InvalidArgument("the engine does not serve this model", url=self.url, model=name, hint=hint)

    def call(self, path: str, kind: type[T], body: object = None) -> T:
        """Send a request, with a JSON body if there is one, and decode the response."""
        response = self.send(path, None if body is None else msgspec.json.encode(body))
        try:
            return msgspec.json.decode(response, type=kind)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise Unavailable(
                "unexpected response from the engine", url=self.url, reason=error, hint=URL_HINT
            ) from error

    def send(self, path: str, body: bytes | None = None) -> bytes:
        """Send a GET request, or a POST if there is a body, and return the response's body."""
        url = self.url + path
        request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
        for name, value in self.headers.items():
            request.add_unredirected_header(name, value)
        timeout_s = self._timeout_s if body else min(GET_TIMEOUT_S, self._timeout_s)
        try:
            try:
                with self._opener.open(request, timeout=timeout_s) as response:
                    return bytes(response.read(ANSWER_BYTES_MAX))
            except urllib.error.HTTPError as error:
                with error:
                    status, reason = error.code, plain(error.read(REASON_BYTES_MAX).decode(errors="replace"))
        except TimeoutError as error:
            hint = "If its queue is long, raise --timeout." if body else URL_HINT
            raise Unavailable(f"the engine did not respond within {timeout_s:g} s", url=url, hint=hint) from error
        except (OSError, ValueError, HTTPException) as error:
            raise Unavailable("the engine is unreachable", url=url, reason=plain(error), hint=URL_HINT) from error
        hint = "It must be a server that generates text and returns log probabilities. See its log."
        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            hint = "Set VLLM_API_KEY to the engines' API key."
        raise InvalidArgument("the engine rejected the request", url=url, status=status, reason=reason, hint=hint)
