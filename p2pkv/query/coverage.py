"""Computes the prefix of a prompt that is usable across all KV cache groups and shards: in the whole cell, on one node,
or on the nodes of one replica. This module performs no I/O.

Nodes are identified by their slot in the prefix index, and layouts by their position in ``PromptKeys.groups``.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import reduce
from operator import or_
from typing import Final

from p2pkv.index.hashing import KEY_BYTES
from p2pkv.index.prefix import PrefixIndex, is_inferable
from p2pkv.query.kv_groups import PromptKeys, UnitView, leading, needed, needed_range, usable_tokens
from p2pkv.query.shards import served_shards, shard_positions
from p2pkv.query.units import unit_presence, unit_tiers
from p2pkv.types import Layout, Tier

ByTier = tuple[int, int, int, int]
Held = tuple[int, ByTier]
"""A pair of the number of leading prompt blocks that a node holds and the number of those blocks in each storage tier.

Pairs compare by total block count first, and then by the number of blocks in faster tiers.
"""
NOT_HELD: Final[Held] = (0, (0, 0, 0, 0))
NO_SLOT: Final = -1
"""Stands for a node that has no block of the prompt."""

_LOCAL_BITS: Final = bytes(b"01"[tier in (Tier.HBM, Tier.DRAM, Tier.SSD)] for tier in range(256))
"""Translates a tier to the binary digit 1 if it is on the node itself, and to 0 otherwise."""


class Coverage:
    """The blocks of one prompt that the nodes hold, in all layouts of one cache. Not thread-safe.

    Attributes:
        tokens: the length of the usable prefix that all nodes and shared storage hold together.
        anywhere: for each layout, the bitmap of the blocks that any node or shared storage holds.
        shards: for each shard, the positions of its layouts.
    """

    def __init__(self, index: PrefixIndex, prompt: PromptKeys) -> None:
        self._index, self._groups, self._keys = index, prompt.groups, prompt.keys
        self._block_tokens = prompt.lead[0].block_tokens
        self._infers = [bool(index.sampled_nodes) and is_inferable(each) for each in prompt.groups]
        self._present = [self._presence(at) for at in range(len(prompt.keys))]
        self.shards = shard_positions(prompt.groups)
        # Layouts of one shape need the same blocks, so their bitmaps are intersected and searched once.
        shapes = {(each.block_tokens, each.window_tokens): each for each in prompt.groups}
        self._shapes = list(shapes.values())
        self._shape_at = [list(shapes).index((each.block_tokens, each.window_tokens)) for each in prompt.groups]
        self.anywhere = [reduce(or_, present.values(), 0) for present in self._present]
        self._by_shape = [-1] * len(shapes)
        for shape, blocks in zip(self._shape_at, self.anywhere, strict=True):
            self._by_shape[shape] &= blocks
        self.tokens = usable_tokens(self._shapes, self._by_shape, prompt.limit_tokens)
        self._usable: dict[tuple[int, ...], int] = {}
        self._leads = {shard[leading([self._groups[at] for at in shard])] for shard in self.shards if shard}

    def holders(self, shard: int) -> set[int]:
        """Return the nodes that have a block of the prompt in every layout of a shard."""
        slots = [set(self._present[at]) for at in self.shards[shard]]
        return set.intersection(*slots) if slots and self.tokens else set()

    def by_node(self) -> dict[int, Held]:
        """Return the longest prefix of which each node holds a whole shard, while the cell has all other shards."""
        found: dict[int, Held] = {}
        for shard in range(len(self.shards)):
            for slot in self.holders(shard):
                if (held := self.held([(shard, slot)])) > found.get(slot, NOT_HELD):
                    found[slot] = held
        return found

    def held(self, placement: Sequence[tuple[int, int]]) -> Held:
        """Return the usable prefix for which each (shard, node) pair is local. Other shards may be anywhere.

        The tiers are those of the slowest shard.
        """
        places = [(at, slot) for shard, slot in placement for at in self.shards[shard]]
        while depth := (tokens := self._local_tokens(places)) // self._block_tokens:
            by_shard = []
            for at, slot in places:
                tiers = self._tiers(at, slot, needed_range(self._groups[at], tokens))
                if Tier.SHARED in tiers:  # rare: only one node publishes the blocks in shared storage
                    self._present[at][slot] = self._local(at, slot)
                    break
                if at in self._leads:
                    by_shard.append(self._by_tier(self._groups[at], tiers, depth))
            else:
                return depth, min(by_shard, default=(0, depth, 0, 0))
        return NOT_HELD

    def served_by(self, slot: int, opened: Iterable[Layout]) -> list[int]:
        """Return the positions of the layouts that engines load through a node, given the node's layouts."""
        shards = served_shards(self._groups, self.shards, opened, lambda at: bool(self._local(at, slot)))
        return sorted({at for shard in shards for at in self.shards[shard]})

    def lacking(self, slot: int, positions: Iterable[int], skipped_blocks: int = 0) -> tuple[int, int]:
        """Return the number of blocks and bytes of some layouts that a node must fetch to hold the cell's prefix.

        The first ``skipped_blocks`` blocks are not counted.
        """
        blocks = size = 0
        for at in positions:
            layout = self._groups[at]
            missing = ((needed(layout, self.tokens) & ~self._local(at, slot)) >> skipped_blocks).bit_count()
            blocks, size = blocks + missing, size + missing * layout.block_bytes
        return blocks, size

    def slots(self) -> set[int]:
        """Return the nodes that have any block of the prompt."""
        return set().union(*self._present)

    def _presence(self, at: int) -> dict[int, int]:
        layout = self._groups[at]
        if isinstance(layout, UnitView) and not layout.window_tokens:
            return unit_presence(self._index, layout, self._keys[at], infer=self._infers[at])
        return self._index.presence(self._keys[at], infer=self._infers[at])

    def _local_tokens(self, places: Iterable[tuple[int, int]]) -> int:
        held = self._by_shape.copy()
        for at, slot in places:
            held[self._shape_at[at]] &= self._present[at].get(slot, 0)
        if (key := tuple(held)) not in self._usable:  # most nodes hold the same common prefix
            self._usable[key] = usable_tokens(self._shapes, held, self.tokens)
        return self._usable[key]

    def _local(self, at: int, slot: int) -> int:
        """Return the bitmap of a node's blocks in one layout, without those that it publishes for shared storage."""
        present = self._present[at].get(slot, 0)
        if present and Tier.SHARED in (tiers := self._tiers(at, slot, range(present.bit_length()))):
            return present & int(tiers.translate(_LOCAL_BITS)[::-1], 2)
        return present

    def _tiers(self, at: int, slot: int, blocks: range) -> bytes:
        layout = self._groups[at]
        if isinstance(layout, UnitView) and not layout.window_tokens:
            tiers = unit_tiers(self._index, slot, layout, self._keys[at], blocks.stop, infer=self._infers[at])
            return tiers[blocks.start :]
        if self._infers[at]:  # the key that implies the last blocks comes after them
            return self._index.tiers(slot, self._keys[at][blocks.start * KEY_BYTES :], infer=True)[: len(blocks)]
        return self._index.tiers(slot, self._keys[at][blocks.start * KEY_BYTES : blocks.stop * KEY_BYTES])

    def _by_tier(self, layout: Layout, tiers: bytes, depth: int) -> ByTier:
        """Split a prefix of ``depth`` blocks by tier. Blocks before a window count for the window's fastest tier."""
        ssd = min(depth, tiers.count(Tier.SSD) * layout.block_tokens // self._block_tokens)
        if Tier.HBM in tiers:
            dram = min(depth - ssd, tiers.count(Tier.DRAM) * layout.block_tokens // self._block_tokens)
            return depth - dram - ssd, dram, ssd, 0
        return (0, depth - ssd, ssd, 0) if Tier.DRAM in tiers else (0, 0, depth, 0)
