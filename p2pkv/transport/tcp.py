"""The TCP transport: the owner sends from its memfd, the reader receives straight into its slots.

Reader: GET on an idle data connection or a new one (several at once when a request is large); an I/O worker receives
the answer, block by block, each proven by its checksum while it is hot in the cache; then RELEASE, unless the next GET
on that connection comes first.

Owner: GET pins the blocks, answers with GOT and the payloads by ``sendfile``, all on native threads
(``native/server.hpp``). Zero-copy sends keep *references* to the arena's pages in the socket queue, so "sent" does not
mean "read": the lease is held until the reader's RELEASE, its next GET on that connection, the connection's end, or the
lease's expiry, whichever comes first.
"""

from __future__ import annotations

import asyncio
import logging
import math
import socket
import time
from collections.abc import Awaitable, Callable
from itertools import repeat
from typing import Final

import msgspec

from p2pkv import _native
from p2pkv.errors import Busy, P2PKVError, PeerUnavailable, RemoteProtocolError
from p2pkv.transport.base import STATUSES, CallOff, PullRequest, PullResult, is_silence
from p2pkv.transport.congestion import avoid_bbr
from p2pkv.transport.idle import IdleConnections
from p2pkv.transport.io import Code, IoWorkers, Moved
from p2pkv.transport.setup_time import SetupTime
from p2pkv.types import Status
from p2pkv.wire.frame import HEADER, Frame
from p2pkv.wire.peer import CODEC, Get, PeerError, PeerType

log = logging.getLogger(__name__)

OpenData = Callable[[int, float], Awaitable[socket.socket]]
"""(node, deadline in seconds) -> a connected, non-blocking data connection that has been introduced."""

DIAL_S: Final = 0.002
"""What a connection is expected to take before there was one."""
PREPARE_S: Final = 1.0
"""For a connection that nobody waits for."""
SAY_FULL_S: Final = 60.0
"""Between two lines that say that others find no room."""

_STATUS_OF_CODE: Final = {
    Code.TIMEOUT: Status.TIMEOUT,
    Code.CLOSED: Status.UNREACHABLE,
    Code.PROTOCOL: Status.UNREACHABLE,
    Code.CANCELLED: Status.LOST,
    Code.REFUSED: Status.BUSY,
}


_STATUS_OF_REFUSAL: Final = {"busy": Status.BUSY, "draining": Status.UNREACHABLE}
"""Everything else is something that asking again does not change."""


class TcpTransport:
    """See the module's docstring; the contract is in :mod:`p2pkv.transport.base`.

    Args:
        server: answers the data connections of peers; stopped with the transport.
        open_data: dials a peer's data connection.
        streams, stream_bytes: a pull uses one connection for each ``stream_bytes``, at most ``streams``.
        idle_connections: kept per peer.
        allow_bbr: see :mod:`p2pkv.transport.congestion`.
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
    ) -> None:
        self._io = io
        self._server = server
        self._open_data = open_data
        self._streams = streams
        self._stream_bytes = stream_bytes
        self._lease_ttl_s = lease_ttl_s
        self._allow_bbr = allow_bbr
        self._setup = SetupTime(DIAL_S)
        self._idle = IdleConnections(idle_connections)
        self._said_full_at = -math.inf
        self._dialing: set[asyncio.Timeout] = set()
        self._stopped = False

    async def start(self) -> None:
        """Listen to what the server has to say; connections are dialled when first needed."""
        asyncio.get_running_loop().add_reader(self._server.fd, self._on_server_events)

    async def stop(self) -> None:
        """End pulls in flight, close idle and served connections."""
        self._stopped = True
        for dialing in self._dialing:
            _end_now(dialing)
        self._io.cancel_receives()
        self._idle.close()
        self._server.stop()
        asyncio.get_running_loop().remove_reader(self._server.fd)
        self._on_server_events()

    def peer_gone(self, node: int) -> None:
        """Close the idle connections to a node."""
        self._idle.close_those_to(node)

    # --- reader ---

    async def pull(self, request: PullRequest) -> PullResult:
        """Pull over as many streams as the size is worth; see the contract."""
        statuses = [Status.MISS] * len(request.hashes)
        blocks, block_bytes = len(request.hashes), request.slots[0].length if request.hashes else 0
        groups = split(blocks, block_bytes, self._stream_bytes, self._streams)
        deadline = time.monotonic() + request.deadline_s
        came = [0] * len(groups)
        if len(groups) == 1:
            end = await self._pull_run(request, groups[0], deadline, statuses, came, 0)
            return PullResult(statuses, end.bytes_moved, end.reason, waited_s=end.waited_s, setup_s=end.setup_s)
        runs = [self._pull_run(request, run, deadline, statuses, came, n) for n, run in enumerate(groups)]
        ends = await asyncio.gather(*runs)
        return PullResult(
            statuses,
            sum(end.bytes_moved for end in ends),
            "; ".join(sorted({end.reason for end in ends if end.reason})),
            waited_s=min((end.waited_s for end in ends if end.waited_s), default=0.0),
            setup_s=min(end.setup_s for end in ends),
        )

    async def _pull_run(
        self, request: PullRequest, run: range, deadline: float, statuses: list[Status], came: list[int], stream: int
    ) -> _End:
        """Pull a run of the request's blocks over one connection. ``came``: bytes so far, per stream."""
        get = CODEC.encode(Get(request.namespace, list(request.hashes[run.start : run.stop]), self._ttl_ms))
        told = run.start  # the native thread settles blocks in order

        def on_received(first: int, settled: bytes, placed: bytes, moved: int) -> None:
            nonlocal told
            news = range(run.start + first, run.start + first + len(settled))
            told, came[stream] = news.stop, moved
            request.on_news(news, settled, placed, sum(came))
            statuses[news.start : news.stop] = map(STATUSES.get, settled, repeat(Status.INVALID))

        moved, setup_s = Moved(Code.CLOSED, 0, b""), 0.0
        for fresh in (False, True):
            sock = None if fresh else self._idle.take(request.node)
            pooled = sock is not None
            try:
                if sock is None:
                    dialed_at = time.monotonic()
                    try:
                        sock = await self._dial(request.node, deadline - dialed_at, request.call_off)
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
                        call_off=request.call_off,
                    )
                    reusable = moved.code in (Code.OK, Code.REFUSED)  # the whole of an answer was read
                finally:
                    if reusable:
                        self._give_back(request.node, sock)
                    else:
                        sock.close()
            except Busy as error:
                moved = Moved(Code.REFUSED, 0, CODEC.encode(PeerError("busy", str(error)))[HEADER.size :])
            except (P2PKVError, OSError, TimeoutError) as error:
                # Who does not even answer a dial is silent; who refuses it, or breaks it off, is not.
                moved = Moved(
                    Code.TIMEOUT if is_silence(error) else Code.CLOSED, 0, f"cannot connect: {error}".encode()
                )
            # An idle connection may have died unnoticed (the peer restarted): that says nothing about the peer now.
            if not (pooled and moved.code is Code.CLOSED and told == run.start):
                break
        if moved.code is Code.OK:
            return _End(moved.bytes_moved, "", moved.waited_s, setup_s)
        refusal = _refusal(moved) if moved.code is Code.REFUSED else None
        status = (
            _STATUS_OF_CODE[moved.code] if refusal is None else _STATUS_OF_REFUSAL.get(refusal.code, Status.INVALID)
        )
        statuses[told : run.stop] = [status] * (run.stop - told)
        said = _describe(moved) if refusal is None else f"refused: {refusal.message}"
        return _End(moved.bytes_moved, said, moved.waited_s, setup_s)

    @property
    def _ttl_ms(self) -> int:
        return int(self._lease_ttl_s * 1000)

    async def _dial(self, node: int, deadline_s: float, call_off: CallOff | None = None) -> socket.socket:
        """A fresh data connection, or what keeps us from one; ended early by :meth:`stop`, or when it is called off."""
        if self._stopped:
            raise PeerUnavailable("the transport is stopping")
        async with asyncio.timeout(max(0.001, deadline_s)) as limit:
            self._dialing.add(limit)
            if call_off is not None:
                call_off.on_call(lambda: _end_now(limit) if limit in self._dialing else None)
            began = time.monotonic()
            try:
                sock = await self._open_data(node, deadline_s)
                self._setup.learn(time.monotonic() - began)
                return sock
            finally:
                self._dialing.discard(limit)

    def setup_s(self, node: int) -> float:
        """A dial, unless a connection is idle."""
        return 0.0 if self._idle.has(node) else self._setup.expected_s

    async def prepare(self, node: int) -> None:
        """Have an idle data connection to a node, if one can be had."""
        if self._stopped or self._idle.has(node):
            return
        try:
            self._give_back(node, await self._dial(node, PREPARE_S))
        except (P2PKVError, OSError, TimeoutError) as error:
            log.debug("no data connection to %016x: %s", node, error)

    def _give_back(self, node: int, sock: socket.socket) -> None:
        if self._stopped:
            sock.close()  # the owner sees the close and releases
        else:
            self._idle.put(node, sock)

    # --- owner ---

    @property
    def bytes_served(self) -> int:
        """Payload bytes that were sent to peers."""
        return self._server.bytes_served

    def accept(self, sock: socket.socket, node: int) -> None:
        """Have a data connection that ``node`` opened served; takes the non-blocking socket over."""
        if not self._allow_bbr:
            avoid_bbr(sock)
        now = time.monotonic()
        if not self._server.add(sock.detach(), node) and now - self._said_full_at >= SAY_FULL_S:
            self._said_full_at = now
            log.warning("data connection of %016x is one too many: it is refused unless an idle one can go", node)

    def _on_server_events(self) -> None:
        for node, text in self._server.drain():
            log.warning("data connection of %016x is closed: %s", node, text)


class _End(msgspec.Struct, frozen=True):
    """Of one stream of a pull. ``reason``: why it ended badly, or ""."""

    bytes_moved: int
    reason: str
    waited_s: float
    setup_s: float


def _end_now(limit: asyncio.Timeout) -> None:
    if not limit.expired():  # it may have run out, and its task not have heard of it yet
        limit.reschedule(0.0)


def split(blocks: int, block_bytes: int, part_bytes: int, parts_max: int) -> list[range]:
    """Cut a run of equal blocks into at most ``parts_max`` runs of about as many, each worth ``part_bytes`` or more."""
    parts = max(1, min(parts_max, blocks * block_bytes // part_bytes, blocks))
    return [range(part * blocks // parts, (part + 1) * blocks // parts) for part in range(parts)]


def _refusal(moved: Moved) -> PeerError | None:
    """What an owner's ERROR says; None: nothing that makes sense."""
    try:
        refusal = CODEC.decode(Frame(PeerType.ERROR, 0, 0, moved.detail))
    except RemoteProtocolError:
        return None
    return refusal if isinstance(refusal, PeerError) else None


def _describe(moved: Moved) -> str:
    return f"{moved.code.name.lower()}: {moved.detail.decode(errors='replace')}".rstrip(": ")
