"""Read-only snapshots of the state of gossip peers, and a function that compares a peer's KV cache layouts with this
node's layouts.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass

from p2pkv.gossip.mismatches import mismatches
from p2pkv.types import Layout, NodeId, format_node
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
    conflicts: tuple[str, ...]  # layout fields that keep the two from sharing a model's cache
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


def layout_conflicts(ours: Sequence[Layout], theirs: Sequence[Layout]) -> tuple[tuple[str, ...], list[str]]:
    """Compare this node's KV cache layouts with a peer's layouts for the same models. Return the sorted names of the
    layout fields that differ, and one log line for each mismatch.
    """
    found = mismatches({"here": ours, "there": theirs}) if ours != theirs else []
    lines = []
    for model, fields, _, _ in found:
        details = ", ".join(f"{name} is {other} on the peer but {own} here" for name, own, other in fields)
        lines.append(f"model {model}: {details}; the two nodes cannot share blocks")
    return tuple(sorted({name for each in found for name, _, _ in each.fields})), lines
