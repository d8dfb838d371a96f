"""Raw connections for sending arbitrary frames to an agent's Unix socket and peer port."""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import time

import msgspec

from p2pkv.gossip.auth.keyring import Keyring, public
from p2pkv.gossip.auth.sealed import Incarnation, OpenedFrame, Opener, Sealer
from p2pkv.gossip.auth.tickets import hello_ticket
from p2pkv.types import Layout
from p2pkv.wire import engine, peer
from p2pkv.wire.codec import Codec
from p2pkv.wire.engine_types import ENGINE_PROTOCOL_MAX, ENGINE_PROTOCOL_MIN
from p2pkv.wire.fields import pack_hashes
from p2pkv.wire.frame import HEADER, PROTOCOL_MAX, PROTOCOL_MIN, Frame, FrameDecoder
from tests.cluster.agents import AgentProcess

CLOSE_S = 20.0
"""Seconds that an agent may take to close a connection after a protocol error. The handshake timeout is 2 s."""


class RawConnection:
    """A context manager around a blocking stream socket that encodes and decodes frames."""

    def __init__(self, sock: socket.socket, codec: Codec) -> None:
        self.sock = sock
        self._codec = codec
        self._decoder = FrameDecoder()
        self._frames: list[Frame] = []
        self._next_id = 0
        sock.settimeout(CLOSE_S)

    def __enter__(self) -> RawConnection:
        return self

    def __exit__(self, *_: object) -> None:
        self.sock.close()

    def send(self, data: bytes) -> None:
        self.sock.sendall(data)

    def ask(self, message: msgspec.Struct, fds: tuple[int, ...] = ()) -> msgspec.Struct:
        """Send a request and return its response."""
        self._next_id += 1
        data = self._codec.encode(message, self._next_id)
        if fds:
            socket.send_fds(self.sock, [data], fds)
        else:
            self.sock.sendall(data)
        while True:
            answer = self.receive()
            assert answer is not None, "the connection closed before the response"
            if answer.request_id == self._next_id:
                return self._codec.decode(answer)

    def receive(self) -> Frame | None:
        """Return the next frame, or None if the connection has closed."""
        while not self._frames:
            try:
                data = self.sock.recv(65_536)
            except ConnectionResetError:
                return None
            if not data:
                return None
            self._frames += list(self._decoder.feed(data))
        return self._frames.pop(0)

    def closed_by_the_agent(self) -> list[msgspec.Struct]:
        """Wait until the agent closes the connection, and return the messages received before that."""
        messages = []
        deadline = time.monotonic() + CLOSE_S
        while (frame := self.receive()) is not None:
            messages.append(self._codec.decode(frame))
            assert time.monotonic() < deadline, "the agent did not close the connection"
        return messages


def engine_connection(agent: AgentProcess, *, attach: bool = True, layout: Layout | None = None) -> RawConnection:
    """Connect to the agent's Unix socket, attach by default, and open ``layout`` if one is given."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.connect(agent.socket)
    connection = RawConnection(sock, engine.CODEC)
    if attach or layout:
        ready = connection.ask(engine.Attach(ENGINE_PROTOCOL_MIN, ENGINE_PROTOCOL_MAX, "raw", os.getpid()))
        assert isinstance(ready, engine.Ready)
    if layout:
        assert isinstance(connection.ask(engine.Open(layout)), engine.Opened)
    return connection


def pin(namespace: int, keys: list[bytes], deadline_ms: int) -> engine.Pin:
    """Return an engine's request to read blocks."""
    return engine.Pin(namespace, pack_hashes(keys), deadline_ms)


def statuses_of(pinned: engine.Pinned) -> dict[int, int]:
    """Return the statuses in a response, by position in the request."""
    return {at: status for start, stop, status in pinned.runs for at in range(start, stop)}


HELLO_FRAME = struct.Struct("<BBBBQI")
"""HELLO header: type, protocol_min, protocol_max, flags, echo and metadata version. See docs/protocol.md."""


class RawGossipPeer:
    """A context manager that acts as a minimal gossip peer, which has the cell key but no other state."""

    def __init__(self, *, node: int = 0, keys: Keyring | None = None) -> None:
        node = node or int.from_bytes(os.urandom(7), "little") | 1
        self.incarnation = Incarnation(node, 1, int.from_bytes(os.urandom(7), "little") | 1)
        ring = keys or public()
        self.sealer = Sealer(ring, "default", self.incarnation)
        self.opener = Opener(ring, "default", 0.0)
        self.sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.sock.bind(("127.0.0.1", 0))
        self.sock.settimeout(0.3)

    def __enter__(self) -> RawGossipPeer:
        return self

    def __exit__(self, *_: object) -> None:
        self.sock.close()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.sock.getsockname()[1]}"

    def hello(self, echo: int = 0, *, ask: bool = True, known: bool = False, card: bytes = b"\x90") -> bytes:
        """Build the payload of a HELLO frame."""
        address = self.address.encode()
        return (
            HELLO_FRAME.pack(2, 4, 4, ask | known << 1, echo, 1)
            + bytes([len(address)]) + address + len(card).to_bytes(2, "little") + card
        )  # fmt: skip

    def say(self, agent: AgentProcess, payload: bytes) -> None:
        self.sock.sendto(self.sealer.seal(payload), ("127.0.0.1", agent.peer_port))

    def listen(self) -> OpenedFrame:
        """Return the next authenticated frame, or raise TimeoutError."""
        while True:
            opened = self.opener.open(self.sock.recv(2_048), time.monotonic())
            if isinstance(opened, OpenedFrame):
                return opened

    def incarnation_of(self, agent: AgentProcess) -> Incarnation:
        """Send HELLO frames until the agent responds, and return its incarnation."""
        deadline = time.monotonic() + CLOSE_S
        while time.monotonic() < deadline:
            self.say(agent, self.hello())
            with contextlib.suppress(TimeoutError):
                return self.listen().incarnation
        raise AssertionError("the agent does not answer HELLO")

    def card(self) -> peer.NodeMetadata:
        # Port 9 (discard): connecting back fails, as if the peer had died immediately.
        address = peer.Address("127.0.0.1", 9)
        return peer.NodeMetadata(
            self.incarnation.node,
            self.incarnation.epoch,
            address,
            "",
            "elsewhere",
            [],
            ["tcp"],
            self.incarnation.instance,
        )


def peer_connection(agent: AgentProcess, role: str = "", *, node: int = 0) -> RawConnection:
    """Connect to the peer port, and complete the handshake if ``role`` is "control" or "data"."""
    ticket = b""
    if role:
        with RawGossipPeer(node=node) as stranger:
            ticket, card = hello_ticket(stranger.sealer, stranger.incarnation_of(agent)), stranger.card()
    sock = socket.create_connection(("127.0.0.1", agent.peer_port), timeout=CLOSE_S)
    connection = RawConnection(sock, peer.CODEC)
    if role:
        connection.send(peer.CODEC.encode(peer.Hello(PROTOCOL_MIN, PROTOCOL_MAX, "default", role, card, ticket)))
        welcome = connection.receive()
        assert welcome is not None and isinstance(peer.CODEC.decode(welcome), peer.Welcome)
    return connection


def header(length: int, message_type: int, *, version: int = 1, flags: int = 0, request_id: int = 1) -> bytes:
    """Pack a frame header without validating its fields."""
    return HEADER.pack(length, version, message_type, flags, request_id)
