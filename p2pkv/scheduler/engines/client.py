"""The router's HTTP client for engines, with persistent connections.

It ignores the host's proxy settings and credentials, stores no cookies, and does not decompress responses.
"""

from __future__ import annotations

import asyncio
import io
import socket
from collections.abc import Iterable
from typing import Final, TypeVar

import aiohttp
import msgspec
from yarl import URL

from p2pkv.config.files import TOO_DEEP, encoding_of
from p2pkv.errors import ConfigError
from p2pkv.gossip.auth.watched import Watched
from p2pkv.scheduler.engines.raw_headers import raw_headers
from p2pkv.scheduler.engines.relay import read_chunk

CONNECT_S: Final = 2.0
IDLE_TIMEOUT_S: Final = 3.0
"""Idle timeout in seconds of a connection to an engine. It is shorter than uvicorn's 5 s keep-alive timeout, so that no
request is sent on a connection that the engine is closing.
"""
KEY_BYTES_MAX: Final = 64 << 10
TCP_KEEPALIVE_S: Final = 5
TCP_USER_TIMEOUT_S: Final = 30
"""TCP user timeout: a connection fails if the engine's host acknowledges nothing for this long."""
LARGE_BYTES: Final = 1 << 20
ANSWER_BYTES_MAX: Final = 32 << 20
"""Maximum size in bytes of an engine's response to a request that the router originates, such as a metrics scrape or
tokenization.
"""
FAILURES: Final = (aiohttp.ClientError, OSError, ValueError, msgspec.DecodeError)
"""The exceptions that a request to an unhealthy engine raises."""
NOT_CONNECTED: Final = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError, ConnectionRefusedError)
"""The exceptions that mean no connection was established, so the engine cannot have received the request."""
HEADER_BYTES_MAX: Final = 64 << 10
"""Maximum size in bytes of a header line in an engine's response."""

_Response = TypeVar("_Response")


def decode_response(body: bytes, kind: type[_Response]) -> _Response:
    """Decode an engine's JSON response. Raise ``msgspec.DecodeError`` if it is malformed or nested too deeply."""
    try:
        return msgspec.json.decode(body, type=kind)
    except RecursionError:
        raise msgspec.DecodeError(TOO_DEEP) from None


def status_of(error: Exception) -> int:
    """Return the HTTP status of a failed engine request, or 0 if there was no response."""
    return error.status if isinstance(error, aiohttp.ClientResponseError) else 0


def reason(error: Exception) -> str:
    """Describe a failed engine request in a few words, for logs and error messages."""
    return f"status {status_of(error)}" if status_of(error) else str(error) or type(error).__name__


async def read_limited(response: aiohttp.ClientResponse) -> bytes:
    """Read a response's body.

    Raises:
        aiohttp.ClientError, OSError: the response broke off.
        ValueError: the response is too large.
    """
    body = bytearray()
    while part := await read_chunk(response):
        body += part
        if len(body) > ANSWER_BYTES_MAX:
            raise ValueError(f"the response has more than {ANSWER_BYTES_MAX} bytes")
    return bytes(body)


class EngineClient:
    """An HTTP client for engines. Use it as an async context manager, on the event loop's thread.

    Header values, including ``authorization`` arguments, are bytes decoded as Latin-1, as in Starlette.

    Args:
        key_file: the file that contains the engines' API key. Only :meth:`get` sends this key. Requests made on behalf
            of a client carry the client's credentials.
        silence_s: the read timeout. A request fails if the engine sends nothing for this many seconds.

    Raises:
        ConfigError: the key file is unreadable, or does not contain exactly one key.
    """

    def __init__(self, *, key_file: str = "", silence_s: float = 3_600.0) -> None:
        self._silence_s = silence_s
        self.key = Watched("the engines' credentials", [key_file], lambda: _read_key(key_file)) if key_file else None
        """The router's own ``Authorization`` header. The caller has its file checked for changes."""

    async def __aenter__(self) -> EngineClient:
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=IDLE_TIMEOUT_S, socket_factory=_keepalive_socket),
            timeout=aiohttp.ClientTimeout(total=None, connect=CONNECT_S, sock_read=self._silence_s),
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            max_field_size=HEADER_BYTES_MAX,
            skip_auto_headers=["accept", "accept-encoding", "content-type", "user-agent"],
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    async def get(self, url: str, authorization: str = "", *, within_s: float) -> bytes:
        """Send a GET request to an engine and return the response body. If ``authorization`` is empty, the router's own
        API key is sent.

        Raises:
            aiohttp.ClientError, OSError: the request failed or timed out, or the HTTP status is 400 or higher.
            ValueError: the response is too large.
        """
        if not authorization and self.key is not None:
            authorization = self.key.value
        return await self._request_body("GET", url, None, authorization, within_s)

    async def post(self, url: str, body: bytes, authorization: str, *, within_s: float) -> bytes:
        """Send a JSON POST request to an engine with a client's credentials, and return the response body.

        Raises:
            aiohttp.ClientError, OSError: the request failed or timed out, or the HTTP status is 400 or higher.
            ValueError: the response is too large.
        """
        return await self._request_body("POST", url, _body(body), authorization, within_s)

    async def status(self, url: str, authorization: str) -> int:
        """Send a GET request to an engine with a client's credentials, and return the HTTP status. The caller must
        apply a timeout.

        Raises:
            aiohttp.ClientError, OSError: the engine did not respond.
        """
        headers = raw_headers([("authorization", authorization)] if authorization else [])
        async with self._session.get(URL(url, encoded=True), headers=headers, allow_redirects=False) as response:
            return response.status

    async def send(
        self, url: str, data: bytes, headers: Iterable[tuple[str, str]], method: str = "POST"
    ) -> aiohttp.ClientResponse:
        """Forward a request to an engine, and return the response as soon as its headers have arrived. The caller must
        close the response.

        Raises:
            aiohttp.ClientError, OSError: the engine did not respond.
        """
        return await self._session.request(
            method,
            URL(url, encoded=True),
            data=_body(data) or None,
            headers=raw_headers(headers),
            allow_redirects=False,
        )

    async def preflight(self, url: str, headers: Iterable[tuple[str, str]]) -> dict[str, str]:
        """Send a CORS preflight request to an engine, and return the response headers with lower-case names.

        Raises:
            aiohttp.ClientError, OSError: the engine did not respond.
        """
        timeout = aiohttp.ClientTimeout(total=CONNECT_S)
        async with self._session.options(
            URL(url, encoded=True), headers=raw_headers(headers), timeout=timeout, allow_redirects=False
        ) as response:
            return {name.lower().decode("latin-1"): value.decode("latin-1") for name, value in response.raw_headers}

    async def _request_body(
        self, method: str, url: str, data: bytes | io.BytesIO | None, authorization: str, within_s: float
    ) -> bytes:
        headers = raw_headers([("authorization", authorization)] if authorization else [])
        headers["content-type"] = "application/json"
        unlimited = aiohttp.ClientTimeout()  # its total would not cover read_chunk()
        async with (
            asyncio.timeout(within_s),
            self._session.request(
                method, URL(url, encoded=True), data=data, headers=headers, timeout=unlimited, raise_for_status=True
            ) as response,
        ):
            return await read_limited(response)


def _read_key(path: str) -> str:
    """Return the ``Authorization`` header for the API key in a file."""
    try:
        with open(path, "rb") as file:
            data = file.read(KEY_BYTES_MAX + 1)
        if len(data) > KEY_BYTES_MAX:
            raise ValueError(f"{path} exceeds the limit of {KEY_BYTES_MAX} bytes")
        words = data.decode(encoding_of(data)).split()
        if len(words) != 1 or not words[0].isprintable():
            raise ValueError(f"{path} must hold the API key and nothing else")
    except (OSError, ValueError) as error:
        raise ConfigError("router.api_key_file cannot be read", reason=reason(error)) from error
    return f"Bearer {words[0]}".encode().decode("latin-1")


def _keepalive_socket(address: aiohttp.AddrInfoType) -> socket.socket:
    sock = socket.socket(*address[:3])
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, TCP_KEEPALIVE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, TCP_KEEPALIVE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, TCP_USER_TIMEOUT_S * 1000)
    return sock


def _body(data: bytes) -> bytes | io.BytesIO:
    return io.BytesIO(data) if len(data) > LARGE_BYTES else data  # sent in chunks, which yields to the event loop
