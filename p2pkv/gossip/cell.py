"""This node's view of its cell (the group of nodes that share KV blocks): the node's own metadata, and the other
members that the gossip protocol knows.
"""

from __future__ import annotations

import logging
from collections import Counter
from time import monotonic
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from p2pkv.errors import RemoteProtocolError
from p2pkv.gossip.addresses import http_of, incarnation_of, parse
from p2pkv.gossip.auth.sealed import Incarnation
from p2pkv.gossip.old_peers import OldPeers
from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import NodeId, clean_node_name, format_node
from p2pkv.wire.peer import NodeMetadata, unpack_node_metadata

if TYPE_CHECKING:
    from p2pkv.gossip._gossip import Gossip

_STATES: Final = (PeerState.UNREACHABLE, PeerState.ALIVE, PeerState.LEFT)

log = logging.getLogger("p2pkv.gossip")


class Member(NamedTuple):
    """One node's entry in the gossip protocol's table of cluster members."""

    node: int
    epoch: int
    instance: int
    slot: int
    state: int
    heard_at: float
    address: str
    card: bytes  # packed node metadata; empty until it is received
    card_number: int
    seq: int
    rtt_s: float  # shortest HELLO round trip; -1 if unknown

    @property
    def incarnation(self) -> Incarnation:
        """The node id, epoch and instance number that identify the current run of this cluster member's process."""
        return Incarnation(self.node, self.epoch, self.instance)


class Cell:
    """The members of the cell, looked up by node id. Use only on the event loop's thread.

    Args:
        name: the cell's name. Nodes of other cells are rejected.
        card: this node's metadata.
    """

    def __init__(
        self, name: str, card: NodeMetadata, core: Gossip, index: PrefixIndex, members_max: int, counters: Counter[str]
    ) -> None:
        self.name = name
        self.card = card
        self.leaving = False
        self.old_peers = OldPeers()
        self._core = core
        self._index = index
        self._members_max = members_max
        self._counters = counters
        self._cards: dict[int, tuple[tuple[int, int, str], NodeMetadata]] = {}
        """Cache of decoded node metadata, by node id. Each entry is valid only for the (instance, metadata version,
        address) stored with it.
        """

    @property
    def incarnation(self) -> Incarnation:
        """The node id, epoch and instance number that identify the current run of this node's process."""
        return incarnation_of(self.card)

    @property
    def full(self) -> bool:
        """Whether the number of live members has reached ``peer.members_max``."""
        return self._core.alive >= self._members_max

    def label(self, node: int) -> str:
        """Return a node's name and ID for log lines, or only its ID if its name is unknown."""
        card = self.card if node == self.card.node else self.card_of(node)
        if card is None and node in self._cards:  # just removed from the member table
            _, card = self._cards[node]
        return format_node(node, card.name if card is not None else "")

    def member(self, node: int) -> Member | None:
        """Return a node's row in the member table, or None if the node is not a member."""
        member = self._core.member(node)
        return Member(*member) if member is not None else None

    def incarnation_of(self, node: int) -> Incarnation | None:
        """Return the node id, epoch and instance number that identify the current run of a cluster member, or None if
        the node is not a member.
        """
        member = self.member(node)
        return member.incarnation if member is not None else None

    def is_taken(self, claimed: Incarnation) -> bool:
        """Return whether the node id in ``claimed`` is already in use by a different live process.

        That process is either this agent, or a live cluster member whose epoch is greater than or equal to
        ``claimed.epoch``.
        """
        if claimed.node == self.card.node:
            return claimed != self.incarnation
        member = self.member(claimed.node)
        if member is None or _STATES[member.state] is not PeerState.ALIVE:
            return False
        return member.incarnation != claimed and member.epoch >= claimed.epoch

    def knows(self, node: int) -> bool:
        """Return whether a node id belongs to a member or to this node."""
        return node == self.card.node or self._core.slot_of(node) != 0

    def member_at(self, address: str) -> Member | None:
        """Return the cell member at a network address, or None if there is no such member.

        If a node restarts with a new node id, two members have that address, and the most recently seen member is
        returned.
        """
        matches = (member for member in map(Member._make, self._core.members()) if member.address == address)
        return max(matches, key=lambda member: member.heard_at, default=None)

    @property
    def synced(self) -> bool:
        """Whether this node has synced the block index of every known peer. If seed nodes are configured, at least one
        peer must also be alive.
        """
        joined = self._core.alive or not self._core.unmet(monotonic())
        return bool(joined) and all(peer.state is not PeerState.UNREACHABLE for peer in self.peers())

    def peers(self) -> list[PeerView]:
        """Return a snapshot of the state of every peer in the member table, in no particular order."""
        return [self._view(Member(*member)) for member in self._core.members()]

    def peer(self, node: int) -> PeerView | None:
        """Return a snapshot of one peer's state, or None if the node is not in the member table."""
        member = self.member(node)
        return self._view(member) if member is not None else None

    def card_of(self, node: int) -> NodeMetadata | None:
        """Return a member's metadata, or None if the node is not a member."""
        member = self.member(node)
        return self._card_of(member) if member is not None else None

    def forget(self, node: int) -> None:
        """Drop the cached metadata of a node that is no longer a cluster member."""
        self._cards.pop(node, None)

    def _view(self, member: Member) -> PeerView:
        card = self._card_of(member)
        return PeerView(
            node=NodeId(member.node), epoch=member.epoch, address=card.address, state=_STATES[member.state],
            age_ms=(monotonic() - member.heard_at) * 1e3, seq=member.seq, entries=self._index.count(member.slot),
            card=card, rtt_ms=member.rtt_s * 1e3 if member.rtt_s >= 0 else None,
            slot=member.slot,
        )  # fmt: skip

    def _card_of(self, member: Member) -> NodeMetadata:
        """Return a member's node metadata, with the address replaced by the address that this node observes. Until the
        member's metadata has been received, only the identity and address fields are set.
        """
        version = (member.instance, member.card_number, member.address)
        cached_version, card = self._cards.get(member.node, (None, None))
        if card is not None and cached_version == version:
            return card
        address = parse(member.address)
        card = NodeMetadata(member.node, member.epoch, address, "", "", [], [], member.instance)
        if not member.card:
            return card
        try:
            card = msgspec.structs.replace(
                unpack_node_metadata(member.card),
                node=member.node,
                epoch=member.epoch,
                address=address,
                instance=member.instance,
            )
            card = msgspec.structs.replace(card, http=http_of(card), name=clean_node_name(card.name))
        except RemoteProtocolError as error:
            self._counters["malformed"] += 1
            log.warning("peer %s sent malformed node metadata: %s", NodeId(member.node), error)
        self._cards[member.node] = version, card
        return card
