"""Remembers which blocks have been reused, beyond the reads that the arena counts. This module performs no I/O."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from p2pkv.index.chain import Chain
from p2pkv.index.hashing import pack_keys
from p2pkv.index.key_map import RecentKeys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.index.recent_blocks import RecentBlocks
from p2pkv.ranges import Ranges

GENERATION_PROMPTS: Final = 1 << 16
NEW_S: Final = 120.0
"""Time in seconds for which a block is new at least. A batch job's next question may wait for an answer of minutes."""


class NewBlocks:
    """The blocks that were computed so recently that their reuse shows no need for a lower tier.

    A block is new until once or twice :data:`NEW_S` have passed, or once or twice the arena's size has followed it.

    Args:
        block_bytes: returns the size of a namespace's blocks.
        clock: returns the time in seconds. Without it, blocks do not age.
    """

    def __init__(
        self,
        arena_bytes: float = math.inf,
        block_bytes: Callable[[int], int] = lambda namespace: 0,
        clock: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._arena_bytes = arena_bytes
        self._block_bytes = block_bytes
        self._clock = clock
        self._blocks = RecentBlocks()
        self._generation_bytes = 0
        self._generation_began_at = clock()

    def add(self, blocks: Chain) -> None:
        """Record blocks that an engine computes."""
        if self._generation_bytes >= self._arena_bytes:
            self._begin_generation()
        added = blocks.pick(Ranges.span(0, len(blocks)) - self.among(blocks.keys))
        self._blocks.add(added.keys)
        self._generation_bytes += len(added) * self._block_bytes(blocks.namespace)

    def among(self, keys: bytes) -> Ranges:
        """Return the indices of the new blocks."""
        generations_due = int((self._clock() - self._generation_began_at) // NEW_S)
        for _ in range(min(2, generations_due)):
            self._begin_generation()
        return self._blocks.among(keys)

    def _begin_generation(self) -> None:
        self._blocks.begin_generation()
        self._generation_bytes = 0
        self._generation_began_at = self._clock()


class ReuseHistory:
    """What became of recent blocks, and which prompts were continued. Not thread-safe.

    A request *continues* a prompt if it is the first whose hit ends where it does. Its new blocks then count as reused
    too. The hits of requests that share only a system prompt all end at the same block.

    A reuse is *confirmed* if the block was no longer new, or was read from disk, or continues a confirmed prompt.

    Attributes:
        evicted: the blocks that have left every tier of this node. They count as reused if they are stored again.
    """

    def __init__(self, index: PrefixIndex, new: NewBlocks | None = None) -> None:
        self._index = index
        self._new = new or NewBlocks()
        self.evicted = RecentBlocks()
        self._marked = RecentBlocks()
        self._confirmed = RecentBlocks()
        self._hit_ends = RecentKeys[bool](GENERATION_PROMPTS)
        self._continued_ends = RecentKeys[bool](GENERATION_PROMPTS)

    def reused(self, keys: bytes) -> Ranges:
        """Return the indices of the blocks that count as reused."""
        return self._marked.among(keys) | self.evicted.among(keys)

    def marked(self, keys: bytes) -> Ranges:
        """Return the indices of the blocks that had a hit, or that continue a prompt."""
        return self._marked.among(keys)

    def confirmed(self, keys: bytes) -> Ranges:
        """Return the indices of those marked blocks whose reuse is confirmed."""
        return self._confirmed.among(keys)

    def mark(self, blocks: Chain, confirmed_blocks: int = 0) -> Chain:
        """Count blocks as reused, and confirm that for the first ones. They need not be stored.

        Returns the blocks for which either is a change.
        """
        unmarked = Ranges.span(0, len(blocks)) - self._marked.among(blocks.keys)
        unconfirmed = Ranges.span(0, confirmed_blocks) - self._confirmed.among(blocks[:confirmed_blocks].keys)
        self._marked.add(blocks.pick(unmarked).keys)
        self._confirmed.add(blocks.pick(unconfirmed).keys)
        return blocks.pick(unmarked | unconfirmed)

    def on_hit(self, blocks: Chain, hit: int) -> Chain:
        """Mark a prompt's first ``hit`` blocks, which a request has found, and those with which it continues them.

        Returns the result of :meth:`mark`.
        """
        hit_keys = blocks[:hit].keys
        too_new = self._new.among(hit_keys) - self._confirmed.among(hit_keys)
        return self.mark(blocks, too_new.start if too_new else len(blocks))

    def on_lookup(self, prompt: Chain, missed_end: int | None = None) -> Chain:
        """Mark the hit of a request, or all its blocks if it continues a prompt. See :meth:`mark` for the result.

        ``missed_end`` is the position after the request's earlier batches, if one of them missed. The request may have
        stored them since, which is no reuse.
        """
        stored_before = Ranges.where(self._index.contains_any(prompt.keys)) | self.evicted.among(prompt.keys)
        hit = stored_before.stop if stored_before else 0
        self._new.add(prompt[hit:])
        if missed_end is not None:
            earlier_batches = prompt[: missed_end - prompt.first]
            if not self._marked.among(earlier_batches[-1:].keys):
                return prompt[:0]
        if not hit:
            return prompt[:0]
        hit_end = prompt[hit - 1 : hit].keys
        is_first = 0 in self._hit_ends.has(hit_end)
        is_later_batch = bool(self._marked.among(prompt[hit : hit + 1].keys))
        if hit < len(prompt):
            self._hit_ends.assign(hit_end, True)
        if not is_first and not is_later_batch:
            return self.on_hit(prompt[:hit], hit)
        self._continued_ends.assign(prompt[-1:].keys, True)
        return self.on_hit(prompt, hit)

    def on_store(self, blocks: Chain) -> None:
        """Mark new blocks that extend a continued prompt beyond its lookup, such as those of the answer."""
        if blocks.predecessor is None:
            return
        predecessor = pack_keys([blocks.predecessor])
        included_ends = blocks.select(self._continued_ends.has(blocks.keys))
        is_shared_prefix = 1 in self._hit_ends.has(predecessor + blocks.keys)
        follows_end = 1 in self._continued_ends.has(predecessor) and not is_shared_prefix
        if included_ends or follows_end:
            is_confirmed = bool(self.confirmed(included_ends[-1:].keys or predecessor))
            self._continued_ends.assign(blocks[-1:].keys, True)
            self.mark(blocks, len(blocks) if is_confirmed else 0)

    def missing_in_cell(self, keys: bytes) -> Ranges:
        """Return the indices of those blocks of a prompt that no node or tier has, as far as this node can tell."""
        announced = self._index.contains_any(keys)
        if not self._index.sampled_nodes:
            return Ranges.where(announced, 0)
        # A peer may have blocks that it does not announce, and an announced one stands for those before it.
        return self.evicted.among(keys) - Ranges.span(0, announced.rfind(1) + 1)
