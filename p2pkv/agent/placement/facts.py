"""What placement must know about a node's engines, peers and lower tiers. No method performs I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
from p2pkv.wire.pages import AttachPool


class PagePool(Protocol):
    """The GPU pages of one engine."""

    number: int
    spec: AttachPool

    @property
    def blocks(self) -> int:
        """The number of pages that hold a block."""
        ...

    def holding(self, namespace: int, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Return those of the blocks that are in these pages."""
        ...


class PeerFacts(Protocol):
    """The other nodes of the pool, according to this node's index."""

    def holders(self, keys: bytes, *, infer: bool = False) -> list[tuple[int, int]]:
        """Return (node, depth) for the peers that have a prompt's first blocks in memory, deepest first.

        With ``infer``, a block that a peer announces as part of a sample also stands for those before it.
        """
        ...

    def cached(self, chain: Chain) -> bytes:
        """Return a byte per block: 1 if any node has it, including this one."""
        ...

    def has_left(self, blocks: Chain) -> bool:
        """Return whether the first of some blocks of a prompt was in the cell, and is gone."""
        ...

    def announce_all(self) -> bool:
        """Return whether the index has all blocks of all peers, and not only a sample."""
        ...

    def supports(self, node: int, feature: str) -> bool:
        """Return whether a peer advertises a feature."""
        ...


class LowerTierFacts(Protocol):
    """This node's disk tier and shared storage."""

    def __bool__(self) -> bool:
        """Return whether the node has either."""
        ...

    @property
    def is_node_busy(self) -> bool:
        """Whether the node has a disk tier, and its engines have looked up a prompt recently."""
        ...

    def on_disk(self, blocks: Chain) -> Ranges:
        """Return the indices of the blocks that this node's disk has."""
        ...

    def written(self, blocks: Chain) -> Ranges:
        """Return the indices of the blocks that need no further write to outlast a crash.

        Those are in a lower tier of this node or on a disk of its pool, and in each tier with the policy ``through``.
        The disk counts as having the superseded checkpoints, which it would never write.
        """
        ...

    def keeps_beginning(self, prompt: Chain) -> bool:
        """Return whether a tier has a prompt's first blocks, or will write them."""
        ...

    def on_reused(self, blocks: Chain) -> None:
        """Mark the disk's copies of reused blocks as used, and offer it the others."""
        ...

    def can_copy_pages(self, namespace: int) -> bool:
        """Return whether a tier is written at all, and can afford copies of blocks that are still in memory."""
        ...

    def disk_keeps_everything(self, namespace: int) -> bool:
        """Return whether all of a namespace's blocks can be expected to outlast their eviction on the disk."""
        ...

    def postponed(self, blocks: Chain) -> Ranges:
        """Return the indices of the blocks that a peer still keeps, and of whose disk copies it has yet to tell."""
        ...

    def postpone_writes(self, prompt: Chain) -> None:
        """Write no block of a prompt that peers keep, until they have said which ones their disks have."""
        ...

    def resume_writes(self, prompt: Chain, on_peer_disks: Ranges) -> None:
        """End that wait, given the same object and the indices that the peers have confirmed."""
        ...
