"""Tests that an invalid request closes its connection with an error, without affecting other connections."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from itertools import pairwise

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from p2pkv.errors import RemoteProtocolError
from p2pkv.wire.frame import HEADER, FrameDecoder
from p2pkv.wire.peer import CODEC, Get, PeerType, Release
from tests.cluster.agents import eventually
from tests.unit.native.serving import NODE, Owner, Reader, layout_of

pytestmark = pytest.mark.deep

LAYOUT = layout_of(4096)
SPACE = LAYOUT.namespace
KEY = bytes(range(16))
pack = msgspec.msgpack.encode
fuzz = settings(
    max_examples=300, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow]
)


class Scene:
    """A server, a block, and a witness connection that reads the block before and after each invalid request."""

    def __init__(self) -> None:
        self.owner = Owner()
        self.blocks = self.owner.put(LAYOUT, 2)
        self.witness = self.owner.connect()

    def fresh(self) -> Reader:
        """Open a connection that bypasses the network, so that many can be made per second."""
        here, there = socket.socketpair()
        there.setblocking(False)
        self.owner.server.add(there.detach(), NODE)
        return Reader(here)

    def check(self) -> None:
        """Check that the witness is served and holds the only lease, and that the invalid request was logged."""
        assert self.witness.get(SPACE, list(self.blocks)).payloads == list(self.blocks.values())
        eventually(lambda: (self.owner.server.active, self.owner.leases) == (1, 1))


@pytest.fixture(scope="module")
def scene() -> Iterator[Scene]:
    made = Scene()
    made.check()
    yield made
    made.check()
    made.witness.sock.close()
    made.owner.close()


def frame(message_type: int, body: bytes, *, version: int = 1, length: int | None = None) -> bytes:
    return HEADER.pack(len(body) if length is None else length, version, message_type, 0, 0) + body


GET, RELEASE = PeerType.GET, PeerType.RELEASE
NONSENSE = {
    "another version": frame(GET, pack([1, [], 1]), version=2),
    "a header that claims 4 GiB": frame(GET, b"", length=0xFFFF_FFFF),
    "just too large": frame(GET, b"", length=(2 << 20) + 1),
    "a large RELEASE": frame(RELEASE, bytes(65)),
    "an unknown type": frame(250, b"\x90"),
    "a type of the control connection": frame(PeerType.PIN, pack([1, [], 1])),
    "an answer": frame(PeerType.GOT, bytes(32)),
    "HTTP": b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "an empty GET": frame(GET, b""),
    "an empty RELEASE": frame(RELEASE, b""),
    "not msgpack": frame(GET, b"\xc1" * 64),
    "a map": frame(GET, pack({"namespace": 1})),
    "too few fields": frame(GET, pack([1, []])),
    "something after the message": frame(GET, pack([1, [], 1]) + b"\x00"),
    "something after a RELEASE": frame(RELEASE, pack([0]) + b"\x00"),
    "a negative namespace": frame(GET, pack([-1, [], 1])),
    "a text for a key": frame(GET, pack([1, ["x" * 16], 1])),
    "a short key": frame(GET, pack([1, [bytes(7)], 1])),
    "a long key": frame(GET, pack([1, [bytes(65)], 1])),
    "one key too many": frame(GET, pack([1, [bytes(8)] * 16_385, 1])),
    "a ttl of more than 32 bits": frame(GET, pack([1, [], 1 << 32])),
    "more keys claimed than there are": frame(GET, b"\x93\x01\xdd\xff\xff\xff\xff\x01"),
    "a key longer than the frame": frame(GET, b"\x93\x01\x91\xc6\xff\xff\xff\xff" + bytes(16)),
    "a key that ends with the frame": frame(GET, b"\x93\x01\x91\xc4\x10" + bytes(3)),
    "nested arrays": frame(GET, b"\x91" * 100_000 + b"\xc0"),
    "a RELEASE of nothing": frame(RELEASE, pack([])),
    "a RELEASE of a text": frame(RELEASE, pack(["x"])),
}


@pytest.mark.parametrize("nonsense", NONSENSE)
def test_invalid_frame_closes_connection_with_error(scene: Scene, nonsense: str) -> None:
    server = scene.owner.server
    server.drain()
    before = server.protocol_errors
    with scene.fresh() as reader:
        reader.sock.sendall(NONSENSE[nonsense])
        said = reader.final_error()
    assert server.protocol_errors == before + 1
    [(node, text)] = server.drain()
    assert node == NODE and text and said in ("", text)
    scene.check()


@pytest.mark.parametrize("nonsense", NONSENSE)
def test_invalid_frame_releases_previous_lease(scene: Scene, nonsense: str) -> None:
    with scene.fresh() as reader:
        assert reader.get(SPACE, list(scene.blocks)).payloads == list(scene.blocks.values())
        reader.sock.sendall(NONSENSE[nonsense])
        reader.final_error()
    scene.check()


def test_truncated_frame_is_ignored(scene: Scene) -> None:
    get = CODEC.encode(Get(SPACE, list(scene.blocks), 1000))
    before = scene.owner.server.gets
    for cut in range(len(get)):
        with scene.fresh() as reader:
            reader.sock.sendall(get[:cut])
            reader.sock.shutdown(socket.SHUT_WR)
            assert reader.rest() == b""
    assert scene.owner.server.gets == before
    scene.check()


def test_too_many_pipelined_requests_close_connection(scene: Scene) -> None:
    with scene.fresh() as reader:
        reader.sock.sendall(CODEC.encode(Get(SPACE, [KEY], 1000)) * 17)
        assert "one request at a time" in reader.final_error()
    scene.check()


def test_unread_responses_apply_backpressure(scene: Scene) -> None:
    with scene.fresh() as reader:
        reader.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 8192)
        reader.sock.settimeout(0.2)
        get = CODEC.encode(Get(SPACE, [bytes(64)] * 1000, 1000))
        sent = 0
        with pytest.raises((TimeoutError, ConnectionError)):
            while True:
                sent += reader.sock.send(get)
                assert sent < 64 << 20
    scene.check()


def test_error_log_is_bounded(scene: Scene) -> None:
    server = scene.owner.server
    server.drain()
    for _ in range(400):
        with scene.fresh() as reader:
            reader.sock.sendall(NONSENSE["an empty GET"])
            reader.final_error()
    assert 0 < len(server.drain()) <= 256
    with scene.fresh() as reader:
        reader.sock.sendall(NONSENSE["an empty GET"])
        reader.final_error()
    assert len(server.drain()) == 1


def pieces(data: bytes, cuts: list[int]) -> list[bytes]:
    at = sorted({0, len(data), *(cut % (len(data) + 1) for cut in cuts)})
    return [data[a:b] for a, b in pairwise(at)]


def say(scene: Scene, data: bytes, cuts: list[int]) -> bytes:
    """Send the bytes in chunks, and return everything that the server sends until the connection closes."""
    with scene.fresh() as reader:
        try:
            for piece in pieces(data, cuts):
                reader.sock.sendall(piece)
            reader.sock.shutdown(socket.SHUT_WR)
        except OSError:
            pass  # closed already
        return reader.rest()


@fuzz
@given(st.binary(max_size=300), st.lists(st.integers(0, 300), max_size=4))
def test_random_bytes_are_harmless(scene: Scene, data: bytes, cuts: list[int]) -> None:
    say(scene, data, cuts)
    scene.check()


@fuzz
@given(st.data())
def test_mutated_frames_are_rejected_or_valid(scene: Scene, data: st.DataObject) -> None:
    keys = [*scene.blocks, KEY]
    frames = data.draw(
        st.lists(
            st.one_of(
                st.builds(Get, st.just(SPACE), st.lists(st.sampled_from(keys), max_size=4), st.integers(0, 10_000)),
                st.builds(Release, st.integers(0, 1 << 63)),
            ),
            min_size=1,
            max_size=5,
        )
    )
    sent = bytearray(b"".join(map(CODEC.encode, frames)))
    for at, byte in data.draw(st.lists(st.tuples(st.integers(0, len(sent) - 1), st.integers(0, 255)), max_size=4)):
        sent[at] = byte
    before = scene.owner.server.gets
    answer = say(scene, bytes(sent), data.draw(st.lists(st.integers(0, 1000), max_size=4)))
    scene.check()
    gets = scene.owner.server.gets - before - 1  # one is the witness's
    assert gets <= valid_gets(bytes(sent))
    if not gets and answer:
        assert answer[5] == PeerType.ERROR


def valid_gets(data: bytes) -> int:
    """Return an upper bound on the GETs before the first frame that the Python decoder considers malformed.

    Fields from later versions are ignored."""
    gets = 0
    try:
        for received in FrameDecoder().feed(data):
            if received.type == RELEASE and received.body[:1] != b"\x91":
                continue
            more = received.type == GET and received.body[:1] != b"\x93"
            gets += more or isinstance(CODEC.decode(received), Get)
    except RemoteProtocolError:
        pass
    return gets


def test_unknown_trailing_fields_are_ignored(scene: Scene) -> None:
    with scene.fresh() as reader:
        reader.sock.sendall(frame(GET, pack([SPACE, [KEY], 1_000, {"a": 1}, [2]])) + frame(RELEASE, pack([0, "x"])))
        assert reader.answer().payloads == [None]
        reader.sock.sendall(frame(GET, pack([SPACE, [KEY], 1_000])))
        assert reader.answer().payloads == [None]
