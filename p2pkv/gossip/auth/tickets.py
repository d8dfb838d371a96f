"""Handshake tickets, with which each end of a TCP connection proves its identity and its possession of the cell's
shared key.

A ticket is encrypted like a gossip datagram (:mod:`.sealed`), and is likewise accepted only once. Its first payload
byte differs from that of every gossip datagram, so a ticket cannot be mistaken for gossip. The ticket in a HELLO
message identifies the target process, or is addressed to :data:`ANY_NODE` when diagnosing a failed join. The ticket in
the WELCOME reply identifies the HELLO that it answers.

Tickets do not protect the rest of the connection. Use TLS on networks where traffic can be read or injected.
"""

from __future__ import annotations

import struct
from typing import Final

from p2pkv.gossip.auth.sealed import HEADER, Incarnation, OpenedFrame, Opener, Sealer

_PAYLOAD: Final = struct.Struct("<BQQ")
_HELLO: Final = 0x81
_WELCOME: Final = 0x82

ANY_NODE: Final = Incarnation(0, 0, 0)
"""The placeholder target of a diagnostic HELLO handshake message, which a node sends to find out why it cannot join
through a seed node. Such a handshake never establishes a peer connection.
"""


def hello_ticket(sealer: Sealer, to: Incarnation) -> bytes:
    """Create the authentication ticket for a HELLO handshake message addressed to the peer process ``to``."""
    return sealer.seal(_PAYLOAD.pack(_HELLO, to.node, to.instance))


def check_hello(
    opener: Opener, ticket: bytes, *, claimed: Incarnation, own: Incarnation, now: float
) -> Incarnation | None:
    """Verify the authentication ticket of a HELLO handshake message, and return the ticket's target: either this node
    (``own``) or the placeholder :data:`ANY_NODE`.

    Returns None if the ticket was not created by the sender ``claimed``, is addressed to another node, or is a replay.
    """
    opened = opener.open(ticket, now)
    if not isinstance(opened, OpenedFrame) or opened.incarnation != claimed:
        return None
    return next((to for to in (own, ANY_NODE) if opened.payload == _PAYLOAD.pack(_HELLO, to.node, to.instance)), None)


def welcome_ticket(sealer: Sealer, hello: bytes) -> bytes:
    """Create the authentication ticket for a WELCOME handshake reply, bound to the ticket of the HELLO message that it
    answers.
    """
    return sealer.seal(_PAYLOAD.pack(_WELCOME, *_ticket_id(hello)))


def check_welcome(opener: Opener, ticket: bytes, *, claimed: Incarnation, hello: bytes, now: float) -> bool:
    """Return whether the authentication ticket of a WELCOME handshake reply was created by the peer ``claimed`` and
    answers the HELLO ticket ``hello``.
    """
    return opener.open(ticket, now) == OpenedFrame(claimed, _PAYLOAD.pack(_WELCOME, *_ticket_id(hello)))


def _ticket_id(ticket: bytes) -> tuple[int, int]:
    """Return the unique id of a handshake ticket: the sender's instance number and the nonce counter from the ticket's
    header.
    """
    fields = HEADER.unpack_from(ticket)
    return fields[5], fields[6]
