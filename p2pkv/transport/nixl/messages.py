"""Messages between an agent and its NIXL worker process, sent over a socket that serves as the process's standard
input.

    agent -> process         process -> agent
                             READY, or FATAL followed by exit; always the first message
    CONNECT, READ, PING      ENDED, preceded by FAILED on an error
    DISCONNECT, SERVE        (no response)

A response carries the ID of its request. ENDED guarantees that the request no longer writes to memory. FAILED is sent
separately, before ENDED, because data from a failed transfer may still arrive after the failure is detected.
"""

from __future__ import annotations

import enum
from typing import Final

import msgspec

from p2pkv.wire.codec import Codec

ADDRESS_MAX: Final = (1 << 64) - 1
TEST_READ_BYTES: Final = 64 << 10
"""Maximum size of the read that tests a connection. It spans several packets, so that an MTU mismatch fails it."""


class Ready(msgspec.Struct, frozen=True, array_like=True):
    """Reports that the NIXL process has registered the arena. ``base`` is the arena's address in that process."""

    metadata: bytes
    base: int
    version: str


class Fatal(msgspec.Struct, frozen=True, array_like=True):
    """Reports that the NIXL process cannot run on this host and is about to exit."""

    reason: str
    hint: str


class Connect(msgspec.Struct, frozen=True, array_like=True):
    """Message that tells the NIXL worker process to connect to a peer's NIXL worker process. The connection is tested
    by reading ``length`` bytes from the remote address ``address``.
    """

    name: str
    metadata: bytes
    address: int
    length: int = 8


class Disconnect(msgspec.Struct, frozen=True, array_like=True):
    """Message that tells the NIXL worker process to disconnect from a peer as soon as no transfer from that peer is in
    flight.
    """

    name: str


class Read(msgspec.Struct, frozen=True, array_like=True):
    """Request for one NIXL transfer from a peer.

    ``local`` and ``remote`` are packed uint64 offsets. The transfer copies ``length`` bytes from each
    ``remote_base + remote[i]`` to ``local_base + local[i]``.
    """

    peer: str
    length: int
    local_base: int
    local: bytes
    remote_base: int
    remote: bytes


class Serve(msgspec.Struct, frozen=True, array_like=True):
    """Message that tells the NIXL worker process to keep polling NIXL, so that peers can read from the local arena.

    Polling continues until the ``time.monotonic()`` value ``until``. Each message replaces the previous deadline.
    """

    until: float


class Ping(msgspec.Struct, frozen=True, array_like=True):
    """Liveness check for the NIXL process, which responds with ENDED."""


class Failed(msgspec.Struct, frozen=True, array_like=True):
    """Reports that a request to the NIXL worker process has failed.

    An ENDED message follows when the failed request can no longer write to memory.
    """

    reason: str


class Ended(msgspec.Struct, frozen=True, array_like=True):
    """Reports that a request to the NIXL worker process has finished and will not write to memory any more.

    The request succeeded unless a FAILED message preceded this message.
    """


class NixlType(enum.IntEnum):
    """Frame type numbers of the messages between an agent and its NIXL process."""

    READY = 1
    FATAL = 2
    CONNECT = 3
    DISCONNECT = 4
    READ = 5
    SERVE = 6
    PING = 7
    FAILED = 8
    ENDED = 9


CODEC: Final = Codec(
    {
        NixlType.READY: Ready,
        NixlType.FATAL: Fatal,
        NixlType.CONNECT: Connect,
        NixlType.DISCONNECT: Disconnect,
        NixlType.READ: Read,
        NixlType.SERVE: Serve,
        NixlType.PING: Ping,
        NixlType.FAILED: Failed,
        NixlType.ENDED: Ended,
    }
)
