"""TCP between agents: control links for messages and requests, and the doors of data connections.

Links are opened when somebody needs them, shared by all who do, and closed when nobody has for a while; a cell of a
thousand nodes needs a handful at a time. Both ends prove who they are (:mod:`.handshake`) before anything else is read.
Everything runs on one event loop's thread, callbacks included; they must not block.

* Accepted connections wait in a lobby until they are introduced. Control connections then become links
  (:mod:`.link`); data connections are handed over as sockets.
* Messages for an address wait, bounded, until its link is there, and are dropped when it does not come: the gossip core
  asks again.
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
from p2pkv.gossip.addresses import at, incarnation_of, parse, unmapped
from p2pkv.gossip.cell import Cell, Member
from p2pkv.gossip.handshake import Handshake
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.gossip.link import PeerLink
from p2pkv.gossip.requests import Requests
from p2pkv.gossip.sealed import Incarnation, Opener, Sealer
from p2pkv.gossip.tasks import Tasks
from p2pkv.gossip.tls import Tls
from p2pkv.types import NodeId
from p2pkv.wire.frame import encode
from p2pkv.wire.peer import CODEC, Bye, Hello, PeerError, PeerType

UNINTRODUCED_MAX: Final = 64
"""Accepted connections that have not said HELLO yet; each may make us buffer one."""
LOBBY_PAUSE_S: Final = 0.005
LOBBY_PAUSES_MAX: Final = 200
"""While there are so many, more wait in the kernel's backlog: many pulls at once dial at once, and a refusal would make
this node look dead. Only behind those that say nothing for so many pauses they are refused."""
ACCEPT_PAUSE_S: Final = 0.1
"""After a failed accept (out of descriptors): trying again at once would spin."""
IDLE_S: Final = 60.0
WAITING_BYTES_MAX: Final = 32 << 20
"""Messages for one address whose link is being opened: a snapshot of the largest owner."""
DIAL_AGAIN_S: Final = 0.2
DIALS_MAX: Final = 64

log = logging.getLogger("p2pkv.gossip")


@dataclass(slots=True)
class _Dial:
    """A link on its way, and what waits for it."""

    link: asyncio.Future[PeerLink]
    frames: list[bytes] = field(default_factory=list)
    frame_bytes: int = 0


class Control:
    """See the module's docstring.

    Args:
        on_message: gets every message with the incarnation that sent it.
        on_lost: told when a link broke that nobody had closed, or when a node's port refuses connections.
        on_data: gets every data connection: a non-blocking socket that is its own from then on, and the HELLO.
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
        self._tls = Tls.from_settings(settings)
        self._connections_max = settings.connections_max
        self._queue_bytes_max = parse_size(settings.send_queue, key="peer.send_queue")
        self._handshake_s = settings.handshake_ms / 1e3
        self._log = LimitedLog()
        self.handshake = Handshake(
            cell, sealer, opener, deadline_s=self._handshake_s, tls=self._tls, counters=counters, log=self._log
        )
        self.on_request = requests.take
        self.links: set[PeerLink] = set()
        self._listener: socket.socket | None = None
        self._lobby = Tasks()
        self._lobby_pauses = 0  # since it last had room
        self._dialing = Tasks()
        self._dials: dict[str, _Dial] = {}
        self._failed: dict[str, Incarnation | None] = {}  # a moment ago, and who was to be there
        self._stopping = False

    def listen(self, listener: socket.socket) -> None:
        """Accept on a listening socket, which is this object's from here on."""
        self._listener = listener
        self.accept(True)

    def accept(self, on: bool) -> None:
        """Whether those who connect are let in now; otherwise they wait."""
        if self._listener is None or self._stopping:
            return
        loop = asyncio.get_running_loop()
        if on:
            loop.add_reader(self._listener, self._accept, self._listener)
        else:
            loop.remove_reader(self._listener)

    async def stop(self, deadline_s: float) -> None:
        """Close everything; takes at most about ``deadline_s``."""
        self.accept(False)
        self._stopping = True
        if self._listener is not None:
            self._listener.close()
        await asyncio.gather(self._lobby.stop(), self._dialing.stop())
        closing = list(self.links)
        for link in closing:
            link.close("this node is leaving")
        try:
            async with asyncio.timeout(max(deadline_s, 0.01)):
                await asyncio.gather(*(link.gone.wait() for link in closing))
        except TimeoutError:
            for link in closing:
                link.abort()
        if self._tls is not None:
            await self._tls.stop()

    def tick(self) -> None:
        """Now and then: close what nobody needs."""
        now = monotonic()
        for link in list(self.links):
            if link.dialed and not link.in_flight and now - link.used_at > IDLE_S:
                self._counters["connections_idle"] += 1
                link.send(CODEC.encode(Bye()))
                link.close("idle")

    # --- what others ask for

    def link(self, node: int) -> PeerLink | None:
        """The link over which a node is asked, while there is one."""
        return next((link for link in self.links if link.dialed and link.incarnation.node == node), None)

    async def reach(self, node: int, deadline_s: float) -> PeerLink:
        """The link over which a node is asked; opened if need be.

        Raises:
            PeerUnavailable: unknown, refused, unreachable, or not there within ``deadline_s``.
        """
        link = self.link(node)
        if link is not None:
            return link
        dial = self._dial(self._member(node).address)
        if dial is None:
            raise PeerUnavailable("cannot connect to the peer", node=NodeId(node), reason="it has just failed")
        try:
            async with asyncio.timeout(deadline_s):
                return await asyncio.shield(dial.link)
        except TimeoutError as error:
            text = "cannot connect to the peer in time"
            raise PeerUnavailable(text, node=NodeId(node), seconds=deadline_s) from error

    def send(self, address: str, payload: bytes) -> None:
        """Send a message of the gossip core's; it may be lost."""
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
        """A data connection to a node: introduced, non-blocking, TCP_NODELAY; the caller owns the socket.

        Raises:
            PeerUnavailable: unknown, unreachable, refused, or not done within ``deadline_s``.
        """
        member = self._member(node)
        try:
            async with asyncio.timeout(deadline_s):
                return await self._connect(member.address, member.incarnation, "data")
        except (OSError, RemoteProtocolError) as error:
            reason = str(error) or type(error).__name__
            raise PeerUnavailable("cannot open a data connection", node=NodeId(node), reason=reason) from error

    def forget(self, node: int) -> None:
        """Earlier incarnations of a node are over: whatever is connected to them is closed."""
        now = self._cell.incarnation_of(node)
        for link in [link for link in self.links if link.incarnation.node == node and link.incarnation != now]:
            link.close("that incarnation of the node is over")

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
        # That an earlier incarnation could not be connected to a moment ago says nothing of whoever is there now.
        just_failed = address in self._failed and self._failed[address] == incarnation
        if self._stopping or len(self._dials) >= DIALS_MAX or just_failed:
            return None
        dial = self._dials[address] = _Dial(asyncio.get_running_loop().create_future())
        self._counters["dials"] += 1
        self._dialing.start(self._open(address, incarnation, dial), "p2pkv-peer-dial")
        return dial

    async def _open(self, address: str, incarnation: Incarnation | None, dial: _Dial) -> None:
        reason = "this node is leaving"
        try:
            if incarnation is None:
                raise PeerUnavailable("no member is there any more")
            async with asyncio.timeout(self._handshake_s):
                sock = await self._connect(address, incarnation, "control")
            link = await self._link(sock, incarnation, address, dialed=True)
            for frame in dial.frames:
                link.send(frame)
            dial.link.set_result(link)
        except (OSError, RemoteProtocolError, PeerUnavailable) as error:
            reason, level = str(error) or type(error).__name__, logging.INFO
            if isinstance(error, TimeoutError):  # of a member, so it was heard over UDP
                port = address.rpartition(":")[2]
                reason = f"no answer in time. If this lasts, let TCP port {port} through, as UDP is"
                level = logging.WARNING
            self._counters["dial_failures"] += 1
            self._counters["letters_dropped"] += len(dial.frames)
            self._failed[address] = incarnation
            asyncio.get_running_loop().call_later(DIAL_AGAIN_S, self._failed.pop, address, None)
            self._log.say("dial", address, f"cannot connect to {address} over TCP: {reason}", level)
        finally:
            del self._dials[address]
            if not dial.link.done():
                dial.link.set_exception(PeerUnavailable("cannot connect to the peer", reason=reason))
                dial.link.exception()  # perhaps nobody waits for it

    async def _connect(self, address: str, incarnation: Incarnation, role: str) -> socket.socket:
        try:
            return await self.handshake.make(parse(address), incarnation, role)
        except ConnectionRefusedError:  # its host says that the process is gone: as good as a link that broke
            self._lost(incarnation)
            raise

    # --- accepting

    def _accept(self, listener: socket.socket) -> None:
        """Somebody connects. Not a task of its own: one that is cancelled could lose what it just accepted."""
        if len(self._lobby) < UNINTRODUCED_MAX:
            self._lobby_pauses = 0
        elif self._lobby_pauses < LOBBY_PAUSES_MAX:
            self._lobby_pauses += 1
            self._pause(LOBBY_PAUSE_S)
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
        full = len(self.links) + len(self._lobby) >= self._connections_max
        if full or len(self._lobby) >= UNINTRODUCED_MAX:
            self._counters["connections_refused" if full else "unintroduced_refused"] += 1
            sock.close()
            return
        task = self._lobby.start(self._receive(sock, unmapped(str(address[0]))), "p2pkv-peer-lobby")
        task.add_done_callback(partial(self._received, sock))

    def _pause(self, seconds: float) -> None:
        self.accept(False)
        asyncio.get_running_loop().call_later(seconds, self.accept, True)

    def _received(self, sock: socket.socket, task: asyncio.Task[None]) -> None:
        if task.cancelled():  # perhaps before its first step: then nobody has closed it
            sock.close()

    async def _receive(self, sock: socket.socket, host: str) -> None:
        """Introduce who has connected, and give the connection to whom it belongs."""
        try:
            introduced = await self.handshake.receive(sock, host)
            if introduced is None:
                return
            sock, hello = introduced
            if hello.role == "data":
                self._on_data(sock, hello)
            else:
                incarnation, member = incarnation_of(hello.card), self._cell.member(hello.card.node)
                known = member is not None and member.incarnation == incarnation
                address = member.address if member is not None and known else at(hello.card.address)
                await self._link(sock, incarnation, address, dialed=False)
        except OSError as error:
            log.debug("an accepted connection ended: %s", error)
        except Exception:
            log.exception("accepted connection failed")

    # --- links

    async def _link(self, sock: socket.socket, incarnation: Incarnation, address: str, *, dialed: bool) -> PeerLink:
        """A socket whose ends are introduced becomes a link."""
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
        """It can be used from now on."""
        self.links.add(link)

    def on_message(self, link: PeerLink, payload: bytes) -> None:
        """A message for the gossip core."""
        self._on_message(link.incarnation, payload)

    def on_malformed(self, link: PeerLink, error: RemoteProtocolError) -> None:
        """Tell the peer why, and close."""
        self._counters["malformed"] += 1
        text = f"protocol error from {link.node_id} ({link.address}): {error}"
        self._log.say("malformed", link.address, text, logging.WARNING)
        link.reply(0, PeerError("protocol", error.message[:1024]))
        link.close("protocol error")

    def on_end(self, link: PeerLink, reason: str, *, broken: bool) -> None:
        """It is over; one that broke says that its node may be gone."""
        self.links.discard(link)
        if broken:
            log.debug("connection with %s broke: %s", link.address, reason)
            self._lost(link.incarnation)

    def _lost(self, incarnation: Incarnation) -> None:
        if not self._stopping and self._cell.incarnation_of(incarnation.node) == incarnation:
            self._on_lost(incarnation.node)
