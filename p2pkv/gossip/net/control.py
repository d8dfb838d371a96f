"""Manages the TCP connections between agents: control connections, which carry gossip messages and requests, and the
setup of data connections, which carry KV blocks.

Control connections are opened on demand, shared by all callers, and closed when idle. A node therefore needs only a few
connections at a time, even in a cell of 1,000 nodes. Both ends authenticate (:mod:`.handshake`) before any other data
is read. Everything runs on one event loop's thread, including callbacks, which must not block.

* After the handshake, a control connection is managed by :mod:`.link`. A data connection is handed to its user as a
  plain socket.
* Gossip messages wait in a bounded queue while their control connection is being opened. If the connection attempt
  fails, the messages are dropped and the gossip protocol retries.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from time import monotonic
from typing import Final

from p2pkv.config import Peer as PeerSettings
from p2pkv.config import parse_size
from p2pkv.errors import PeerUnavailable, RemoteProtocolError
from p2pkv.gossip.addresses import format_address, incarnation_of, parse, unmapped
from p2pkv.gossip.auth.sealed import Incarnation, Opener, Sealer
from p2pkv.gossip.auth.tls import Tls
from p2pkv.gossip.cell import Cell, Member
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.gossip.net.handshake import Handshake
from p2pkv.gossip.net.link import PeerLink
from p2pkv.gossip.net.requests import Requests
from p2pkv.gossip.tasks import Tasks
from p2pkv.types import NodeId
from p2pkv.wire.frame import encode
from p2pkv.wire.peer import CODEC, Bye, Hello, PeerError, PeerType

PENDING_HANDSHAKES_MAX: Final = 64
"""Maximum number of accepted connections that have not completed the handshake. This bounds the memory used to buffer
their HELLO messages.
"""
BACKPRESSURE_PAUSE_S: Final = 0.005
ACCEPT_PAUSES_MAX: Final = 200
"""Maximum number of consecutive times that the listener pauses because too many handshakes are pending. Beyond this
limit, new connections are closed.

Pausing keeps a burst of connections in the kernel's backlog. Rejecting them would make this node look dead to its
peers.
"""
ACCEPT_PAUSE_S: Final = 0.1
"""Seconds to pause after ``accept`` fails, for example when out of file descriptors, to avoid a busy loop."""
IDLE_S: Final = 60.0
WAITING_BYTES_MAX: Final = 32 << 20
"""Maximum number of bytes queued for a peer while the connection to it is being opened. The limit fits the largest
snapshot of the block index.
"""
REDIAL_DELAY_S: Final = 0.2
DIALS_MAX: Final = 64

log = logging.getLogger("p2pkv.gossip")


@dataclass(slots=True)
class _Dial:
    """A connection attempt in progress, and the frames queued for it."""

    link: asyncio.Future[PeerLink]
    frames: list[bytes] = field(default_factory=list)
    frame_bytes: int = 0


class PeerConnections:
    """Opens, accepts and tracks this node's TCP connections to its peers.

    Args:
        on_message: callback for each received gossip message. It receives the sender's identity (node id, epoch and
            instance) and the payload.
        on_lost: callback that receives a peer's node id when the control connection to the peer breaks unexpectedly, or
            when the peer refuses a connection.
        on_data: callback for each accepted data connection. It receives the non-blocking socket and the HELLO handshake
            message, and takes ownership of the socket.
    """

    def __init__(
        self,
        settings: PeerSettings,
        cell: Cell,
        sealer: Sealer,
        opener: Opener,
        *,
        requests: Requests,
        on_message: Callable[[Incarnation, bytes], None],
        on_lost: Callable[[int], None],
        on_data: Callable[[socket.socket, Hello], None],
        counters: Counter[str],
    ) -> None:
        self._cell = cell
        self._on_message = on_message
        self._on_lost = on_lost
        self._on_data = on_data
        self._counters = counters
        self.tls = Tls.from_settings(settings)
        self._connections_max = settings.connections_max
        self._queue_bytes_max = parse_size(settings.send_queue, key="peer.send_queue")
        self._handshake_s = settings.handshake_ms / 1e3
        self._log = LimitedLog()
        self.handshake = Handshake(
            cell, sealer, opener, deadline_s=self._handshake_s, tls=self.tls, counters=counters, log=self._log
        )
        self.on_request = requests.take
        self.links: set[PeerLink] = set()
        self._listener: socket.socket | None = None
        self._handshakes = Tasks()
        self._accept_pauses = 0  # since the number of pending handshakes was last below the limit
        self._dialing = Tasks()
        self._dials: dict[str, _Dial] = {}
        self._failed: dict[str, Incarnation | None] = {}  # recently failed addresses, with the incarnation dialed
        self._stopping = False

    def listen(self, listener: socket.socket) -> None:
        """Take ownership of a listening socket and start accepting connections on it."""
        self._listener = listener
        self.accept(True)

    def accept(self, on: bool) -> None:
        """Resume or pause accepting connections. While paused, new connections wait in the kernel's backlog."""
        if self._listener is None or self._stopping:
            return
        loop = asyncio.get_running_loop()
        if on:
            loop.add_reader(self._listener, self._accept, self._listener)
        else:
            loop.remove_reader(self._listener)

    async def stop(self, deadline_s: float) -> None:
        """Close the listening socket and all control connections, taking at most about ``deadline_s`` seconds."""
        self.accept(False)
        self._stopping = True
        if self._listener is not None:
            self._listener.close()
        await asyncio.gather(self._handshakes.stop(), self._dialing.stop())
        closing = list(self.links)
        for link in closing:
            link.close("this node is leaving")
        try:
            async with asyncio.timeout(max(deadline_s, 0.01)):
                await asyncio.gather(*(link.gone.wait() for link in closing))
        except TimeoutError:
            for link in closing:
                link.abort()
        if self.tls is not None:
            await self.tls.stop()

    def tick(self) -> None:
        """Close idle outgoing control connections. Must be called periodically."""
        now = monotonic()
        for link in list(self.links):
            if link.dialed and not link.in_flight and now - link.used_at > IDLE_S:
                self._counters["connections_idle"] += 1
                link.send(CODEC.encode(Bye()))
                link.close("idle")

    # --- public interface

    def link(self, node: int) -> PeerLink | None:
        """Return the open outgoing control connection to a node, or None if there is none."""
        return next((link for link in self.links if link.dialed and link.incarnation.node == node), None)

    async def reach(self, node: int, deadline_s: float) -> PeerLink:
        """Return the outgoing control connection to a node, connecting first if necessary.

        Raises:
            PeerUnavailable: the node is unknown, rejects the connection, or is not reached within ``deadline_s``
                seconds.
        """
        link = self.link(node)
        if link is not None:
            return link
        dial = self._dial(self._member(node).address)
        if dial is None:
            reason = "a recent attempt failed"
            raise PeerUnavailable("cannot connect to the peer", node=NodeId(node), reason=reason)
        try:
            async with asyncio.timeout(deadline_s):
                return await asyncio.shield(dial.link)
        except TimeoutError as error:
            text = "timed out connecting to the peer"
            raise PeerUnavailable(text, node=NodeId(node), seconds=deadline_s) from error

    def send(self, address: str, payload: bytes) -> None:
        """Send a gossip message over TCP, connecting first if necessary. Delivery is not guaranteed."""
        frame = encode(PeerType.LETTER, payload)
        link = next((link for link in self.links if link.address == address), None)
        if link is not None:
            link.send(frame)
            return
        dial = self._dial(address)
        if dial is None or dial.frame_bytes + len(frame) > WAITING_BYTES_MAX:
            self._counters["letters_dropped"] += 1
            return
        dial.frames.append(frame)
        dial.frame_bytes += len(frame)

    async def open_data(self, node: int, deadline_s: float) -> socket.socket:
        """Open an authenticated data connection to a node. The caller owns the non-blocking, TCP_NODELAY socket.

        Raises:
            PeerUnavailable: the node is unknown, rejects the connection, or is not reached within ``deadline_s``.
        """
        member = self._member(node)
        try:
            async with asyncio.timeout(deadline_s):
                return await self._connect(member.address, member.incarnation, "data")
        except (OSError, RemoteProtocolError) as error:
            reason = str(error) or type(error).__name__
            raise PeerUnavailable("cannot open a data connection", node=NodeId(node), reason=reason) from error

    def forget(self, node: int) -> None:
        """Close the stale control connections to a peer that has restarted."""
        current = self._cell.incarnation_of(node)
        for link in [link for link in self.links if link.incarnation.node == node and link.incarnation != current]:
            link.close("the peer restarted")

    def disconnect(self, node: int, reason: str) -> None:
        """Close all control connections to a peer."""
        for link in [link for link in self.links if link.incarnation.node == node]:
            link.close(reason)

    def _member(self, node: int) -> Member:
        member = self._cell.member(node)
        if member is None:
            raise PeerUnavailable("no such peer", node=NodeId(node))
        return member

    # --- dialing

    def _dial(self, address: str) -> _Dial | None:
        dial = self._dials.get(address)
        if dial is not None:
            return dial
        member = self._cell.member_at(address)
        incarnation = member.incarnation if member is not None else None
        # A recent failure to reach an earlier incarnation must not block connecting to the current one.
        just_failed = address in self._failed and self._failed[address] == incarnation
        if self._stopping or len(self._dials) >= DIALS_MAX or just_failed:
            return None
        dial = self._dials[address] = _Dial(asyncio.get_running_loop().create_future())
        self._counters["dials"] += 1
        self._dialing.start(self._open(address, incarnation, dial), "p2pkv-peer-dial")
        return dial

    async def _open(self, address: str, incarnation: Incarnation | None, dial: _Dial) -> None:
        timeout: TimeoutError | None = None
        reason = "this node is leaving"
        try:
            if incarnation is None:
                raise PeerUnavailable("no cell member has this address any more")
            async with asyncio.timeout(self._handshake_s):
                sock = await self._connect(address, incarnation, "control")
            link = await self._link(sock, incarnation, address, dialed=True)
            for frame in dial.frames:
                link.send(frame)
            dial.link.set_result(link)
        except (OSError, RemoteProtocolError, PeerUnavailable) as error:
            reason, level = str(error) or type(error).__name__, logging.INFO
            if isinstance(error, TimeoutError):  # the peer is a member, so UDP works
                port = address.rpartition(":")[2]
                reason = f"timed out. If this persists, check that the firewall allows TCP port {port}"
                level, timeout = logging.WARNING, error
            self._counters["dial_failures"] += 1
            self._counters["letters_dropped"] += len(dial.frames)
            self._failed[address] = incarnation
            asyncio.get_running_loop().call_later(REDIAL_DELAY_S, self._failed.pop, address, None)
            self._log.emit("dial", address, f"cannot connect to {address} over TCP: {reason}", level)
        finally:
            del self._dials[address]
            if not dial.link.done():
                failure = PeerUnavailable("cannot connect to the peer", reason=reason)
                failure.__cause__ = timeout  # a timeout opens the peer's circuit breaker at once; a refusal does not
                dial.link.set_exception(failure)
                dial.link.exception()  # mark it as retrieved, in case no task awaits the future

    async def _connect(self, address: str, incarnation: Incarnation, role: str) -> socket.socket:
        try:
            return await self.handshake.make(parse(address), incarnation, role)
        except ConnectionRefusedError:  # the process has exited, so treat this like a broken link
            self._lost(incarnation)
            raise

    # --- accepting

    def _accept(self, listener: socket.socket) -> None:
        """Accept one incoming TCP connection.

        This runs as an event loop callback instead of a task, because a cancelled task could leak the accepted socket.
        """
        if len(self._handshakes) < PENDING_HANDSHAKES_MAX:
            self._accept_pauses = 0
        elif self._accept_pauses < ACCEPT_PAUSES_MAX:
            self._accept_pauses += 1
            self._pause(BACKPRESSURE_PAUSE_S)
            return
        try:
            sock, address = listener.accept()
        except (BlockingIOError, InterruptedError, ConnectionAbortedError):
            return
        except OSError as error:
            self._counters["accept_errors"] += 1
            log.warning("cannot accept peer connections: %s", error)
            self._pause(ACCEPT_PAUSE_S)
            return
        full = len(self.links) + len(self._handshakes) >= self._connections_max
        if full or len(self._handshakes) >= PENDING_HANDSHAKES_MAX:
            self._counters["connections_refused" if full else "unintroduced_refused"] += 1
            sock.close()
            return
        task = self._handshakes.start(self._receive(sock, unmapped(str(address[0]))), "p2pkv-peer-lobby")
        task.add_done_callback(partial(self._close_if_cancelled, sock))

    def _pause(self, seconds: float) -> None:
        self.accept(False)
        asyncio.get_running_loop().call_later(seconds, self.accept, True)

    def _close_if_cancelled(self, sock: socket.socket, task: asyncio.Task[None]) -> None:
        if task.cancelled():  # a task cancelled before its first step has not closed the socket
            sock.close()

    async def _receive(self, sock: socket.socket, host: str) -> None:
        """Authenticate an accepted TCP connection. A data connection is then passed to the ``on_data`` callback, and a
        control connection is registered for gossip messages and requests.
        """
        try:
            authenticated = await self.handshake.receive(sock, host)
            if authenticated is None:
                return
            sock, hello = authenticated
            if hello.role == "data":
                self._on_data(sock, hello)
            else:
                incarnation, member = incarnation_of(hello.card), self._cell.member(hello.card.node)
                known = member is not None and member.incarnation == incarnation
                address = member.address if member is not None and known else format_address(hello.card.address)
                await self._link(sock, incarnation, address, dialed=False)
        except OSError as error:
            log.debug("incoming peer connection closed during setup: %s", error)
        except Exception:
            log.exception("unexpected error while setting up an incoming peer connection")

    # --- links

    async def _link(self, sock: socket.socket, incarnation: Incarnation, address: str, *, dialed: bool) -> PeerLink:
        """Wrap an authenticated socket in a :class:`PeerLink`."""
        loop = asyncio.get_running_loop()
        link = PeerLink(
            incarnation, address, self, dialed=dialed, queue_bytes_max=self._queue_bytes_max, counters=self._counters
        )
        try:
            if dialed:
                await loop.create_connection(lambda: link, sock=sock)
            else:
                await loop.connect_accepted_socket(lambda: link, sock)
        except BaseException:
            self.links.discard(link)
            sock.close()
            raise
        return link

    def on_made(self, link: PeerLink) -> None:
        """Register a newly established control connection."""
        self.links.add(link)

    def on_message(self, link: PeerLink, payload: bytes) -> None:
        """Forward a gossip message that arrived on a control connection to the gossip protocol's state machine."""
        self._on_message(link.incarnation, payload)

    def on_malformed(self, link: PeerLink, error: RemoteProtocolError) -> None:
        """Log a peer's protocol error, report the error to the peer, and close the control connection."""
        self._counters["malformed"] += 1
        text = f"protocol error from peer {self._cell.label(link.node_id)} ({link.address}): {error}"
        self._log.emit("malformed", link.address, text, logging.WARNING)
        link.reply(0, PeerError("protocol", error.message[:1024]))
        link.close("protocol error")

    def on_end(self, link: PeerLink, reason: str, *, broken: bool) -> None:
        """Unregister a closed control connection. If the connection broke unexpectedly, report that the peer may be
        down.
        """
        self.links.discard(link)
        if broken:
            log.debug("lost the connection to peer %s: %s", link.address, reason)
            self._lost(link.incarnation)

    def _lost(self, incarnation: Incarnation) -> None:
        if not self._stopping and self._cell.incarnation_of(incarnation.node) == incarnation:
            self._on_lost(incarnation.node)
