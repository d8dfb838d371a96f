"""The UDP socket for gossip. It encrypts outgoing frames and decrypts incoming frames, without interpreting their
payloads.

A burst of datagrams passes through the kernel in one system call per peer (UDP segmentation and receive offload). On
the wire they are ordinary datagrams.

Must be used only on the event loop's thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import socket
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from time import monotonic
from typing import Any, Final

from p2pkv.gossip.addresses import format_address, parse, unmapped
from p2pkv.gossip.auth.sealed import FRAME_BYTES_MAX, HEADER, Incarnation, Opener, RejectReason, Sealer
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.gossip.net import sockets
from p2pkv.gossip.tasks import Tasks
from p2pkv.wire.peer import Address

READS_MAX: Final = 256
"""Number of datagrams after which reading yields to the event loop, so that other tasks are not starved."""
GATHER_S: Final = 0.005
"""Seconds to pause reading the UDP socket under load, so that datagrams are read in batches.

In a cluster of 1,000 nodes a datagram arrives every 0.2 ms, and waking the event loop costs more than reading a
datagram. The pause is short compared with the interval at which gossip is sent.
"""
BUFFER_BYTES: Final = 4 << 20
"""Size in bytes that is requested for the UDP socket's send and receive buffers. A buffer of this size holds one second
of gossip traffic in a cluster of the maximum size, in case the event loop stalls.
"""
NAMES_MAX: Final = 8_192
LOOK_UP_AGAIN_S: Final = 30.0
"""Initial seconds between DNS lookups of a peer's hostname. The interval doubles, up to :data:`LOOK_UP_MOST_S`."""
LOOK_UP_MOST_S: Final = 480.0

BURST_FRAMES: Final = 65_507 // FRAME_BYTES_MAX
"""Maximum number of datagrams per system call. Together they must fit the largest UDP payload."""

_UDP_SEGMENT: Final = 103  # from linux/udp.h
_UDP_GRO: Final = 104
_GRO_CONTROL_BYTES: Final = socket.CMSG_SPACE(4)
_CANNOT_SEGMENT: Final = (errno.EIO, errno.EINVAL, errno.EMSGSIZE)
"""Errors of a route that takes only single datagrams: it uses IPsec, lacks checksum offload, or has a small MTU."""

SocketAddress = tuple[Any, ...]


@dataclass(slots=True)
class _Resolved:
    """The resolved socket address of a peer, and when to resolve it again."""

    to: SocketAddress | None
    refresh_at: float = float("inf")  # an IP address never needs another lookup
    wait_s: float = LOOK_UP_AGAIN_S
    segments: bool = True  # until the route refuses a burst


class Datagrams:
    """Sends and receives encrypted gossip datagrams over UDP. Peer addresses are ``host:port`` strings.

    Args:
        sock: a bound, non-blocking UDP socket. This object takes ownership of the socket.
        take: callback for each authenticated datagram. It receives the sender's identity (node id, epoch and instance),
            the source address and the payload.
        taken: callback that is invoked without arguments after each batch of received datagrams.
    """

    def __init__(
        self,
        sock: socket.socket,
        *,
        sealer: Sealer,
        opener: Opener,
        take: Callable[[Incarnation, str, bytes], None],
        taken: Callable[[], None],
        counters: Counter[str],
    ) -> None:
        self._sealer = sealer
        self._opener = opener
        self._sock = sock
        self._take = take
        self._taken = taken
        self._counters = counters
        self._hosts: dict[str, _Resolved] = {}
        self._names: dict[SocketAddress, str] = {}
        self._look_ups = Tasks()
        self._log = LimitedLog()
        self._woken_at = float("-inf")
        self._resume_timer: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            sock.setsockopt(socket.SOL_SOCKET, option, BUFFER_BYTES)
        self._buffer = memoryview(bytearray(1 << 16))
        self._segments = False  # a kernel without the option would send a burst as one oversized datagram
        with contextlib.suppress(OSError):
            sock.getsockopt(socket.SOL_UDP, _UDP_SEGMENT)
            self._segments = True
            sock.setsockopt(socket.SOL_UDP, _UDP_GRO, 1)
        self._loop.add_reader(sock, self._readable)

    async def stop(self) -> None:
        """Close the socket. Idempotent."""
        if self._sock.fileno() < 0:
            return
        self._loop.remove_reader(self._sock)
        if self._resume_timer is not None:
            self._resume_timer.cancel()
        self._sock.close()
        await self._look_ups.stop()

    # --- sending

    def send(self, frames: Sequence[tuple[bytes, list[str]]]) -> None:
        """Encrypt each payload once and send it to its addresses. Drop the datagrams that cannot be sent immediately.

        Adjacent payloads of one size that share their list object form a burst. Retransmissions share none, so they
        also repair the losses of a network that drops bursts.
        """
        for _, alike in groupby(frames, lambda frame: (len(frame[0]), id(frame[1]))):
            payloads, addresses = zip(*alike, strict=True)
            sealed = list(map(self._sealer.seal, payloads))
            for start in range(0, len(sealed), BURST_FRAMES):
                self._send_burst(sealed[start : start + BURST_FRAMES], addresses[0])

    def _send_burst(self, frames: list[bytes], addresses: list[str]) -> None:
        size, segments, sent = len(frames[0]), self._segments and len(frames) > 1, 0
        control = [(socket.SOL_UDP, _UDP_SEGMENT, size.to_bytes(2, sys.byteorder))]
        for address in addresses:
            host = self._hosts.get(address) or self._resolve(address)
            if host.to is None:
                continue
            if segments and host.segments:
                try:
                    self._sock.sendmsg(frames, control, 0, host.to)
                    sent += len(frames)
                    continue
                except OSError as error:
                    host.segments = error.errno not in _CANNOT_SEGMENT
            for frame in frames:
                try:
                    self._sock.sendto(frame, host.to)
                    sent += 1
                except OSError:  # full socket buffer, no route, or a local firewall rule
                    self._counters["frames_not_sent"] += 1
        self._counters["frames_sent"] += sent
        self._counters["frame_bytes_sent"] += sent * size

    def _resolve(self, address: str) -> _Resolved:
        """Resolve a peer's address. A hostname is resolved in the background, and datagrams to that host are dropped
        until the lookup completes.
        """
        if len(self._hosts) >= NAMES_MAX:
            self._hosts.clear()
        family = self._sock.family
        infos = sockets.numeric(parse(address), family, socket.SOCK_DGRAM, _resolve_flags(family))
        found = self._hosts[address] = _Resolved(infos[0][4]) if infos else _Resolved(None, refresh_at=0.0)
        if not infos:
            self._look_up(address, found)
        return found

    def _look_up(self, address: str, resolved: _Resolved) -> None:
        resolved.refresh_at = monotonic() + resolved.wait_s
        resolved.wait_s = min(2 * resolved.wait_s, LOOK_UP_MOST_S)
        self._look_ups.start(self._look_up_name(address, resolved), "p2pkv-peer-name")

    async def _look_up_name(self, address: str, resolved: _Resolved) -> None:
        where, family, kind = parse(address), self._sock.family, socket.SOCK_DGRAM
        flags = _resolve_flags(family)
        try:
            infos = await self._loop.getaddrinfo(where.host, where.port, family=family, type=kind, flags=flags)
            resolved.to = infos[0][4]
        except (OSError, ValueError) as error:
            self._log.emit("resolve", address, f"cannot resolve peer address {address}: {error}", logging.WARNING)

    def moved(self, address: str) -> None:
        """Schedule a new DNS lookup for a peer's address after the peer's membership has changed, because its pod may
        have a new IP address.
        """
        host = self._hosts.get(address)
        if host is not None and host.refresh_at != float("inf"):
            host.refresh_at, host.wait_s = monotonic(), LOOK_UP_AGAIN_S

    def refresh(self) -> None:
        """Start the DNS lookups that are due. The previous results stay in use until the lookups finish."""
        now = monotonic()
        for address, host in self._hosts.items():
            if host.refresh_at <= now:
                self._look_up(address, host)

    # --- receiving

    def _readable(self) -> None:
        """Read a batch of datagrams from the UDP socket. If datagrams are arriving frequently, pause reading briefly so
        that the next batch is larger.
        """
        now = monotonic()
        if now - self._woken_at < GATHER_S:
            self._loop.remove_reader(self._sock)
            self._resume_timer = self._loop.call_later(GATHER_S, self._loop.add_reader, self._sock, self._readable)
        self._woken_at = now
        left = READS_MAX
        while left > 0:
            try:
                total, control, _, source = self._sock.recvmsg_into([self._buffer], _GRO_CONTROL_BYTES)
            except OSError:  # no more datagrams
                break
            self._counters["frame_bytes_received"] += total
            name, burst = self._names.get(source) or self._name(source), self._buffer[:total].tobytes()
            size = int.from_bytes(control[0][2], sys.byteorder) if control else 0
            for frame in [burst[at : at + size] for at in range(0, total, size)] if size else (burst,):
                left -= 1
                outcome = self._opener.open(frame, now)
                if isinstance(outcome, RejectReason):
                    self._on_rejected(outcome, frame, name)
                else:
                    self._counters["frames_received"] += 1
                    self._take(outcome.incarnation, name, outcome.payload)
        self._taken()

    def _name(self, source: SocketAddress) -> str:
        if len(self._names) >= NAMES_MAX:
            self._names.clear()
        name = self._names[source] = format_address(Address(unmapped(source[0].partition("%")[0]), source[1]))
        return name

    def _on_rejected(self, reason: RejectReason, data: bytes, name: str) -> None:
        self._counters[f"frames_{reason.value}"] += 1
        if reason is RejectReason.UNKNOWN_KEY:
            key_id = HEADER.unpack_from(data)[2]
            text = f"dropping gossip from {name}: it is encrypted with an unknown cell key ({key_id:08x})"
            text += ". If that node belongs to this cell, give both nodes the same key file (peer.keys)"
        elif reason is RejectReason.VERSION:
            text = f"dropping gossip from {name}: unsupported frame version {data[0]}"
        elif reason is RejectReason.FORGED:
            text = f"dropping gossip from {name}: authentication failed (different cell, forgery or corruption)"
            text += ". If that node belongs to this cell, set peer.cell to the same name on both nodes"
        else:
            return
        self._log.emit(reason.value, name.rpartition(":")[0], text, logging.WARNING)


def _resolve_flags(family: int) -> int:
    """Return the ``getaddrinfo`` flags that let a dual-stack socket reach IPv4 hosts through IPv4-mapped addresses."""
    return socket.AI_V4MAPPED if family == socket.AF_INET6 else 0
