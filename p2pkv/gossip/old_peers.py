"""Tracks the agents and routers of releases that are too old to join the cell. This module performs no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from p2pkv.gossip.addresses import format_address, incarnation_of
from p2pkv.gossip.auth.sealed import Incarnation
from p2pkv.types import format_node
from p2pkv.wire.peer import NodeMetadata
from p2pkv.wire.releases import too_old

FORGET_S: Final = 60.0
"""Time in seconds without a datagram after which a refused peer counts as stopped. A running one greets every 4 s."""
PEERS_MAX: Final = 4_096


@dataclass(slots=True)
class OldPeer:
    """A peer that this node refuses. ``reason`` names both versions."""

    incarnation: Incarnation
    name: str
    address: str
    reason: str
    heard_at: float


class OldPeers:
    """The refused peers that are still running, by node ID."""

    def __init__(self) -> None:
        self._peers: dict[int, OldPeer] = {}

    def __iter__(self) -> Iterator[OldPeer]:
        return iter(self._peers.values())

    def add(self, card: NodeMetadata, version: str, now: float) -> OldPeer:
        """Refuse the current run of a peer."""
        address = format_address(card.address)
        reason = too_old(f"node {format_node(card.node, card.name)} at {address}", version, "newer node")
        if len(self._peers) >= PEERS_MAX:
            del self._peers[next(iter(self._peers))]
        peer = OldPeer(incarnation_of(card), card.name, address, reason, now)
        self._peers[card.node] = peer
        return peer

    def on_contact(self, incarnation: Incarnation, now: float) -> OldPeer | None:
        """Record a datagram or a handshake, and return its sender if that is refused."""
        peer = self._peers.get(incarnation.node)
        if peer is None or peer.incarnation != incarnation:
            return None
        peer.heard_at = now
        return peer

    def on_joined(self, node: int) -> None:
        """Forget a node that has restarted, perhaps with another release."""
        self._peers.pop(node, None)

    def tick(self, now: float) -> None:
        """Forget the peers that have stopped."""
        self._peers = {node: peer for node, peer in self._peers.items() if now - peer.heard_at < FORGET_S}
