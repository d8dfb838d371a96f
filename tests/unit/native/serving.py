"""Fixtures for the native server's tests: a block server without an agent, and readers on raw sockets."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Sequence
from typing import NamedTuple

import xxhash

from p2pkv import _native
from p2pkv.store.arena import Arena
from p2pkv.store.base import LeaseLimits, Reservation
from p2pkv.types import Layout, Status
from p2pkv.wire.frame import HEADER, HEADER_BYTES, Frame
from p2pkv.wire.peer import CODEC, GOT_RECORD, Get, PeerError, PeerType, Release
from tests.unit.store.single_blocks import SingleBlockStore

NODE = 0xA1
BLOCK = 65_536
PATIENCE_S = 10.0
LEASE_TTL_MS = 600_000
"""A lease duration longer than any test, so that a lease can only end by being released."""


def layout_of(block_bytes: int = BLOCK) -> Layout:
    return Layout(model="m", revision=str(block_bytes), kv_dtype="bf16", block_tokens=16, block_bytes=block_bytes)


class Record(NamedTuple):
    """One entry of GOT."""

    status: int
    length: int
    generation: int
    checksum: bytes


class Answer(NamedTuple):
    """A GOT response with its payloads, or an ERROR response."""

    records: list[Record]
    payloads: list[bytes | None]
    error: PeerError | None = None


class Reader:
    """The client side of one data connection. A context manager."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        sock.settimeout(PATIENCE_S)

    def __enter__(self) -> Reader:
        return self

    def __exit__(self, *_: object) -> None:
        self.sock.close()

    def ask(self, namespace: int, keys: Sequence[bytes], ttl_ms: int = LEASE_TTL_MS) -> None:
        self.sock.sendall(CODEC.encode(Get(namespace, list(keys), ttl_ms)))

    def release(self) -> None:
        self.sock.sendall(CODEC.encode(Release(0)))

    def get(self, namespace: int, keys: Sequence[bytes], ttl_ms: int = LEASE_TTL_MS) -> Answer:
        self.ask(namespace, keys, ttl_ms)
        return self.answer()

    def answer(self) -> Answer:
        length, _, kind, _, _ = HEADER.unpack(self.exactly(HEADER_BYTES))
        body = self.exactly(length)
        if kind == PeerType.ERROR:
            error = CODEC.decode(Frame(kind, 0, 0, body))
            assert isinstance(error, PeerError)
            return Answer([], [], error)
        assert kind == PeerType.GOT
        records = [Record(*row) for row in GOT_RECORD.iter_unpack(body)]
        return Answer(records, [self.exactly(r.length) if r.status == Status.OK else None for r in records])

    def exactly(self, length: int) -> bytes:
        got = bytearray()
        while len(got) < length:
            part = self.sock.recv(length - len(got))
            if not part:
                raise EOFError(f"closed after {len(got)} of {length} bytes")
            got += part
        return bytes(got)

    def rest(self) -> bytes:
        """Read until the server closes the connection."""
        got = bytearray()
        try:
            while part := self.sock.recv(1 << 16):
                got += part
        except ConnectionResetError:
            pass
        return bytes(got)

    def final_error(self) -> str:
        """Return the message of the "protocol" ERROR sent before the server closed, or "" if it could not arrive."""
        said = self.rest()
        if not said:
            return ""
        length, _, kind, _, _ = HEADER.unpack(said[:HEADER_BYTES])
        assert kind == PeerType.ERROR and len(said) == HEADER_BYTES + length
        error = CODEC.decode(Frame(kind, 0, 0, said[HEADER_BYTES:]))
        assert isinstance(error, PeerError) and error.code == "protocol"
        return error.message


class Owner:
    """An arena, a store and a server. ``narrow`` connections have socket buffers too small for a whole response."""

    def __init__(
        self,
        capacity_bytes: int = 32 << 20,
        *,
        lease_ttl_s: float = LEASE_TTL_MS / 1000,
        connections_max: int = 256,
        leases: LeaseLimits | None = None,
        file: int | None = None,
    ) -> None:
        self.arena = Arena.create(capacity_bytes)
        self.store = SingleBlockStore(self.arena.capacity_bytes, leases=leases)
        self.server = _native.Server(
            self.store.core,
            self.arena.fd if file is None else file,
            self.arena.base_address,
            lease_ttl_s,
            connections_max,
        )
        self._listener = socket.create_server(("127.0.0.1", 0))

    def close(self) -> None:
        self.server.stop()
        self._listener.close()
        self.arena.close()

    def __enter__(self) -> Owner:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def connect(self, *, node: int = NODE, narrow: bool = False) -> Reader:
        reader = socket.socket()
        if narrow:
            reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8192)
        reader.connect(self._listener.getsockname())
        sock, _ = self._listener.accept()
        if narrow:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 8192)
        sock.setblocking(False)
        self.server.add(sock.detach(), node)
        return Reader(reader)

    def put(self, layout: Layout, count: int = 1) -> dict[bytes, bytes]:
        """Store blocks of random bytes."""
        namespace = self.store.register(layout)
        blocks = {os.urandom(16): os.urandom(layout.block_bytes) for _ in range(count)}
        for key, content in blocks.items():
            place = self.store.reserve(namespace, key, time.monotonic())
            assert isinstance(place, Reservation)
            self.arena.view(place.offset, place.length)[:] = content
            self.store.commit(place, xxhash.xxh3_128_digest(content), time.monotonic())
        return blocks

    @property
    def leases(self) -> int:
        """Return the number of active leases in the store."""
        return self.store.stats().leases

    def idle(self) -> bool:
        """Return whether there are no connections and no leases."""
        return self.server.active == 0 and self.leases == 0
