"""The limits of the HTTP protocol that the agent and the router share, over real sockets."""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import AsyncIterator
from typing import Any

import pytest
import uvicorn

from p2pkv.web import connection
from p2pkv.web.connection import HEAD_BYTES_MAX, HEADERS_MAX, SLICE_BYTES, BodyWriter, LimitedHttpProtocol
from p2pkv.web.server import EmbeddedServer
from tests.cluster.agents import until

GET = b"GET / HTTP/1.1\r\nhost: a\r\n"
WAIT = b"GET /wait HTTP/1.1\r\n\r\n"
CHUNKED = b"POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n"
LAST = GET + b"connection: close\r\n\r\n"


class EchoServer:
    """A server that answers with the size of the body and the number of headers; ``/wait`` only once released."""

    def __init__(self) -> None:
        self.release = asyncio.Event()
        self.started = 0
        self.writers: list[asyncio.StreamWriter] = []
        self.socket = socket.create_server(("127.0.0.1", 0))
        options: dict[str, Any] = {"log_config": None, "lifespan": "off", "interface": "asgi3", "access_log": False}
        self.server = EmbeddedServer(
            uvicorn.Config(self.app, http=LimitedHttpProtocol, timeout_keep_alive=600, **options)
        )

    async def app(self, scope: Any, receive: Any, send: Any) -> None:
        self.started += 1
        size, message = 0, {"more_body": True}
        while message.get("more_body"):
            message = await receive()
            size += len(message.get("body", b""))
        if scope["path"] == "/wait":
            await self.release.wait()
        if scope["path"] == "/fill":
            await send({"type": "http.response.start", "status": 200})
            writer = BodyWriter(scope)
            assert not all(writer.write(bytes(1 << 20)) for _ in range(100))
            await writer.drain()
            assert writer.write(b"") and writer.write(b"end")
            await send({"type": "http.response.body"})
            return
        body = b"[%d bytes, %d headers]" % (size, len(scope["headers"]))
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(body))]})
        await send({"type": "http.response.body", "body": body})

    async def send(self, data: bytes) -> asyncio.StreamReader:
        reader, writer = await asyncio.open_connection(*self.socket.getsockname())
        self.writers.append(writer)
        writer.write(data)
        return reader

    @property
    def connections(self) -> list[Any]:
        return list(self.server.server_state.connections)


async def statuses(reader: asyncio.StreamReader) -> list[int]:
    return [int(status) for status in re.findall(rb"HTTP/1.1 (\d+)", await asyncio.wait_for(reader.read(), 20))]


@pytest.fixture
async def served() -> AsyncIterator[EchoServer]:
    made = EchoServer()
    task = asyncio.create_task(made.server.serve([made.socket]))
    yield made
    made.release.set()
    for writer in made.writers:
        writer.transport.abort()
    made.server.should_exit = True
    await task


async def test_body_writer_waits_for_a_slow_client_and_keeps_the_connection(served: EchoServer) -> None:
    reader = await served.send(b"GET /fill HTTP/1.1\r\n\r\n" + LAST)
    assert b"\0\r\n3\r\nend\r\n0\r\n\r\nHTTP/1.1 200" in await reader.read()


async def test_http_1_0_gets_no_chunks(served: EchoServer, caplog: pytest.LogCaptureFixture) -> None:
    for path, end in (b"/fill", b"end"), (b"/", b"[0 bytes, 1 headers]"):
        reader = await served.send(b"GET %b HTTP/1.0\r\nconnection: keep-alive\r\n\r\n" % path)
        head, _, body = (await reader.read()).partition(b"\r\n\r\n")
        assert b"chunked" not in head and body.lstrip(b"\0") == end
    assert "Exception" not in caplog.text


CASES = {
    "long URL": (b"GET /" + b"a" * 66_000 + b" HTTP/1.1\r\n\r\n", [414]),
    "endless URL": (b"GET /" + b"a" * (1 << 20), [414]),
    "endless value": (GET + b"x: " + b"a" * (4 << 20), [431]),
    "endless name": (GET + b"x" * (1 << 20), [431]),
    "endless blank lines": (b"\r\n" * (1 << 19), [431]),
    "many headers": (GET + b"x:\r\n" * HEADERS_MAX + b"\r\n", [431]),
    "endless trailer": (CHUNKED + b"0\r\nx: " + b"a" * (1 << 20), [431]),
    "many trailers": (CHUNKED + b"0\r\n" + b"x:\r\n" * 5_000, [431]),
    "chunk extensions": (CHUNKED + (b"1;" + b"a" * 10_000 + b"\r\nx\r\n") * 100, [431]),
    "no host": (b"GET / HTTP/1.1\r\n\r\n" + LAST, [200, 200]),
    "two hosts": (GET + b"host: b\r\n\r\n", [400]),
    "not HTTP": (b"\x16\x03\x01" * 100_000, [400]),
    "after good requests": ((GET + b"\r\n") * 2 + GET + b"x" * (1 << 20), [200, 200, 431]),
    "malformed after a good request": (GET + b"\r\n\x00", [200, 400]),
    "largest heads": ((GET + b"x: " + b"a" * (HEAD_BYTES_MAX - 40) + b"\r\n\r\n") * 3 + LAST, [200] * 4),
    "one-byte chunks": (CHUNKED + b"1\r\nx\r\n" * 100_000 + b"0\r\n\r\n" + LAST, [200, 200]),
    "pipelined bodies": ((GET + b"content-length: 300000\r\n\r\n" + bytes(300_000)) * 5 + LAST, [200] * 6),
}


@pytest.mark.parametrize("case", CASES)
async def test_input_is_served_or_rejected_with_its_status(served: EchoServer, case: str) -> None:
    data, expected = CASES[case]
    assert await statuses(await served.send(data)) == expected


async def test_trailers_do_not_become_headers(served: EchoServer) -> None:
    reader = await served.send(CHUNKED + b"2\r\nab\r\n0\r\nauthorization: x\r\n\r\n")
    assert (await reader.readuntil(b"]")).endswith(b"[2 bytes, 1 headers]")


async def test_pipelined_requests_are_parsed_as_they_are_served(served: EchoServer) -> None:
    reader = await served.send(WAIT * 3_000 + LAST)
    await until(lambda: served.started)
    assert 0 < len(served.connections[0].pipeline) <= SLICE_BYTES // len(WAIT)
    served.release.set()
    assert await statuses(reader) == [200] * 3_001


async def test_only_an_unfinished_head_times_out(served: EchoServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "HEAD_S", 0.05)
    kept, behind_a_slow_one = await served.send(GET + b"\r\n"), await served.send(WAIT + GET)
    await until(lambda: served.started == 2)
    assert await statuses(await served.send(GET)) == [408]
    served.writers[0].write(LAST)
    served.release.set()
    assert await statuses(kept) == [200, 200]
    assert await statuses(behind_a_slow_one) == [200, 408]


async def test_oldest_unfinished_head_is_rejected_at_the_limit(
    served: EchoServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "PARTIAL_HEADS_MAX", 1)
    first = await served.send(GET)
    await until(lambda: any(each.headers is not None for each in served.connections))
    second = await served.send(GET)
    assert await statuses(first) == [408]
    served.writers[1].write(b"connection: close\r\n\r\n")
    assert await statuses(second) == [200]


async def test_connections_are_limited_and_busy_ones_are_kept(
    served: EchoServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LimitedHttpProtocol, "connections_max", lambda _: 1)
    idle, busy = await served.send(b""), await served.send(WAIT + LAST)
    assert await statuses(idle) == []
    await until(lambda: served.started == 1)
    await served.send(WAIT)
    await until(lambda: served.started == 2)
    assert await statuses(await served.send(b"")) == [503]
    served.release.set()
    assert await statuses(busy) == [200, 200]


@pytest.mark.parametrize("pipelined", [1, 1_000])
async def test_disconnect_is_noticed_behind_pipelined_requests(served: EchoServer, pipelined: int) -> None:
    await served.send(WAIT + WAIT * pipelined)
    await until(lambda: served.started)
    served.writers[0].close()
    await until(lambda: not served.connections)
    assert served.started == 1


async def test_reading_behind_a_pipelined_request_is_bounded(served: EchoServer) -> None:
    reader = await served.send(WAIT * 2)
    await until(lambda: served.started)
    served.writers[0].write(GET + b"content-length: 4000000\r\n\r\n" + bytes(4_000_000) + LAST)
    await until(lambda: not served.connections[0].transport.is_reading())
    assert len(served.connections[0]._unparsed) < 1 << 20
    served.release.set()
    assert await statuses(reader) == [200] * 4
