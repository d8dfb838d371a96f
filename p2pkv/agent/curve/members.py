"""Derives from the cell's membership who simulates, and how lookups are sampled. This module performs no I/O."""

from __future__ import annotations

import heapq
from typing import Final, NamedTuple

from p2pkv.gossip.views import PeerView
from p2pkv.wire.curve import FEATURE

SIMULATORS: Final = 2
"""Number of nodes that run the same simulation, so that the curve survives the restart of one."""
SAMPLED_BLOCKS: Final = 1 << 15
"""Number of sampled blocks that would fill the cell's memory."""
BATCHES_PER_S: Final = 100
"""Maximum rate at which a simulator receives regular batches from the whole cell."""
CELL_BYTES_MAX: Final = 1 << 60


class CellSize(NamedTuple):
    """The memory and number of the live agents that take part.

    ``capacity_bytes`` counts the arenas, and ``added_hbm_bytes`` the GPU pages that add to them when memory is short.
    """

    capacity_bytes: int
    nodes: int = 1
    added_hbm_bytes: int = 0

    @property
    def total_bytes(self) -> int:
        """The memory that can hold distinct blocks."""
        return self.capacity_bytes + self.added_hbm_bytes

    @property
    def stride_bytes(self) -> int:
        """The number of bytes in which agents sample one block."""
        # Agents of 1.3.0 and earlier know only the arenas, and would refuse a sparser sample.
        return max(1, self.capacity_bytes // SAMPLED_BLOCKS)

    @property
    def simulated_stride_bytes(self) -> int:
        """The stride that bounds the simulated caches, however small the arenas are beside the GPUs."""
        return max(1, self.total_bytes // SAMPLED_BLOCKS)

    @property
    def interval_s(self) -> int:
        """The time between two batches of an agent."""
        return -(-self.nodes // BATCHES_PER_S)


class Members:
    """The live agents of the cell, this one included.

    Attributes:
        simulators: the nodes that simulate. They have the lowest IDs, so a join or a departure replaces at most one.
    """

    def __init__(self, node: int, arena_bytes: int) -> None:
        self._node = node
        self._arenas = {node: arena_bytes}
        self._added_hbm: dict[int, int] = {}
        self.size = CellSize(arena_bytes)
        self.simulators = [node]

    def on_peer_change(self, peer: PeerView) -> None:
        """Add, update or remove a peer."""
        node = int(peer.node)
        self._arenas.pop(node, None)
        self._added_hbm.pop(node, None)
        if peer.alive and FEATURE in peer.card.features:
            self._arenas[node] = peer.card.arena_bytes
            self._added_hbm[node] = peer.card.added_hbm_bytes
        self._update_size()
        self.simulators = heapq.nsmallest(SIMULATORS, self._arenas)

    def set_own_hbm(self, added_bytes: int) -> None:
        """Set the size of this node's GPU pages that add to its arena."""
        self._added_hbm[self._node] = added_bytes
        self._update_size()

    def _update_size(self) -> None:
        self.size = CellSize(
            capacity_bytes=min(CELL_BYTES_MAX, sum(self._arenas.values())),
            nodes=len(self._arenas),
            added_hbm_bytes=min(CELL_BYTES_MAX, sum(self._added_hbm.values())),
        )
