"""A scripted stand-in for the NIXL process."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import msgspec

from p2pkv.transport.nixl import messages as wire
from p2pkv.wire.frame import FrameDecoder
from p2pkv.wire.peer import NixlEndpoint

MIB = 1 << 20
OWNER = NixlEndpoint("a:1:1", b"metadata", 4096, 64 * MIB)


class Script:
    """A fake NIXL process that records the agent's requests and sends scripted responses."""

    pid = 4_000_000

    def __init__(self) -> None:
        self.sock = socket.socket()
        self.decoder = FrameDecoder()
        self.frames: list[Any] = []
        self.spawned = asyncio.Event()
        self.greeting: msgspec.Struct | None = wire.Ready(b"metadata", 1 << 40, "0")

    def spawn(self, name: str, *_: object) -> tuple[Script, socket.socket]:
        self.sock.close()
        ours, self.sock = socket.socketpair()
        ours.setblocking(False)
        self.sock.setblocking(False)
        self.decoder, self.frames = FrameDecoder(), []
        if self.greeting is not None:
            self.say((self.greeting, 0))
        self.spawned.set()
        return self, ours

    def kill(self) -> None:
        self.sock.close()

    def wait(self) -> int:
        return -9

    def say(self, *messages: tuple[msgspec.Struct, int]) -> None:
        """Send the messages in one call, so that the agent receives them together."""
        self.sock.send(b"".join(wire.CODEC.encode(message, request_id) for message, request_id in messages))

    async def hear(self) -> tuple[msgspec.Struct, int]:
        """Return the agent's next request."""
        async with asyncio.timeout(30):
            while not self.frames:
                data = await asyncio.get_running_loop().sock_recv(self.sock, 1 << 16)
                self.frames = list(self.decoder.feed(data))
        frame = self.frames.pop(0)
        return wire.CODEC.decode(frame), frame.request_id
