"""Requests to engines, over connections that are kept.

No proxy, cookie or password of this host's environment gets into them, and answers come as they were sent.
"""

from __future__ import annotations

import io
import socket
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import aiohttp
import msgspec
from multidict import CIMultiDict
from yarl import URL

from p2pkv.errors import ConfigError

CONNECT_S: Final = 2.0
KEEP_S: Final = 3.0
"""An idle connection. Engines close theirs after 5 s (uvicorn), and a request must not meet that."""
KEY_S: Final = 1.0
"""The key is read again after so long, so that it can be rotated."""
PROBE_S: Final = 5
DEAD_S: Final = 30
"""A host that acknowledges nothing for so long is gone, and so are its answers."""
LARGE_BYTES: Final = 1 << 20
ANSWER_BYTES_MAX: Final = 32 << 20
"""Of answers to the router's own questions."""
FAILURES: Final = (aiohttp.ClientError, OSError, ValueError, msgspec.DecodeError)
"""What a request to an engine that is not well ends with."""


def status_of(error: Exception) -> int:
    """The HTTP status behind one of :data:`FAILURES`; 0: there was no answer."""
    return error.status if isinstance(error, aiohttp.ClientResponseError) else 0


def reason(error: Exception) -> str:
    """One of :data:`FAILURES` in a few words."""
    return f"status {status_of(error)}" if status_of(error) else str(error) or type(error).__name__


class EngineClient:
    """A context manager. On the event loop's thread.

    Args:
        key_file: has the engines' API key. Only :meth:`get` sends it: clients' requests bring their own.
        silence_s: an engine that sends nothing of an answer for so long has failed.

    Raises:
        ConfigError: the file has no key.
    """

    def __init__(self, *, key_file: str = "", silence_s: float = 3_600.0) -> None:
        self._key_file = key_file
        self._silence_s = silence_s
        self._authorization = ""
        try:
            self._read_key()
        except (OSError, ValueError) as error:
            raise ConfigError("router.api_key_file cannot be read", reason=reason(error)) from error

    async def __aenter__(self) -> EngineClient:
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=KEEP_S, socket_factory=_probed_socket),
            timeout=aiohttp.ClientTimeout(total=None, connect=CONNECT_S, sock_read=self._silence_s),
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            skip_auto_headers=["accept", "accept-encoding", "content-type", "user-agent"],
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    async def get(self, url: str, *, within_s: float) -> bytes:
        """The body of a 200.

        Raises:
            FAILURES: there is none.
        """
        if time.monotonic() >= self._read_at + KEY_S:
            self._read_key()
        return await self._whole("GET", url, None, self._authorization, within_s)

    async def ask(self, url: str, question: object, authorization: str, *, within_s: float) -> bytes:
        """The body of a 200 for a question in JSON, asked in a client's name.

        Raises:
            FAILURES: there is none.
        """
        return await self._whole("POST", url, _body(msgspec.json.encode(question)), authorization, within_s)

    async def send(self, url: str, data: bytes, headers: Iterable[tuple[str, str]]) -> aiohttp.ClientResponse:
        """Pass a request on; the answer has begun. Who takes it reads it to its end, or closes it.

        Raises:
            FAILURES: the engine did not take it.
        """
        return await self._session.post(
            URL(url, encoded=True), data=_body(data), headers=CIMultiDict(headers), allow_redirects=False
        )

    async def preflight(self, url: str, headers: Iterable[tuple[str, str]]) -> tuple[int, dict[str, str]]:
        """Ask what a browser's page may do there (CORS): the status, and the headers that say it.

        Raises:
            FAILURES: there is no answer.
        """
        timeout = aiohttp.ClientTimeout(total=CONNECT_S)
        async with self._session.options(
            URL(url, encoded=True), headers=CIMultiDict(headers), timeout=timeout, allow_redirects=False
        ) as answer:
            said = {name.lower(): value for name, value in answer.headers.items()}
        return answer.status, {name: said[name] for name in said if name.startswith(("access-control-", "vary"))}

    async def _whole(
        self, method: str, url: str, data: bytes | io.BytesIO | None, authorization: str, within_s: float
    ) -> bytes:
        headers = {"content-type": "application/json"} | ({"authorization": authorization} if authorization else {})
        timeout = aiohttp.ClientTimeout(total=within_s)
        async with self._session.request(
            method, URL(url, encoded=True), data=data, headers=headers, timeout=timeout, raise_for_status=True
        ) as answer:
            body = bytearray()
            async for part in answer.content.iter_any():
                body += part
                if len(body) > ANSWER_BYTES_MAX:
                    raise ValueError("its answer has no end")
        return bytes(body)

    def _read_key(self) -> None:
        if self._key_file:
            words = Path(self._key_file).read_text(encoding="utf-8-sig").split()
            if len(words) != 1:
                raise ValueError(f"{self._key_file} must hold the key and nothing else")
            self._authorization = f"Bearer {words[0]}"
        self._read_at = time.monotonic()


def _probed_socket(address: aiohttp.AddrInfoType) -> socket.socket:
    made = socket.socket(*address[:3])
    made.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    made.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PROBE_S)
    made.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_S)
    made.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEAD_S * 1000)
    return made


def _body(data: bytes) -> bytes | io.BytesIO:
    return io.BytesIO(data) if len(data) > LARGE_BYTES else data  # written in parts: others have their turn
