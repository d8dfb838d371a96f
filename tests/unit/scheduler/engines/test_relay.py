"""Relaying a response body from the read callback, on the router's event loop, over TCP and TLS."""

import asyncio
import contextlib
import ssl

import aiohttp
import pytest
import uvloop

from p2pkv.scheduler.engines.relay import relay_body
from p2pkv.scheduler.server.certificate import self_signed

CHUNKED = b"transfer-encoding: chunked"


class Link:
    """A client whose responses are relayed into a queue, and the engine's end of its only connection."""

    def __init__(self, session, url, accepted):
        self.session, self.url, self.accepted = session, url, accepted
        self.chunks, self.room, self.engine, self.drains = asyncio.Queue(), asyncio.Event(), None, 0
        self.room.set()

    async def request(self, header=CHUNKED, silence_s=600):
        asking = asyncio.ensure_future(self.session.get(self.url, ssl=False))
        if self.engine is None:
            self.requests, self.engine = await self.accepted.get()
        await self.requests.readuntil(b"\r\n\r\n")
        self.engine.write(b"HTTP/1.1 200 OK\r\n%b\r\n\r\n" % header)
        self.response = await asking
        self.response.connection.protocol.read_timeout = silence_s
        return asyncio.create_task(relay_body(self.response, self._write, self._drain))

    def _write(self, chunk):
        if chunk == b"!":
            raise LookupError
        self.chunks.put_nowait(chunk)
        return self.room.is_set()

    async def _drain(self):
        self.drains += 1
        await self.room.wait()

    async def passes(self, wire=b"1\r\na\r\n", chunk=b"a"):
        self.engine.write(wire)
        assert await self.chunks.get() == chunk


async def events_wake_no_task_and_the_connection_is_reused(link):
    for turn in range(2):
        relaying = await link.request()
        await link.passes()
        await link.passes(b"2\r\nb", b"b")
        await link.passes(b"c\r\n", b"c")
        assert link.drains == 2 * turn
        await link.passes(b"1\r\nd\r\n0\r\n\r\n", b"d")
        await relaying


async def body_ends_with_its_length_or_its_connection(link):
    for header in b"content-length: 2", b"connection: close":
        relaying = await link.request(header)
        await link.passes(b"a")
        await link.passes(b"a")
        if b"close" in header:
            link.engine.close()
        await relaying


async def truncated_body_raises(link):
    relaying = await link.request()
    await link.passes()
    link.engine.close()
    with pytest.raises(aiohttp.ClientPayloadError):
        await relaying


async def malformed_chunk_raises(link):
    relaying = await link.request()
    await link.passes()
    link.engine.write(b"not a size\r\n")
    with pytest.raises(aiohttp.ClientPayloadError):
        await relaying


async def malformed_first_chunk_raises(link):
    relaying = await link.request()
    link.engine.write(b"not a size\r\n")
    with pytest.raises(aiohttp.ClientPayloadError):
        await relaying


async def malformed_chunk_raises_after_a_full_writer(link):
    relaying = await link.request()
    link.room.clear()
    await link.passes()
    link.engine.write(b"not a size\r\n")
    await link.requests.read()
    link.room.set()
    with pytest.raises(aiohttp.ClientPayloadError):
        await relaying


async def silence_raises(link):
    relaying = await link.request(silence_s=0.05)
    link.engine.write(b"1\r\na\r\n")
    with pytest.raises(aiohttp.SocketTimeoutError):
        await relaying


async def writers_exception_reaches_the_caller(link):
    relaying = await link.request()
    await link.passes()
    link.engine.write(b"1\r\n!\r\n")
    with pytest.raises(LookupError):
        await relaying


async def full_writer_stops_the_engine(link):
    relaying, block, sent = await link.request(), bytes(range(256)) * 256, 0
    await link.passes()
    link.room.clear()
    await link.passes()
    assert link.response.connection.protocol.read_timeout == 600
    while not link.engine.transport.get_write_buffer_size():
        link.engine.write(b"10000\r\n%b\r\n" % block)
        sent += 1
        await asyncio.sleep(0)
        assert link.chunks.empty() and sent < 2_000
    link.engine.write(b"0\r\n\r\n")
    link.room.set()
    await relaying
    assert b"".join(link.chunks.get_nowait() for _ in range(link.chunks.qsize())) == block * sent


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize(
    "scenario",
    [
        events_wake_no_task_and_the_connection_is_reused,
        body_ends_with_its_length_or_its_connection,
        truncated_body_raises,
        malformed_chunk_raises,
        malformed_first_chunk_raises,
        malformed_chunk_raises_after_a_full_writer,
        silence_raises,
        writers_exception_reaches_the_caller,
        full_writer_stops_the_engine,
    ],
)
def test_relay(scenario, scheme, tmp_path):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER) if scheme == "https" else None
    if tls:
        (tmp_path / "pem").write_bytes(b"".join(self_signed()))
        tls.load_cert_chain(tmp_path / "pem")

    async def run():
        accepted = asyncio.Queue()
        server = await asyncio.start_server(lambda *ends: accepted.put_nowait(ends), "127.0.0.1", 0, ssl=tls)
        with contextlib.closing(server):
            async with asyncio.timeout(30), aiohttp.ClientSession() as session:
                link = Link(session, f"{scheme}://127.0.0.1:{server.sockets[0].getsockname()[1]}", accepted)
                try:
                    await scenario(link)
                finally:
                    link.response.close()
                    link.engine.close()
                    with contextlib.suppress(OSError):
                        await link.engine.wait_closed()

    uvloop.run(run())
