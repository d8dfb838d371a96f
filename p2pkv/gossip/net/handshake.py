"""The HELLO/WELCOME handshake that authenticates both ends of a TCP connection between peers.

Each end reads exactly one message from the raw socket, so the code that takes over the socket afterwards sees all
following bytes. Each handshake message carries an encrypted ticket (:mod:`p2pkv.gossip.auth.tickets`). The ticket
proves that the sender has the cell's shared key, and identifies the sending process and the intended recipient.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections import Counter
from time import monotonic
from typing import Final, NoReturn

import msgspec

from p2pkv.errors import PeerUnavailable, RemoteProtocolError
from p2pkv.gossip.addresses import bare, incarnation_of
from p2pkv.gossip.auth import tickets
from p2pkv.gossip.auth.sealed import Incarnation, Opener, Sealer
from p2pkv.gossip.auth.tls import Tls
from p2pkv.gossip.cell import Cell
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.gossip.net import sockets
from p2pkv.types import NodeId
from p2pkv.wire.frame import PROTOCOL_MAX, PROTOCOL_MIN, Frame
from p2pkv.wire.peer import CODEC, Address, Hello, NodeMetadata, PeerError, PeerType, Welcome
from p2pkv.wire.releases import UPGRADE_HINT

HELLO_BYTES_MAX: Final = 1 << 20
"""Maximum size in bytes of a HELLO or WELCOME message from a peer that is not yet authenticated."""
DATAGRAMS: Final = "datagrams"
"""Handshake error code that tells a joining node that its UDP datagrams are being dropped. It is sent when the node's
diagnostic TCP handshake passes all other checks.
"""
OWN_IDENTITY: Final = "On the node whose state_dir was copied, delete identity.json and restart the agent."
_PUBLIC_ERRORS: Final = {
    "cell": ("the two nodes belong to different cells", ["peer.cell"]),
    "key": ("the cell key is wrong, or the handshake was addressed to another node", ["peer.keys"]),
}
"""Maps a handshake error code to the message sent to an unauthenticated peer, and to the settings that are likely to be
wrong. Further details are only logged locally.
"""
CODES: Final = frozenset(
    {"busy", "cell", DATAGRAMS, "draining", "full", "internal", "key", "protocol", "stale", "unsupported"}
)
"""Handshake error codes that have their own counter. Any other code from a peer is counted as "other"."""


class Handshake:
    """Performs the client and server sides of the peer handshake. Use only on the event loop's thread.

    Args:
        deadline_s: the timeout for handshakes on incoming connections.
    """

    def __init__(
        self, cell: Cell, sealer: Sealer, opener: Opener, *, deadline_s: float, tls: Tls | None,
        counters: Counter[str], log: LimitedLog,
    ) -> None:  # fmt: skip
        self._cell = cell
        self._sealer = sealer
        self._opener = opener
        self._deadline_s = deadline_s
        self._tls = tls
        self._counters = counters
        self._log = log

    async def make(self, address: Address, incarnation: Incarnation, role: str) -> socket.socket:
        """Connect to a peer, perform the authentication handshake, and return the socket. The caller must apply a
        timeout, and owns the returned socket.

        Passing :data:`tickets.ANY_NODE` as the expected peer performs a diagnostic handshake, which finds out why this
        node cannot join the cluster. The peer always rejects a diagnostic handshake, with an error code that gives the
        cause.

        Raises:
            ConnectionRefusedError: nothing listens at the address.
            PeerUnavailable: the peer rejected the handshake, or does not have the expected node id, epoch and instance.
            OSError, RemoteProtocolError: the connection failed, or the reply was malformed.
        """
        ticket = tickets.hello_ticket(self._sealer, incarnation)
        is_probe = incarnation == tickets.ANY_NODE
        card = bare(self._cell.card) if is_probe else self._metadata()
        hello = CODEC.encode(Hello(PROTOCOL_MIN, PROTOCOL_MAX, self._cell.name, role, card, ticket))
        node = NodeId(incarnation.node)
        sock = await sockets.connect(address)
        if self._tls is not None:
            sock = await self._tls.wrap(sock, server=False)
        try:
            await asyncio.get_running_loop().sock_sendall(sock, hello)
            answer = CODEC.decode(await sockets.read_frame(sock, HELLO_BYTES_MAX))
            if isinstance(answer, PeerError):
                self._counters[f"refused_by_peer_{answer.code if answer.code in CODES else 'other'}"] += 1
                text = f"peer rejected the connection: {answer.message}"
                raise PeerUnavailable(text, node=node, code=answer.code, fields=answer.fields)
            if not isinstance(answer, Welcome) or incarnation_of(answer.card) != incarnation:
                raise PeerUnavailable("a different node responded at the peer's address", node=node)
            proof = answer.ticket
            if not tickets.check_welcome(self._opener, proof, claimed=incarnation, hello=ticket, now=monotonic()):
                raise PeerUnavailable("the peer failed to authenticate with the cell key", node=node)
        except BaseException:
            sock.close()
            raise
        return sock

    def _metadata(self) -> NodeMetadata:
        """Return this node's metadata for a handshake message. The KV cache layouts are omitted, because they can be
        large and are sent by gossip instead.
        """
        return msgspec.structs.replace(self._cell.card, layouts=[])

    async def receive(self, sock: socket.socket, host: str) -> tuple[socket.socket, Hello] | None:
        """Authenticate an incoming connection from ``host``, and return the socket to use and the peer's HELLO.

        Closes the socket and returns None if the peer is rejected, the handshake times out, or TLS fails.

        Raises:
            OSError: the connection closed during the handshake.
        """
        try:
            async with asyncio.timeout(self._deadline_s):
                sockets.tune(sock)
                if self._tls is not None:
                    sock = await self._tls.wrap(sock, server=True)
                try:
                    hello = self._validate_hello(await sockets.read_frame(sock, HELLO_BYTES_MAX), host)
                except RemoteProtocolError as error:
                    await self._reject(sock, host, error)
                else:
                    welcome = Welcome(
                        min(hello.protocol_max, PROTOCOL_MAX), self._metadata(), self._cell.name,
                        tickets.welcome_ticket(self._sealer, hello.ticket),
                    )  # fmt: skip
                    await asyncio.get_running_loop().sock_sendall(sock, CODEC.encode(welcome))
                    return sock, hello
        except TimeoutError:
            self._counters["handshake_timeouts"] += 1
        except ssl.SSLError as error:
            self._counters["tls_failures"] += 1
            self._log.emit("tls", host, f"TLS handshake with {host} failed: {error.reason or error}", logging.ERROR)
        except BaseException:
            sock.close()
            raise
        sock.close()
        return None

    async def _reject(self, sock: socket.socket, host: str, error: RemoteProtocolError) -> None:
        code = str(error.context.get("code", "protocol"))
        self._counters["malformed" if code == "protocol" else f"refused_{code}"] += 1
        if code != DATAGRAMS or not error.context["known"]:
            text = f"rejected a connection from {host}: {error.message}. {error.hint}".rstrip()
            self._log.emit(code, host, text, logging.WARNING)
        message, fields = _PUBLIC_ERRORS.get(code, (error.message[:1024], []))
        if code == DATAGRAMS:
            fields = [f"{self._cell.incarnation.node:016x}"]
        await asyncio.get_running_loop().sock_sendall(sock, CODEC.encode(PeerError(code, message, fields)))

    def _validate_hello(self, frame: Frame, host: str) -> Hello:
        """Decode and validate the first frame of an incoming connection, and return it as a HELLO.

        Raises:
            RemoteProtocolError: the peer is rejected. The error's ``code`` is sent to the peer.
        """
        if frame.type != PeerType.HELLO:
            raise RemoteProtocolError(
                "unexpected frame type during the peer handshake", type=frame.type, phase="waiting for HELLO"
            )
        hello = CODEC.decode(frame)
        assert isinstance(hello, Hello)
        claimed = incarnation_of(hello.card)
        sender = f"node {NodeId(claimed.node)} at {host}"  # no name: the sender may not be the member with this ID
        if not max(hello.protocol_min, PROTOCOL_MIN) <= min(hello.protocol_max, PROTOCOL_MAX):
            text = (
                f"{sender} supports protocol versions {hello.protocol_min}..{hello.protocol_max}, "
                f"but this node supports {PROTOCOL_MIN}..{PROTOCOL_MAX}"
            )
            raise RemoteProtocolError(text, hint="Run the same release on both nodes.")
        if hello.cell != self._cell.name:
            text = f"{sender} belongs to cell {hello.cell!r}, but this node belongs to cell {self._cell.name!r}"
            raise RemoteProtocolError(
                text, code="cell", hint="If both nodes should be in one cell, set peer.cell to the same name."
            )
        if hello.role not in ("control", "data"):
            raise RemoteProtocolError("the peer's HELLO names an unknown connection role", role=hello.role[:32])
        own = self._cell.incarnation
        to = tickets.check_hello(self._opener, hello.ticket, claimed=claimed, own=own, now=monotonic())
        if to is None:
            raise RemoteProtocolError(
                f"{sender} failed authentication: wrong cell key, or a handshake meant for another node", code="key",
                hint="If that node belongs to this cell, give both nodes the same key file (peer.keys).",
            )  # fmt: skip
        old_peer = self._cell.old_peers.on_contact(claimed, monotonic())
        if old_peer is not None:
            raise RemoteProtocolError(old_peer.reason, hint=UPGRADE_HINT)
        if self._cell.leaving:
            raise RemoteProtocolError("this node is leaving", code="draining")
        known = self._cell.incarnation_of(claimed.node)
        if to == tickets.ANY_NODE:
            if self._cell.is_taken(claimed):
                text = f"{sender} uses the same node id as another running agent"
                raise RemoteProtocolError(text, code="stale", hint=OWN_IDENTITY)
            self._reject_probe(sender, known == claimed or claimed == own)
        if known is not None and known != claimed and claimed.epoch <= known.epoch:
            raise RemoteProtocolError(f"{sender} is an outdated or duplicate incarnation of a known node", code="stale")
        return hello

    def _reject_probe(self, sender: str, known: bool) -> NoReturn:
        """Reject the authenticated diagnostic handshake of a node that cannot join, with an error that states the
        cause.

        The cause is a full member table if this node cannot admit the sender, and dropped UDP datagrams otherwise.
        """
        if self._cell.full and not known:
            raise RemoteProtocolError(
                f"cannot admit {sender}: the member table is full", code="full", hint="Raise peer.members_max."
            )
        raise RemoteProtocolError(
            f"{sender} connects over TCP, but its UDP datagrams are being dropped", code=DATAGRAMS, known=known,
            hint=f"Allow UDP port {self._cell.card.address.port} in both directions.",
        )  # fmt: skip
