"""A scripted agent at the other end of a client's connection."""

from __future__ import annotations

import socket
from array import array
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final

import msgspec

from p2pkv import _native
from p2pkv.client import Layout, Status
from p2pkv.client.cache import Cache
from p2pkv.client.channel import Channel
from p2pkv.client.connection import Connection
from p2pkv.wire.engine import CODEC, Pin, Pinned, Ready, ReleaseLease
from p2pkv.wire.frame import Frame, FrameDecoder

BLOCK: Final = 512
SLOTS: Final = 64
KEY: Final = b"k" * 32
LONG_S: Final = 30.0
LAYOUT: Final = Layout(model="m", revision="r", kv_dtype="u8", block_tokens=16, block_bytes=BLOCK)


def content(slot: int) -> bytes:
    return bytes([slot + 1]) * BLOCK


def got(*slots: int, lease: int = 1, ttl_ms: int = 60_000, first: int = 0, more: bool = False) -> Pinned:
    """Build a response that places the keys from index ``first`` in the given slots."""
    runs = [(first, first + len(slots), int(Status.OK))]
    return Pinned(lease, ttl_ms, runs, offsets(*(slot * BLOCK for slot in slots)), BLOCK, more)


def offsets(*each: int) -> bytes:
    return array("Q", each).tobytes()


class Introduced(Connection):
    """A connection whose handshake is already complete."""

    def __init__(self, sock: socket.socket, arena: Any, directory: _native.DirectoryReader | None) -> None:
        self.ready = Ready(5, 1, 1, len(arena), 60_000)
        self.arena = memoryview(arena)
        self.directory = directory
        Channel.__init__(self, sock)


class Agent:
    """A scripted agent whose arena slot ``i`` holds ``content(i)``. It also stands in for the client's link."""

    deadline_ms = int(LONG_S * 1000)

    def __init__(
        self, layout: Layout = LAYOUT, arena: Any = None, directory: _native.DirectoryReader | None = None
    ) -> None:
        ours, self.sock = socket.socketpair()
        self.sock.settimeout(LONG_S)
        arena = b"".join(content(slot) for slot in range(SLOTS)) if arena is None else arena
        self.live = Introduced(ours, arena, directory)
        self.cache = Cache(self, layout, layout.namespace)  # type: ignore[arg-type]
        self.threads = ThreadPoolExecutor(300)
        self._frames = FrameDecoder()
        self._heard: list[Frame] = []

    def connection(self, deadline: float) -> Introduced:
        return self.live

    def close(self) -> None:
        self.live.close("the test is over")
        self.sock.close()
        self.threads.shutdown()

    def ask(
        self, count: int = 1, seconds: float = LONG_S, keys: list[bytes] | None = None
    ) -> tuple[Future[list[Status]], list[bytearray]]:
        """Start a get in a background thread."""
        keys = [KEY] * count if keys is None else keys
        out = [bytearray(self.cache.layout.block_bytes) for _ in keys]
        return self.threads.submit(self.cache.get_statuses, keys, out, int(seconds * 1000)), out

    def hear(self) -> tuple[int, msgspec.Struct]:
        """Return the next message from the client."""
        while not self._heard:
            data = self.sock.recv(1 << 16)
            assert data, "the engine has gone"
            self._heard += self._frames.feed(data)
        frame = self._heard.pop(0)
        return frame.request_id, CODEC.decode(frame)

    def asked(self) -> tuple[int, Pin]:
        """Return the next PIN request."""
        request_id, get = self.hear()
        while isinstance(get, ReleaseLease):
            request_id, get = self.hear()
        assert isinstance(get, Pin)
        return request_id, get

    def say(self, request_id: int, *messages: msgspec.Struct) -> None:
        self.sock.sendall(b"".join(CODEC.encode(message, request_id) for message in messages))

    def hears_nothing(self) -> bool:
        self.sock.setblocking(False)
        try:
            return not self._heard and not self.sock.recv(1)
        except BlockingIOError:
            return True
        finally:
            self.sock.settimeout(LONG_S)
