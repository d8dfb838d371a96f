"""Tests of malformed input on the peer port: the connection is closed promptly, and other peers are unaffected."""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import struct
from collections.abc import AsyncIterator
from typing import Any
from unittest import mock

import msgspec
import pytest

from p2pkv.config import Peer
from p2pkv.errors import P2PKVError
from p2pkv.gossip.auth.keyring import public
from p2pkv.gossip.auth.sealed import Incarnation, Sealer
from p2pkv.gossip.auth.tickets import hello_ticket
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.net import sockets
from p2pkv.gossip.net.control import PENDING_HANDSHAKES_MAX
from p2pkv.gossip.net.handshake import HELLO_BYTES_MAX
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.wire.frame import BODY_BYTES_MAX, HEADER, PROTOCOL_MAX, FrameDecoder, encode
from p2pkv.wire.peer import CODEC, Address, Hello, NodeMetadata, PeerError, PeerType, Pin, Released, Welcome

CLOSED_WITHIN_S = 20.0
FUZZ_SEED = 20_260_101


@pytest.fixture
async def network() -> AsyncIterator[PeerNetwork]:
    """Yield a started network, whose handshakes time out only within :func:`short_handshakes`."""
    one = PeerNetwork(
        settings=Peer(port=0, members_max=7, handshake_ms=60_000, heartbeat_ms=50, silence_ms=500, flush_ms=10),
        cell="test",
        card=NodeMetadata(1, 1, Address("", 0), "", "", [], []),
        log=OwnershipLog(1),
        index=PrefixIndex(max_nodes=8, max_entries=1_000),
    )
    await one.start()
    yield one
    await one.stop(1.0)


def short_handshakes(network: PeerNetwork) -> contextlib.AbstractContextManager[object]:
    return mock.patch.object(network._control.handshake, "_deadline_s", 0.01)


async def connect(network: PeerNetwork) -> socket.socket:
    sock = socket.socket()
    sock.setblocking(False)
    await asyncio.get_running_loop().sock_connect(sock, ("127.0.0.1", network.port))
    return sock


async def read_to_eof(sock: socket.socket) -> bytes:
    """Read everything until the other side closes the connection, which must happen within the timeout."""
    loop, got = asyncio.get_running_loop(), b""
    async with asyncio.timeout(CLOSED_WITHIN_S):
        while True:
            try:
                piece = await loop.sock_recv(sock, 65_536)
            except ConnectionResetError:
                return got
            if not piece:
                return got
            got += piece


async def connect_with_hello(network: PeerNetwork, **fields: Any) -> socket.socket:
    """Connect as a non-member and send a valid HELLO."""
    sock = await connect(network)
    await asyncio.get_running_loop().sock_sendall(sock, CODEC.encode(good_hello(network, **fields)))
    return sock


SEALER = Sealer(public(), "test", Incarnation(9, 1, 1))


def good_hello(network: PeerNetwork, **fields: Any) -> Hello:
    """Return a HELLO with a valid single-use ticket."""
    return hello_of(STRANGER, ticket=hello_ticket(SEALER, network.cell.incarnation), **fields)


def hello_of(card: NodeMetadata, **fields: Any) -> Hello:
    return msgspec.structs.replace(Hello(1, 1, "test", "control", card), **fields)


# Nothing listens at this address, so connecting back to it fails.
STRANGER = NodeMetadata(9, 1, Address("127.0.0.1", 1), "", "", [], [], 1)


def bad_first_frames(card: NodeMetadata) -> dict[str, bytes]:
    good = CODEC.encode(hello_of(card))
    return {
        "an HTTP request": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        "zeros": bytes(64),
        "a future frame version": HEADER.pack(0, 99, PeerType.HELLO, 0, 0),
        "an oversized HELLO": HEADER.pack(HELLO_BYTES_MAX + 1, 1, PeerType.HELLO, 0, 0),
        "the largest length": HEADER.pack(0xFFFFFFFF, 1, PeerType.HELLO, 0, 0),
        "an unknown type": HEADER.pack(0, 1, 200, 0, 0),
        "an empty body": HEADER.pack(0, 1, PeerType.HELLO, 0, 0),
        "a body that is no msgpack": HEADER.pack(4, 1, PeerType.HELLO, 0, 0) + b"\xc1\xc1\xc1\xc1",
        "a bomb of nested arrays": HEADER.pack(90_000, 1, PeerType.HELLO, 0, 0) + b"\x91" * 90_000,
        "another message first": CODEC.encode(Pin(1, [], 1)),
        "another protocol": CODEC.encode(hello_of(card, protocol_min=PROTOCOL_MAX + 1, protocol_max=99)),
        "another cell": CODEC.encode(hello_of(card, cell="elsewhere")),
        "no ticket": good,
        "a ticket to somebody else": CODEC.encode(hello_of(card, ticket=hello_ticket(SEALER, Incarnation(5, 5, 5)))),
        "a ticket that is none": CODEC.encode(hello_of(card, ticket=bytes(90))),
        "an unknown role": CODEC.encode(hello_of(card, role="root")),
        "a wrong field": good.replace(b"\xa7control", b"\xc0" * 8),
        "a HELLO that ends in the middle": good[:-3],
        "half a header": good[:5],
        "nothing": b"",
    }


UNFINISHED = {"a HELLO that ends in the middle", "half a header", "nothing"}


@pytest.mark.parametrize("name", list(bad_first_frames(STRANGER)))
async def test_bad_first_frame_closes_connection(network: PeerNetwork, name: str) -> None:
    data = bad_first_frames(STRANGER)[name]
    timeouts = short_handshakes(network) if name in UNFINISHED else contextlib.nullcontext()
    with timeouts, await connect(network) as sock:
        await asyncio.get_running_loop().sock_sendall(sock, data)
        answer = await read_to_eof(sock)
    errors = net_frames(answer)
    assert all(isinstance(error, PeerError) for error in errors)
    # Invalid input is rejected with an error, whereas incomplete input runs into the timeout.
    assert bool(errors) == (name not in UNFINISHED)
    assert not network.peers()
    await assert_still_serves(network)


async def test_random_bytes_never_break_the_listener(network: PeerNetwork) -> None:
    rng = random.Random(FUZZ_SEED)
    good = CODEC.encode(hello_of(STRANGER))
    loop = asyncio.get_running_loop()
    for _ in range(150):
        sock = await connect(network)
        data = bytearray(good if rng.random() < 0.7 else rng.randbytes(rng.randrange(200)))
        for _ in range(rng.randrange(4)):
            if data:
                data[rng.randrange(len(data))] = rng.randrange(256)
        try:
            await loop.sock_sendall(sock, bytes(data))
            if rng.random() < 0.5:
                await loop.sock_sendall(sock, rng.randbytes(rng.randrange(64)))
        except OSError:
            pass  # closed already
        sock.close()
    await assert_still_serves(network)


async def test_garbage_after_hello_gets_protocol_error(network: PeerNetwork) -> None:
    rng = random.Random(FUZZ_SEED)
    loop = asyncio.get_running_loop()
    for _ in range(40):
        sock = await connect_with_hello(network)
        kind = rng.choice((PeerType.BYE, PeerType.RELEASE, PeerType.WELCOME, PeerType.PIN, 77, PeerType.GOT))
        length = rng.randrange(1, 40)
        frame = HEADER.pack(length, 1, kind, 0, 0) + b"\xc1" * length
        await loop.sock_sendall(sock, frame if rng.random() < 0.8 else b"\xff" * 16)
        messages = net_frames(await read_to_eof(sock))
        sock.close()
        assert isinstance(messages[0], Welcome)
        assert isinstance(messages[-1], PeerError) and messages[-1].code == "protocol"
    assert network.stats()["malformed"] == 40
    await assert_still_serves(network)


async def test_oversized_frame_is_rejected_before_buffering(network: PeerNetwork) -> None:
    sock = await connect_with_hello(network)
    await asyncio.get_running_loop().sock_sendall(sock, HEADER.pack(BODY_BYTES_MAX + 1, 1, PeerType.PIN, 0, 1))
    assert isinstance(net_frames(await read_to_eof(sock))[-1], PeerError)
    sock.close()


async def test_reply_from_requesting_side_is_protocol_error(network: PeerNetwork) -> None:
    sock = await connect_with_hello(network)
    await asyncio.get_running_loop().sock_sendall(sock, CODEC.encode(Released(True)))
    assert net_frames(await read_to_eof(sock))[-1].code == "protocol"
    sock.close()


async def test_ticket_is_single_use(network: PeerNetwork) -> None:
    hello = CODEC.encode(good_hello(network))
    loop = asyncio.get_running_loop()
    first = await connect(network)
    await loop.sock_sendall(first, hello)
    async with asyncio.timeout(CLOSED_WITHIN_S):
        assert isinstance(CODEC.decode(await sockets.read_frame(first, HELLO_BYTES_MAX)), Welcome)
    again = await connect(network)
    await loop.sock_sendall(again, hello)
    assert net_frames(await read_to_eof(again))[0].code == "key"
    for sock in (first, again):
        sock.close()


async def test_non_member_messages_are_counted_and_dropped(network: PeerNetwork) -> None:
    sock = await connect_with_hello(network)
    loop = asyncio.get_running_loop()
    rng = random.Random(FUZZ_SEED)
    for kind in range(30):
        await loop.sock_sendall(sock, encode(PeerType.LETTER, bytes([kind]) + rng.randbytes(rng.randrange(60))))
    async with asyncio.timeout(CLOSED_WITHIN_S):
        while network.stats().get("unintroduced", 0) < 30:
            await asyncio.sleep(0.01)
    assert not network.peers()
    sock.close()


async def test_connection_burst_waits_in_backlog(network: PeerNetwork) -> None:
    burst = [socket.create_connection(("127.0.0.1", network.port)) for _ in range(3 * PENDING_HANDSHAKES_MAX)]
    for _ in range(2 * PENDING_HANDSHAKES_MAX):  # each loop iteration accepts one connection; none has sent data yet
        await asyncio.sleep(0)
    for sock in burst:
        sock.setblocking(False)
        sock.send(bytes(64))
    try:
        await asyncio.gather(*(read_to_eof(sock) for sock in burst))
    finally:
        for sock in burst:
            sock.close()
    assert not network.stats().get("unintroduced_refused")


async def test_idle_unauthenticated_connection_is_closed(network: PeerNetwork) -> None:
    with short_handshakes(network), await connect(network) as sock:
        await read_to_eof(sock)


async def test_idle_unauthenticated_connections_are_bounded(
    network: PeerNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pkv.gossip.net.control.ACCEPT_PAUSES_MAX", 2)
    excess = 16
    with contextlib.ExitStack() as opened:
        burst = [opened.enter_context(await connect(network)) for _ in range(PENDING_HANDSHAKES_MAX + excess)]
        await asyncio.gather(*(read_to_eof(sock) for sock in burst[-excess:]))
        assert network.stats()["unintroduced_refused"] == excess
        for sock in burst[:-excess]:
            sock.shutdown(socket.SHUT_WR)
            await read_to_eof(sock)
    await assert_still_serves(network)


@pytest.mark.parametrize("answer", [None, b"HTTP/1.1 400 Bad Request\r\n\r\n", b"\x00" * 12, bytes(range(64)), b""])
async def test_handshake_fails_on_invalid_or_missing_reply(network: PeerNetwork, answer: bytes | None) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    loop = asyncio.get_running_loop()

    async def answers() -> None:
        accepted, _ = await loop.sock_accept(listener)
        with accepted:
            accepted.setblocking(False)
            assert isinstance(CODEC.decode(await sockets.read_frame(accepted, HELLO_BYTES_MAX)), Hello)
            if answer is None:
                await asyncio.sleep(60)
            elif answer:
                await loop.sock_sendall(accepted, answer)
            else:
                accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    task = asyncio.ensure_future(answers())
    try:
        with pytest.raises((P2PKVError, OSError, TimeoutError)):
            async with asyncio.timeout(0.5):
                await network._control.handshake.make(addr(listener), Incarnation(5, 1, 5), "control")
    finally:
        task.cancel()
        listener.close()
    await assert_still_serves(network)


def addr(listener: socket.socket) -> Address:
    return Address(*listener.getsockname()[:2])


def net_frames(data: bytes) -> list[Any]:
    return [CODEC.decode(frame) for frame in FrameDecoder().feed(data)]


async def assert_still_serves(network: PeerNetwork) -> None:
    """Assert that the network still answers a valid HELLO with WELCOME."""
    sock = await connect(network)
    hello = CODEC.encode(good_hello(network, role="data"))
    await asyncio.get_running_loop().sock_sendall(sock, hello)
    async with asyncio.timeout(CLOSED_WITHIN_S):
        frame = await sockets.read_frame(sock, HELLO_BYTES_MAX)
    assert isinstance(CODEC.decode(frame), Welcome)
    sock.close()
