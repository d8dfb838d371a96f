"""Conversions between the structured peer addresses in node metadata and the ``host:port`` strings that the C++ gossip
protocol implementation uses.
"""

from __future__ import annotations

import socket
from typing import Final

from p2pkv.config import is_loopback
from p2pkv.gossip.auth.sealed import Incarnation
from p2pkv.types import clean_node_name
from p2pkv.wire.peer import Address, NodeMetadata

WILDCARDS: Final = frozenset({"", "*", "0.0.0.0", "::"})
"""Wildcard host values, which mean "any local address". If a node advertises a wildcard, its peers use the source
address of the node's packets instead.
"""


def format_address(address: Address) -> str:
    """Format an address as ``host:port``, with brackets around an IPv6 host."""
    return f"[{address.host}]:{address.port}" if ":" in address.host else f"{address.host}:{address.port}"


def parse(text: str) -> Address:
    """Parse ``host:port`` or ``[host]:port``. Raises ValueError if the port is not a number."""
    host, _, port = text.rpartition(":")
    return Address(host.removeprefix("[").removesuffix("]"), int(port))


def own_name(configured: str) -> str:
    """Return the name that this node advertises: ``peer.name``, or the host name if that is empty."""
    return clean_node_name(configured or socket.gethostname())


def bare(card: NodeMetadata) -> NodeMetadata:
    """Return a copy of a node's metadata that contains only the node's identity and address. The copy is small and safe
    to send to unauthenticated peers.
    """
    return NodeMetadata(card.node, card.epoch, card.address, "", "", [], [], card.instance)


def incarnation_of(card: NodeMetadata) -> Incarnation:
    """Return the node id, epoch and instance number from a node's metadata. Together they identify one run of the
    node's process.
    """
    return Incarnation(card.node, card.epoch, card.instance)


def unmapped(host: str) -> str:
    """Convert an IPv4-mapped address from a dual-stack socket, such as ``::ffff:10.0.0.1``, to plain IPv4."""
    return host.removeprefix("::ffff:") if "." in host else host


def http_of(card: NodeMetadata) -> str:
    """Return the address at which other hosts can reach a node's HTTP endpoint, or an empty string if the endpoint is
    disabled or listens only on loopback.
    """
    try:
        http, own = parse(card.http), card.address.host
    except ValueError:  # no HTTP endpoint, or a malformed address
        return ""
    if http.host in WILDCARDS:
        return format_address(Address(own, http.port))
    return "" if is_loopback(http.host) and not is_loopback(own) else format_address(http)
