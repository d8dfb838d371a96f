"""The TCP transport. The owning node sends blocks from its arena, and the reading node receives them directly into
slots.

The reader sends a GET request on a pooled or new data connection. A large request is split across several connections.
An I/O worker receives the response and verifies each block's checksum while the block is still in the CPU cache. The
reader then sends RELEASE, unless it sends another GET on that connection first.

The owner handles GET on native threads (``native/server.hpp``). It pins the blocks, sends a GOT response, and sends the
payloads with ``sendfile``. The socket queue references the arena's pages instead of copying them, so the blocks must
stay pinned after ``sendfile`` returns. The lease ends when the reader sends RELEASE or another GET on that connection,
when the connection closes, or when the lease expires.
"""

from __future__ import annotations

import asyncio
import logging
import math
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from p2pkv import _native
from p2pkv.errors import Busy, P2PKVError, PeerUnavailable, RemoteProtocolError
from p2pkv.ranges import Ranges
from p2pkv.transport.base import CancelToken, PullRequest, PullResult, is_timeout
from p2pkv.transport.connect_time import SetupTime
from p2pkv.transport.io_workers import IoWorkers, TransferCode, TransferResult
from p2pkv.transport.tcp.congestion import avoid_bbr
from p2pkv.transport.tcp.pool import IdleConnections
from p2pkv.types import Status, format_node
from p2pkv.wire.frame import HEADER, Frame
from p2pkv.wire.peer import CODEC, Get, PeerError, PeerType

log = logging.getLogger(__name__)

OpenData = Callable[[int, float], Awaitable[socket.socket]]
"""Callback that opens a non-blocking data connection to a peer and completes the handshake.

The arguments are the peer's node ID and a timeout in seconds.
"""

DIAL_S: Final = 0.002
"""Initial estimate of the time in seconds needed to open a TCP data connection."""
PREPARE_S: Final = 1.0
"""Timeout in seconds for opening a TCP data connection to a peer ahead of a block transfer."""
FULL_WARNING_INTERVAL_S: Final = 60.0
"""Minimum interval between warnings that the limit on incoming data connections has been reached."""

_STATUS_OF_CODE: Final = {
    TransferCode.TIMEOUT: Status.TIMEOUT,
    TransferCode.CLOSED: Status.UNREACHABLE,
    TransferCode.PROTOCOL: Status.UNREACHABLE,
    TransferCode.CANCELLED: Status.LOST,
    TransferCode.REFUSED: Status.BUSY,
}


_STATUS_OF_ERROR: Final = {"busy": Status.BUSY, "draining": Status.UNREACHABLE}
"""Maps the code of a peer's ERROR response to a block status. Codes that are not listed indicate permanent errors and
map to INVALID.
"""


class TcpTransport:
    """Reads KV blocks from peers and serves blocks to peers over TCP, following the rules in
    :mod:`p2pkv.transport.base`.

    Args:
        server: the native server that handles incoming data connections. It is stopped when the transport stops.
        open_data: async callback that opens a data connection to a peer.
        streams: maximum number of parallel connections per block request.
        stream_bytes: number of bytes per parallel connection. A request uses ``size // stream_bytes`` connections,
            clamped between 1 and ``streams``.
        idle_connections: number of idle connections to keep open per peer.
        allow_bbr: whether sockets that send blocks may use BBR congestion control. If False, they are switched from BBR
            to CUBIC or Reno.
        label: function that formats a node ID for log messages.
    """

    name = "tcp"

    def __init__(
        self,
        *,
        io: IoWorkers,
        server: _native.Server,
        open_data: OpenData,
        streams: int = 4,
        stream_bytes: int = 8 << 20,
        idle_connections: int = 8,
        lease_ttl_s: float = 10.0,
        allow_bbr: bool = False,
        label: Callable[[int], str] = format_node,
    ) -> None:
        self._io = io
        self._label = label
        self._server = server
        self._open_data = open_data
        self._streams = streams
        self._stream_bytes = stream_bytes
        self._lease_ttl_s = lease_ttl_s
        self._allow_bbr = allow_bbr
        self._setup = SetupTime(DIAL_S)
        self._idle = IdleConnections(idle_connections)
        self._warned_full_at = -math.inf
        self._dialing: set[asyncio.Timeout] = set()
        self._stopped = False

    async def start(self) -> None:
        """Start handling events from the native server. Outgoing connections are opened on demand."""
        asyncio.get_running_loop().add_reader(self._server.fd, self._on_server_events)

    async def stop(self) -> None:
        """Cancel the pulls in flight, and close all idle and incoming connections."""
        self._stopped = True
        for dialing in self._dialing:
            _expire_now(dialing)
        self._io.cancel_receives()
        self._idle.close()
        self._server.stop()
        asyncio.get_running_loop().remove_reader(self._server.fd)
        self._on_server_events()

    def peer_gone(self, node: int) -> None:
        """Close the idle connections to a node."""
        self._idle.close_node(node)

    # --- reader ---

    async def pull(self, request: PullRequest) -> PullResult:
        """Pull the requested blocks, splitting a large request across parallel connections."""
        statuses = bytearray([Status.MISS]) * len(request.hashes)
        groups = split(len(request.hashes), request.slots.block_bytes, self._stream_bytes, self._streams)
        deadline = time.monotonic() + request.deadline_s
        received = [0] * len(groups)
        if len(groups) == 1:
            end = await self._pull_range(request, groups[0], deadline, statuses, received, 0)
            return PullResult(bytes(statuses), end.bytes_moved, end.reason, waited_s=end.waited_s, setup_s=end.setup_s)
        runs = [self._pull_range(request, run, deadline, statuses, received, n) for n, run in enumerate(groups)]
        ends = await asyncio.gather(*runs)
        return PullResult(
            bytes(statuses),
            sum(end.bytes_moved for end in ends),
            "; ".join(sorted({end.reason for end in ends if end.reason})),
            waited_s=min((end.waited_s for end in ends if end.waited_s), default=0.0),
            setup_s=min(end.setup_s for end in ends),
        )

    async def _pull_range(
        self,
        request: PullRequest,
        run: range,
        deadline: float,
        statuses: bytearray,
        received: list[int],
        stream: int,
    ) -> _StreamResult:
        """Pull a contiguous range of the requested blocks over one TCP connection.

        ``received`` holds the number of bytes received on each of the pull's parallel connections.
        """
        get = CODEC.encode(Get(request.namespace, list(request.hashes[run.start : run.stop]), self._ttl_ms))
        settled_end = run.start  # the native thread settles blocks in order

        def on_received(first: int, settled: bytes, placed: bytes, moved: int) -> None:
            nonlocal settled_end
            start = run.start + first
            settled_end, received[stream] = start + len(settled), moved
            statuses[start:settled_end] = settled
            request.on_progress(Ranges.span(start, settled_end), settled, placed, sum(received))

        moved, setup_s = TransferResult(TransferCode.CLOSED, 0, b""), 0.0
        for fresh in (False, True):
            sock = None if fresh else self._idle.take(request.node)
            pooled = sock is not None
            try:
                if sock is None:
                    dialed_at = time.monotonic()
                    try:
                        sock = await self._dial(request.node, deadline - dialed_at, request.cancel)
                    finally:
                        setup_s = time.monotonic() - dialed_at
                reusable = False
                try:
                    moved = await self._io.receive(
                        sock,
                        get,
                        request.slots[run.start : run.stop],
                        request.places[run.start : run.stop],
                        deadline_s=max(0.001, deadline - time.monotonic()),
                        on_received=on_received,
                        cancel=request.cancel,
                    )
                    reusable = moved.code in (TransferCode.OK, TransferCode.REFUSED)  # the response was read completely
                finally:
                    if reusable:
                        self._return_to_pool(request.node, sock)
                        if request.release_now:
                            self._idle.release(sock)
                    else:
                        sock.close()
            except Busy as error:
                moved = TransferResult(
                    TransferCode.REFUSED, 0, CODEC.encode(PeerError("busy", str(error)))[HEADER.size :]
                )
            except (P2PKVError, OSError, TimeoutError) as error:
                # A connect timeout counts as an unresponsive peer; a refused or reset connection does not.
                moved = TransferResult(
                    TransferCode.TIMEOUT if is_timeout(error) else TransferCode.CLOSED,
                    0,
                    f"cannot connect: {error}".encode(),
                )
            # A pooled connection may be stale, for example after the peer restarted, so retry on a new one.
            if not (pooled and moved.code is TransferCode.CLOSED and settled_end == run.start):
                break
        if moved.code is TransferCode.OK:
            return _StreamResult(moved.bytes_moved, "", moved.waited_s, setup_s)
        rejection = _decode_error(moved) if moved.code is TransferCode.REFUSED else None
        status = (
            _STATUS_OF_CODE[moved.code] if rejection is None else _STATUS_OF_ERROR.get(rejection.code, Status.INVALID)
        )
        statuses[settled_end : run.stop] = bytes([status]) * (run.stop - settled_end)
        reason = _describe(moved) if rejection is None else f"refused: {rejection.message}"
        return _StreamResult(moved.bytes_moved, reason, moved.waited_s, setup_s)

    @property
    def _ttl_ms(self) -> int:
        return int(self._lease_ttl_s * 1000)

    async def _dial(self, node: int, deadline_s: float, cancel: CancelToken | None = None) -> socket.socket:
        """Open a new data connection. Stopping the transport or cancelling the pull ends the attempt early."""
        if self._stopped:
            raise PeerUnavailable("cannot open a data connection: the transport is stopping")
        async with asyncio.timeout(max(0.001, deadline_s)) as limit:
            self._dialing.add(limit)
            if cancel is not None:
                cancel.on_cancel(lambda: _expire_now(limit) if limit in self._dialing else None)
            began = time.monotonic()
            try:
                sock = await self._open_data(node, deadline_s)
                self._setup.learn(time.monotonic() - began)
                return sock
            finally:
                self._dialing.discard(limit)

    def setup_s(self, node: int) -> float:
        """Return the expected seconds needed to connect to the node, or 0 if the pool has an idle connection."""
        return 0.0 if self._idle.has(node) else self._setup.expected_s

    async def prepare(self, node: int) -> None:
        """Open a data connection to the node and add it to the pool, unless the pool already has a connection to that
        node.

        Failures are logged, not raised.
        """
        if self._stopped or self._idle.has(node):
            return
        try:
            self._return_to_pool(node, await self._dial(node, PREPARE_S))
        except (P2PKVError, OSError, TimeoutError) as error:
            log.debug("cannot open a data connection to node %016x: %s", node, error)

    def _return_to_pool(self, node: int, sock: socket.socket) -> None:
        if self._stopped:
            sock.close()  # the owner sees the close and releases
        else:
            self._idle.put(node, sock)

    # --- owner ---

    @property
    def bytes_served(self) -> int:
        """The number of payload bytes sent to peers over TCP."""
        return self._server.bytes_served

    def accept(self, sock: socket.socket, node: int) -> None:
        """Pass an incoming data connection from ``node`` to the native server, which takes ownership of the
        non-blocking socket.
        """
        if not self._allow_bbr:
            avoid_bbr(sock)
        now = time.monotonic()
        if not self._server.add(sock.detach(), node) and now - self._warned_full_at >= FULL_WARNING_INTERVAL_S:
            self._warned_full_at = now
            log.warning(
                "data connection limit reached: rejecting node %s unless an idle connection can be closed",
                self._label(node),
            )

    def _on_server_events(self) -> None:
        for node, text in self._server.drain():
            log.warning("closed the data connection from node %s: %s", self._label(node), text)


class _StreamResult(msgspec.Struct, frozen=True):
    """The result of reading part of a block request over one of several parallel TCP connections. ``reason`` is the
    cause of a failure, or empty on success.
    """

    bytes_moved: int
    reason: str
    waited_s: float
    setup_s: float


def _expire_now(limit: asyncio.Timeout) -> None:
    if not limit.expired():  # it may have expired before its task has resumed
        limit.reschedule(0.0)


def split(blocks: int, block_bytes: int, part_bytes: int, parts_max: int) -> list[range]:
    """Split the blocks into at most ``parts_max`` contiguous ranges of similar size, each of roughly ``part_bytes`` or
    more.
    """
    parts = max(1, min(parts_max, blocks * block_bytes // part_bytes, blocks))
    return [range(part * blocks // parts, (part + 1) * blocks // parts) for part in range(parts)]


def _decode_error(moved: TransferResult) -> PeerError | None:
    """Decode the ERROR response of a rejected transfer. Return None if it is malformed."""
    try:
        rejection = CODEC.decode(Frame(PeerType.ERROR, 0, 0, moved.detail))
    except RemoteProtocolError:
        return None
    return rejection if isinstance(rejection, PeerError) else None


def _describe(moved: TransferResult) -> str:
    return f"{moved.code.name.lower()}: {moved.detail.decode(errors='replace')}".rstrip(": ")
