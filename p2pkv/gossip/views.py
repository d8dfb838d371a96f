"""Read-only snapshots of the state of gossip peers, and which layouts their engines use."""

from __future__ import annotations

import enum
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from p2pkv.index.key_recipe import is_recipe
from p2pkv.types import Layout, NodeId, format_node, namespace_of
from p2pkv.wire.peer import Address, NodeMetadata


class PeerState(enum.Enum):
    """A peer's membership state, as observed by this node."""

    ALIVE = "alive"  # responsive within the silence timeout, and its replicated index is verified
    UNREACHABLE = "unreachable"  # joined, but unresponsive or not synced; lookups ignore its entries
    LEFT = "left"  # announced its shutdown; its entries are removed


@dataclass(frozen=True, slots=True)
class PeerView:
    """A snapshot of one peer's state and metadata."""

    node: NodeId
    epoch: int
    address: Address
    state: PeerState
    age_ms: float | None  # since its last delta or heartbeat; None if there was none
    seq: int  # the last sequence number of its ownership log that was applied here
    entries: int  # its entries in the local index
    card: NodeMetadata
    rtt_ms: float | None
    slot: int  # in the index

    @property
    def label(self) -> str:
        """The peer's name and ID, formatted for diagnostic messages. Only the ID is included if the peer advertises no
        name.
        """
        return format_node(self.node, self.card.name)

    @property
    def samples(self) -> bool:
        """Whether the peer announces only a sample of its blocks."""
        return self.card.index_stride > 1

    @property
    def alive(self) -> bool:
        """Whether the peer is alive. Prefix lookups use only the index entries of live peers."""
        return self.state is PeerState.ALIVE


def layouts_in_use(card: NodeMetadata) -> Sequence[Layout]:
    """Return a node's layouts that running engines use."""
    idle = set(card.idle_namespaces or ())
    return [each for each in card.layouts if namespace_of(each) not in idle] if idle else card.layouts


def is_replaced(layout: Layout, in_use: Collection[Layout]) -> bool:
    """Return whether running engines serve a layout's model and tenant, but none of them with that layout."""
    return layout not in in_use and any(
        (each.model, each.tenant) == (layout.model, layout.tenant) and not is_recipe(each) for each in in_use
    )
