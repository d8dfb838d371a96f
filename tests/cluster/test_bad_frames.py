"""Tests that a malformed frame on any agent socket closes that connection and affects no other."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Iterator

import msgspec
import pytest

from p2pkv import __version__
from p2pkv.client import AgentClient
from p2pkv.types import Status
from p2pkv.wire import engine, peer
from tests.cluster.agents import AgentProcess, alive_peers, eventually, make_layout, visible
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.raw import RawConnection, engine_connection, header, peer_connection, pin, statuses_of

pytestmark = [pytest.mark.cluster]

LAYOUT = make_layout(65_536)
NESTED = b"\x91" * 100_000 + b"\xc0"
"""MessagePack arrays nested more deeply than any decoder should accept."""


@pytest.fixture(autouse=True)
def _check_agents_healthy(pair: list[AgentProcess]) -> Iterator[None]:
    """Check after each test that both agents are alive, see each other and can transfer blocks."""
    yield
    a, b = pair
    assert a.alive and b.alive
    eventually(lambda: alive_peers(a) >= {b.node} and alive_peers(b) >= {a.node}, why="the agents see each other")
    keys = new_keys(2)
    with AgentClient(a.socket) as one, AgentClient(b.socket) as other:
        assert one.open(LAYOUT).put(keys, blocks_of(keys, LAYOUT.block_bytes)) == [True, True]
        there = other.open(LAYOUT)
        visible(there, keys)
        out = [bytearray(LAYOUT.block_bytes) for _ in keys]
        eventually(lambda: there.get_into(keys, out) == [True, True], why="the blocks are read")
    assert out == blocks_of(keys, LAYOUT.block_bytes)


def wrong_version(valid_type: int) -> bytes:
    return header(3, valid_type, version=77) + b"\x91\x01\x02"


def oversized(valid_type: int) -> bytes:
    return header(0xFFFF_FFFF, valid_type) + bytes(1000)


def just_too_large(valid_type: int) -> bytes:
    return header((4 << 20) + 1, valid_type)


def garbage_body(valid_type: int) -> bytes:
    return header(64, valid_type) + b"\xc1" * 64


def empty_body(valid_type: int) -> bytes:
    return header(0, valid_type)


def too_few_fields(valid_type: int) -> bytes:
    return header(1, valid_type) + b"\x90"


def wrong_types(valid_type: int) -> bytes:
    body = msgspec.msgpack.encode(["x", {"y": 1}, None, -1, [[]], 2.5])
    return header(len(body), valid_type) + body


def nested(valid_type: int) -> bytes:
    return header(len(NESTED), valid_type) + NESTED


def unknown_type(_: int) -> bytes:
    return header(1, 250) + b"\x90"


def not_frames_at_all(_: int) -> bytes:
    return b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"


def random_bytes(_: int) -> bytes:
    return b"\xff" + os.urandom(4095)


MALFORMED = [
    wrong_version,
    oversized,
    just_too_large,
    garbage_body,
    empty_body,
    too_few_fields,
    wrong_types,
    nested,
    unknown_type,
    not_frames_at_all,
    random_bytes,
]

PLACES: dict[str, tuple[Callable[[AgentProcess], RawConnection], int]] = {
    "peer port": (peer_connection, peer.PeerType.HELLO),
    "control connection": (lambda agent: peer_connection(agent, "control"), peer.PeerType.PIN),
    "data connection": (lambda agent: peer_connection(agent, "data"), peer.PeerType.GET),
    "engine socket": (lambda agent: engine_connection(agent, attach=False), engine.EngineType.ATTACH),
    "attached engine": (engine_connection, engine.EngineType.PIN),
}


@pytest.mark.parametrize("malformed", MALFORMED, ids=lambda f: f.__name__)
@pytest.mark.parametrize("place", PLACES)
def test_malformed_frame_closes_connection(
    pair: list[AgentProcess], place: str, malformed: Callable[[int], bytes]
) -> None:
    connect, valid_type = PLACES[place]
    with connect(pair[0]) as connection:
        try:
            connection.send(malformed(valid_type))
        except (BrokenPipeError, ConnectionResetError):
            return
        messages = connection.closed_by_the_agent()
    errors = [m for m in messages if isinstance(m, peer.PeerError | engine.EngineError)]
    assert all(m.code == "protocol" for m in errors), errors


@pytest.mark.parametrize("place", PLACES)
def test_truncated_frame_closes_connection(pair: list[AgentProcess], place: str) -> None:
    connect, valid_type = PLACES[place]
    with connect(pair[0]) as connection:
        connection.send(header(100, valid_type) + bytes(40))
        connection.sock.shutdown(socket.SHUT_WR)
        connection.closed_by_the_agent()


@pytest.mark.parametrize("place", ["peer port"])
def test_idle_unauthenticated_connection_is_closed(pair: list[AgentProcess], place: str) -> None:
    with PLACES[place][0](pair[0]) as connection:
        connection.closed_by_the_agent()


def test_incomplete_hello_times_out(pair: list[AgentProcess]) -> None:
    with peer_connection(pair[0]) as connection:
        connection.send(header(1000, peer.PeerType.HELLO))
        connection.closed_by_the_agent()


UNEXPECTED_MESSAGES = [
    ("control connection", peer.PeerType.GOT, b"\x90"),
    ("control connection", peer.PeerType.PINNED, msgspec.msgpack.encode(peer.Pinned(0, 0, b"", [], [], b"", ""))),
    ("control connection", peer.PeerType.GET, msgspec.msgpack.encode(peer.Get(1, [], 1))),
    ("control connection", peer.PeerType.RELEASED, msgspec.msgpack.encode(peer.Released(True))),
    ("data connection", peer.PeerType.PIN, msgspec.msgpack.encode([1, [], 1])),  # without "serve"
    ("data connection", peer.PeerType.PINNED, msgspec.msgpack.encode(peer.Pinned(0, 0, b"", [], [], b"", ""))),
    ("data connection", peer.PeerType.RELEASED, msgspec.msgpack.encode(peer.Released(True))),
    ("peer port", peer.PeerType.GET, msgspec.msgpack.encode(peer.Get(1, [], 1))),
    ("engine socket", engine.EngineType.PIN, msgspec.msgpack.encode(pin(1, [], 1))),
    ("attached engine", engine.EngineType.DONE, msgspec.msgpack.encode(engine.Done(b"", b"", 0, 0))),
    ("attached engine", engine.EngineType.ATTACH, msgspec.msgpack.encode(engine.Attach(1, 1, "again", 1))),
]


@pytest.mark.parametrize(("place", "message_type", "body"), UNEXPECTED_MESSAGES)
def test_unexpected_message_type_closes_connection(
    pair: list[AgentProcess], place: str, message_type: int, body: bytes
) -> None:
    with PLACES[place][0](pair[0]) as connection:
        connection.send(header(len(body), message_type) + body)
        connection.closed_by_the_agent()


def test_engine_with_unsupported_protocol_gets_error(pair: list[AgentProcess]) -> None:
    with engine_connection(pair[0], attach=False) as connection:
        connection.send(engine.CODEC.encode(engine.Attach(90, 99, "from the future", 1), 1))
        [error] = connection.closed_by_the_agent()
    assert isinstance(error, engine.EngineError) and "version" in error.message


def test_client_of_0_1_0_is_refused_with_both_versions(pair: list[AgentProcess]) -> None:
    with engine_connection(pair[0], attach=False) as connection:
        connection.send(engine.CODEC.encode(engine.Attach(1, 3, "old", 1), 1))
        [error] = connection.closed_by_the_agent()
    assert isinstance(error, engine.EngineError) and f"0.1.0, but the agent of {__version__}" in error.message


def test_peer_with_unsupported_protocol_gets_error(pair: list[AgentProcess]) -> None:
    card = peer.NodeMetadata(99, 1, peer.Address("127.0.0.1", 9), "", "elsewhere", [], ["tcp"], 7)
    with peer_connection(pair[0]) as connection:
        connection.send(peer.CODEC.encode(peer.Hello(90, 99, "default", "control", card)))
        words = connection.closed_by_the_agent()
    assert any(isinstance(m, peer.PeerError) for m in words)


def test_pipelined_data_requests_are_bounded(pair: list[AgentProcess]) -> None:
    """A data connection serves one request at a time and buffers only a bounded amount of pipelined requests."""
    keys = new_keys(8)
    a = pair[0]
    assert all(a.open(LAYOUT).put(keys, blocks_of(keys, LAYOUT.block_bytes), deadline_ms=30_000))
    get = peer.CODEC.encode(peer.Get(LAYOUT.namespace, keys, 10_000), 1)
    with peer_connection(a, "data") as connection:
        connection.sock.setblocking(False)
        sent = 0
        deadline = time.monotonic() + 5.0
        ended = False
        while time.monotonic() < deadline and not ended:
            try:
                sent += connection.sock.send(get * 64)
                assert sent < 64 << 20, "the agent buffers requests without limit"
            except BlockingIOError:
                break  # backpressure is as acceptable as closing
            except OSError:
                ended = True


def test_lease_of_peer_that_never_reads_is_released(pair: list[AgentProcess]) -> None:
    """The blocks are unpinned when the lease expires or the connection closes."""
    a = pair[0]
    keys = new_keys(32)
    assert all(a.open(LAYOUT).put(keys, blocks_of(keys, LAYOUT.block_bytes), deadline_ms=30_000))
    with peer_connection(a, "data") as connection:
        connection.send(peer.CODEC.encode(peer.Get(LAYOUT.namespace, keys, 10_000), 1))
        eventually(lambda: a.metric("p2pkv_leases") >= 1, why="the lease is granted")
    eventually(lambda: a.metric("p2pkv_leases") == 0, 8.0, why="the lease ends with the connection")


def test_invalid_engine_requests_are_rejected_individually(pair: list[AgentProcess]) -> None:
    """The connection stays open, because these are invalid arguments rather than protocol violations."""
    namespace = LAYOUT.namespace
    keys = new_keys(2)
    with engine_connection(pair[0], layout=LAYOUT) as connection:
        refusals = {
            "namespace": connection.ask(pin(namespace ^ 1, keys, 100)),
            "has not mapped a shared memory region": connection.ask(engine.Store(namespace, keys, 5, [0, 1], 100)),
            "descriptor": connection.ask(engine.MapRegion(1, 0, 65_536, 4)),
        }
        for words, answer in refusals.items():
            assert isinstance(answer, engine.EngineError) and answer.code == "invalid", answer
            assert words in answer.message
        got = connection.ask(pin(namespace, keys, 100))
        assert isinstance(got, engine.Pinned) and set(statuses_of(got).values()) == {Status.MISS}


def test_client_cannot_release_another_clients_lease(pair: list[AgentProcess]) -> None:
    a = pair[0]
    [key] = new_keys(1)
    assert all(a.open(LAYOUT).put([key], blocks_of([key], LAYOUT.block_bytes), deadline_ms=30_000))
    with engine_connection(a, layout=LAYOUT) as holder, engine_connection(a, layout=LAYOUT) as other:
        got = holder.ask(pin(LAYOUT.namespace, [key], 100))
        assert isinstance(got, engine.Pinned) and got.lease
        other.send(engine.CODEC.encode(engine.ReleaseLease(got.lease)))
        assert isinstance(other.ask(engine.MatchKeys(LAYOUT.namespace, [key], False)), engine.Matched)
        assert a.metric("p2pkv_leases") >= 1
        holder.send(engine.CODEC.encode(engine.ReleaseLease(got.lease)))
        eventually(lambda: a.metric("p2pkv_leases") == 0, why="the lease's own client releases it")


def test_pipelined_requests_are_all_answered(pair: list[AgentProcess]) -> None:
    """Every pipelined request gets either a result or a busy error."""
    with engine_connection(pair[0], layout=LAYOUT) as connection:
        for request_id in range(1, 400):
            message = pin(LAYOUT.namespace, new_keys(1), 50)
            connection.send(engine.CODEC.encode(message, request_id))
        answered: set[int] = set()
        while len(answered) < 399:
            frame = connection.receive()
            assert frame is not None
            answer = engine.CODEC.decode(frame)
            assert isinstance(answer, engine.Pinned) or (
                isinstance(answer, engine.EngineError) and answer.code == "busy"
            )
            answered.add(frame.request_id)
