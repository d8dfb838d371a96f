"""Stateless helpers that listen, connect, and read single frames on the peer port.

All sockets are non-blocking. Both IPv4 and IPv6 are supported.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Sequence
from typing import Any, Final

from p2pkv.errors import ConfigError
from p2pkv.wire.frame import HEADER_BYTES, Frame, parse_header
from p2pkv.wire.peer import Address

BACKLOG: Final = 1_024
"""Backlog of the TCP listening socket. It is large enough for all nodes of a cluster to connect to a restarted node at
the same time. The kernel caps the value at net.core.somaxconn.
"""
PORT_TRIES: Final = 16
"""Maximum number of attempts to bind port 0. Retries are needed because the free TCP port that the kernel picks may be
in use for UDP.
"""
UNACKED_MAX_MS: Final = 20_000
"""Value of TCP_USER_TIMEOUT in milliseconds, used to detect a peer that is down or has stopped reading. With the
kernel's default, detection takes 15 minutes.
"""
KEEPALIVE_IDLE_S: Final = 60
"""TCP_KEEPIDLE: idle seconds before the first keepalive probe. The kernel's default is two hours."""

AddressInfos = Sequence[tuple[socket.AddressFamily, socket.SocketKind, int, str, tuple[Any, ...]]]

_HINTS: Final = {
    errno.EADDRINUSE: "Another agent may be running on this host. Choose another peer.port, or 0 for any free port.",
    errno.EACCES: "Ports below 1024 require privileges. Choose a higher peer.port.",
}


def listen(host: str, port: int) -> tuple[socket.socket, socket.socket]:
    """Bind a TCP listener and a UDP socket to the same address. Port 0 selects a port that is free for both.

    Raises:
        ConfigError: the port is in use or privileged, or the host is not a local address.
    """
    for tries_left in reversed(range(PORT_TRIES)):
        try:
            infos = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
            return _bind(infos[0][0], infos[0][4])
        except OSError as error:
            if error.errno == errno.EADDRINUSE and port == 0 and tries_left:
                continue
            what = "port in use" if error.errno == errno.EADDRINUSE else "cannot listen for peers"
            hint = _HINTS.get(error.errno or 0, "peer.host must be an address of this machine.")
            raise ConfigError(what, hint=hint, host=host, port=port, reason=error.strerror) from error
    raise AssertionError("unreachable")


def _bind(family: int, address: tuple[Any, ...]) -> tuple[socket.socket, socket.socket]:
    dual_stack = family == socket.AF_INET6
    listener = socket.create_server(address, family=family, backlog=BACKLOG, dualstack_ipv6=dual_stack)
    datagrams = socket.socket(family, socket.SOCK_DGRAM)
    try:
        if dual_stack:
            datagrams.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        datagrams.bind(listener.getsockname())
    except OSError:
        listener.close()
        datagrams.close()
        raise
    listener.setblocking(False)
    datagrams.setblocking(False)
    return listener, datagrams


async def connect(address: Address) -> socket.socket:
    """Connect to the first reachable IP address of a host and return the socket. The caller must apply a timeout.

    Raises:
        OSError: no address accepted the connection.
    """
    loop = asyncio.get_running_loop()
    failure = OSError(errno.EADDRNOTAVAIL, "the hostname has no addresses")
    for family, kind, proto, _, target in await resolve(address):
        sock = socket.socket(family, kind, proto)
        try:
            tune(sock)
            await loop.sock_connect(sock, target)
            return sock
        except OSError as error:
            sock.close()
            failure = error
        except BaseException:
            sock.close()
            raise
    raise failure


async def resolve(address: Address) -> AddressInfos:
    """Resolve a host and port for a TCP connection. IP addresses are parsed without using the event loop's thread pool,
    because slow DNS lookups can occupy all of the pool's threads.

    Raises:
        OSError: the hostname cannot be resolved.
    """
    loop = asyncio.get_running_loop()
    return numeric(address) or await loop.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)


def numeric(address: Address, family: int = 0, kind: int = socket.SOCK_STREAM, flags: int = 0) -> AddressInfos:
    """Return the ``getaddrinfo`` result for an IP address without blocking, or [] if the host is a name."""
    try:
        return socket.getaddrinfo(address.host, address.port, family, kind, flags=socket.AI_NUMERICHOST | flags)
    except socket.gaierror:
        return []


def tune(sock: socket.socket) -> None:
    """Make a TCP socket non-blocking, and enable TCP_NODELAY and the timeouts that detect a dead peer."""
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKED_MAX_MS)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)


async def read_frame(sock: socket.socket, body_bytes_max: int) -> Frame:
    """Read exactly one frame from a socket, leaving any following bytes unread.

    Raises:
        RemoteProtocolError: the frame has an unknown version, or its body exceeds ``body_bytes_max``.
        OSError: the connection closed before the frame was complete.
    """
    length, message_type, flags, request_id = parse_header(await _read_exactly(sock, HEADER_BYTES), body_bytes_max)
    return Frame(message_type, request_id, flags, await _read_exactly(sock, length))


async def _read_exactly(sock: socket.socket, count: int) -> bytes:
    loop = asyncio.get_running_loop()
    # Grow the buffer as data arrives, so that a header alone cannot force a large allocation.
    received = bytearray()
    while len(received) < count:
        part = await loop.sock_recv(sock, min(count - len(received), 65_536))
        if not part:
            raise ConnectionResetError(errno.ECONNRESET, "connection closed before a complete frame arrived")
        received += part
    return bytes(received)
