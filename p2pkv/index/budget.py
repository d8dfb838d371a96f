"""Divides the memory budget of the prefix index among the nodes of a cell. This module performs no I/O.

Every node advertises its *room*: the number of peers' entries that fit in its budget. Every node then derives its own
*share* of the smallest room, and announces only a sample of its blocks if it has more. See docs/algorithm.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pkv.types import Tier

ENTRY_BYTES: Final = 32
"""Memory that is planned for each index entry. A new entry takes 21 bytes, and more once its neighbors are removed
(``kEntryBytes`` in ``core/prefix_index.hpp``).
"""
SHARE_MAX: Final = 1 << 22
"""Maximum number of entries that a node announces. Peers reject a larger set (``core/gossip.hpp`` in
:mod:`p2pkv.gossip`).
"""
SHARE_MIN: Final = 64
"""Minimum number of entries that a node may announce, so that no budget hides a node."""
FILL: Final = 0.9
"""Fraction of its share that a node fills when it changes its sampling. The rest delays the next change."""
REFINE_RATIO: Final = 1.2
"""Factor by which a node must be able to lower its stride before it does so, because that scans all its entries."""
EXACT_MEMORY_SHARE: Final = 0.25
"""Fraction of its share that a sampling node may spend on announcing every block in HBM and DRAM."""
ROOM_STEPS: Final = 64
"""Number of steps in which a node's own entries reduce its room. Each step makes all peers fetch its metadata."""


class Sampling(NamedTuple):
    """The subset of its blocks that a node announces: on average one key in ``stride``.

    The stride always applies to disk and shared storage. It applies to HBM and DRAM only if ``memory`` is true.
    """

    stride: float = 1.0
    memory: bool = False

    @property
    def fastest_tier(self) -> Tier:
        """The fastest tier to which the stride applies."""
        return Tier.HBM if self.memory else Tier.SSD

    def stride_of(self, tier: int) -> float:
        """Return the stride that applies to a tier."""
        return self.stride if tier >= self.fastest_tier else 1.0

    def at_least(self, other: Sampling) -> Sampling:
        """Return the sampling that selects only the keys that both this one and ``other`` select."""
        return Sampling(max(self.stride, other.stride), self.memory or other.memory)

    def describe(self) -> str:
        """Return the selected blocks in words, for log lines and findings."""
        return f"1 in {self.stride:.3g} of its blocks" + ("" if self.memory else " on disk and in shared storage")


EXACT: Final = Sampling()


class PeerUsage(NamedTuple):
    """A peer's part in the budget: its entries in the local index, its room, and whether it samples.

    ``room`` is 0 until the peer's metadata has arrived.
    """

    entries: int
    room: int
    samples: bool


def room(budget_bytes: int, own_entries: int) -> int:
    """Return the number of peers' entries that fit in a budget beside a node's own, which count for at most half."""
    total = budget_bytes // ENTRY_BYTES
    step = max(1, total // ROOM_STEPS)
    return total - min(total // 2, (own_entries // step + 1) * step)


def fair_share(own_room: int, peers: Sequence[PeerUsage]) -> int:
    """Return the number of entries that this node may announce: its max-min fair share of the cell's smallest room.

    Peers that need less than an equal share leave the rest to the others.
    """
    left = min([own_room, *(peer.room for peer in peers if peer.room)])
    nodes = 1 + sum(peer.room > 0 for peer in peers)
    for entries in sorted(peer.entries for peer in peers if peer.room and not peer.samples):
        if entries * nodes > left:
            break
        left, nodes = left - entries, nodes - 1
    return min(SHARE_MAX, max(SHARE_MIN, left // nodes))


def choose_sampling(by_tier: Sequence[float], share: int) -> Sampling:
    """Return the finest sampling that fills at most :data:`FILL` of a share.

    ``by_tier`` has the node's numbers of blocks in HBM, DRAM, SSD and SHARED.
    """
    target, total, memory = FILL * share, sum(by_tier), sum(by_tier[: Tier.DRAM])
    if total <= target:
        return EXACT
    if memory <= EXACT_MEMORY_SHARE * share:
        return Sampling((total - memory) / (target - memory))
    return Sampling(total / target, memory=True)


def finer_sampling(current: Sampling, by_tier: Sequence[int], share: int) -> Sampling:
    """Return the sampling to which a node should change because its blocks fit better now, or ``current``."""
    best = choose_sampling(by_tier, share)
    memory_fits = current.memory and sum(by_tier[: Tier.DRAM]) * REFINE_RATIO <= EXACT_MEMORY_SHARE * share
    return best if best == EXACT or memory_fits or best.stride * REFINE_RATIO <= current.stride else current
