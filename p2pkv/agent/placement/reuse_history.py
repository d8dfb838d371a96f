"""Remembers which blocks have been reused, beyond the reads that the arena counts. This module performs no I/O."""

from __future__ import annotations

from typing import Final

from p2pkv.index.chain import Chain
from p2pkv.index.hashing import pack_keys
from p2pkv.index.key_map import RecentKeys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.ranges import Ranges
from p2pkv.types import Tier

GENERATION_KEYS: Final = 1_000_000
"""Number of keys in each of the two generations of a :class:`RecentBlocks`, at about 17 bytes each."""
GENERATION_PROMPTS: Final = 1 << 16


class RecentBlocks:
    """A set of packed index keys in two generations. The older one is discarded when the newer one is full."""

    def __init__(self) -> None:
        self._keys = PrefixIndex(max_nodes=2)
        self._generation = 0

    def add(self, keys: bytes) -> None:
        """Add keys to the newer generation."""
        if self._keys.count(self._generation) >= GENERATION_KEYS:
            self._generation = 1 - self._generation
            self._keys.remove_node(self._generation)
        self._keys.apply(self._generation, keys, Tier.DRAM)

    def among(self, keys: bytes) -> Ranges:
        """Return the indices of the keys that are in the set."""
        return Ranges.where(self._keys.contains_any(keys))


class ReuseHistory:
    """What became of recent blocks, and which prompts were continued. Not thread-safe.

    A request *continues* a prompt if it is the first whose hit ends where it does. Its new blocks then count as reused
    too. The hits of requests that share only a system prompt all end at the same block.

    Attributes:
        evicted: the blocks that have left every tier of this node. They count as reused if they are stored again.
    """

    def __init__(self, index: PrefixIndex) -> None:
        self._index = index
        self.evicted = RecentBlocks()
        self._marked = RecentBlocks()
        self._hit_ends = RecentKeys[bool](GENERATION_PROMPTS)
        self._continued_ends = RecentKeys[bool](GENERATION_PROMPTS)

    def reused(self, keys: bytes) -> Ranges:
        """Return the indices of the blocks that count as reused."""
        return self._marked.among(keys) | self.evicted.among(keys)

    def marked(self, keys: bytes) -> Ranges:
        """Return the indices of the blocks that had a hit, or that continue a prompt."""
        return self._marked.among(keys)

    def mark(self, blocks: Chain) -> Chain:
        """Count blocks as reused, and return those that were not marked yet. They need not be stored."""
        new = blocks.pick(Ranges.span(0, len(blocks)) - self._marked.among(blocks.keys))
        self._marked.add(new.keys)
        return new

    def on_lookup(self, prompt: Chain, missed_end: int | None = None) -> Chain:
        """Mark the hit of a request, or all its blocks if it continues a prompt. Return the newly marked blocks.

        ``missed_end`` is the position after the request's earlier batches, if one of them missed. The request may have
        stored them since, which is no reuse.
        """
        if missed_end is not None:
            earlier_batches = prompt[: missed_end - prompt.first]
            if not self._marked.among(earlier_batches[-1:].keys):
                return prompt[:0]
        stored_before = Ranges.where(self._index.contains_any(prompt.keys)) | self.evicted.among(prompt.keys)
        if not stored_before:
            return prompt[:0]
        hit = stored_before.stop
        hit_end = prompt[hit - 1 : hit].keys
        is_first = 0 in self._hit_ends.has(hit_end)
        is_later_batch = bool(self._marked.among(prompt[hit : hit + 1].keys))
        if hit < len(prompt):
            self._hit_ends.assign(hit_end, True)
        if not is_first and not is_later_batch:
            return self.mark(prompt[:hit])
        self._continued_ends.assign(prompt[-1:].keys, True)
        return self.mark(prompt)

    def on_store(self, blocks: Chain) -> None:
        """Mark new blocks that extend a continued prompt beyond its lookup, such as those of the answer."""
        if blocks.predecessor is None:
            return
        predecessor = pack_keys([blocks.predecessor])
        includes_end = 1 in self._continued_ends.has(blocks.keys)
        is_shared_prefix = 1 in self._hit_ends.has(predecessor + blocks.keys)
        follows_end = 1 in self._continued_ends.has(predecessor) and not is_shared_prefix
        if includes_end or follows_end:
            self._continued_ends.assign(blocks[-1:].keys, True)
            self.mark(blocks)

    def missing_in_cell(self, keys: bytes) -> Ranges:
        """Return the indices of those blocks of a prompt that no node or tier has, as far as this node can tell."""
        announced = self._index.contains_any(keys)
        if not self._index.sampled_nodes:
            return Ranges.where(announced, 0)
        # A peer may have blocks that it does not announce, and an announced one stands for those before it.
        return self.evicted.among(keys) - Ranges.span(0, announced.rfind(1) + 1)
