"""Remembers which block follows which, in recent prompts and in the arena. Performs no I/O."""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import Final

from p2pkv.index.chain import Chain
from p2pkv.index.growing_prompt import GrowingPrompt, StoreBatch
from p2pkv.index.prompt_ranges import RECENT_BLOCKS, HeldBlocks, PromptRanges
from p2pkv.index.siblings import siblings_of
from p2pkv.wire.limits import KEYS_MAX

PROMPTS_MAX: Final = 4_096
RANGES_MAX: Final = 64
"""Number of ranges of one prompt beyond which they are merged, so that finding the prompt's start stays cheap."""


class PromptOrder:
    """The node's record of block order, from which every tier learns what precedes a block. Not thread-safe.

    A prompt is kept as the ranges by which it grew, so recording a turn takes time only for its new blocks. The order
    affects eviction alone: a wrong or forgotten position can cost hits, and nothing else.

    Args:
        store: the arena, whose blocks are never forgotten.
        recent_blocks: the number of the latest blocks that are remembered wherever they are.
    """

    def __init__(self, store: HeldBlocks | None = None, recent_blocks: int = RECENT_BLOCKS) -> None:
        self._store = store
        self._recent_blocks = recent_blocks
        self._ranges = PromptRanges(store, recent_blocks)
        self._end_max = 0  # of all ranges so far
        self._looked_up: OrderedDict[int, None] = OrderedDict()  # the first block of each recent prompt
        self._growing: OrderedDict[int, GrowingPrompt] = OrderedDict()  # recently stored prompts, by their last block
        self._growing_blocks = 0

    def __contains__(self, key: int) -> bool:
        return self._range_with(key) is not None

    def runs(self, keys: bytes) -> list[tuple[range, Chain | None]]:
        """Return the indices of each run of index keys that were recorded in one range, and that range or None."""
        return self._ranges.by_key.runs(keys)

    def record(self, prompt: Chain) -> None:
        """Record a lookup of a prompt, or its next batch. This corrects the positions that stores have implied."""
        known = bisect_left(range(len(prompt)), True, key=lambda at: not self.agrees(prompt, at))
        known = (self._ranges.by_key.has(prompt.unpacked[:known]) + b"\0").index(0)  # some may have been forgotten
        last_range = self._range_with(prompt.unpacked[known - 1]) if known else None
        if last_range is not None:
            self._ranges.refresh(last_range)
        self._add(prompt[known:])
        if prompt and not prompt.first:
            key = prompt.unpacked[0]
            self._looked_up[key] = None
            self._looked_up.move_to_end(key)
        if len(self._looked_up) > PROMPTS_MAX:
            self._looked_up.popitem(last=False)

    def record_window(self, blocks: Chain) -> None:
        """Record a lookup without its prompt's beginning, if it names blocks that no sibling's lookup names."""
        siblings = siblings_of(blocks.namespace, [] if self._store is None else self._store.layouts())
        block_tokens = siblings.lane_of(blocks.namespace).block_tokens
        if all(block_tokens % lead.block_tokens for lead in siblings.leads.values()):
            self.extend(blocks)

    def was_looked_up(self, prompt: Chain) -> bool:
        """Return whether a recent lookup began with the first block of a non-empty chain."""
        return prompt.unpacked[0] in self._looked_up

    def reaches_beyond(self, keys: bytes, blocks: int) -> bool:
        """Return whether any of the keys was recorded in a range that ends after a prompt's first ``blocks`` blocks."""
        return self._end_max > blocks and any(known is not None and known.end > blocks for _, known in self.runs(keys))

    def agrees(self, chain: Chain, at: int) -> bool:
        """Return whether the block at an index of a chain is recorded at the position that the chain gives it."""
        key = chain.unpacked[at]
        position = chain.first + at
        known = self._range_with(key)
        if known is None or not known.first <= position < known.end:
            return False
        return known.unpacked[position - known.first] == key

    def record_store(self, blocks: Chain, before: Sequence[bytes]) -> StoreBatch:
        """Record a store, given any hashes that directly precede it, and return it as a batch of its prompt.

        If it continues an earlier store, this takes amortized time only for its own blocks.
        """
        if not blocks:
            return StoreBatch.of(blocks)
        if (prompt := self._take_continued(blocks, before)) is None:
            known = self.complete(Chain.join([Chain.of(blocks.namespace, before), blocks]) if before else blocks)
            self.extend(known)
            batch = StoreBatch.of(known, len(known) - len(blocks))
        else:
            batch = prompt.append(blocks)
            self.extend(batch.blocks)
            if prompt.batches > max(RANGES_MAX, len(prompt) // RANGES_MAX):  # merge the ranges, here and in the record
                prompt.batches = 0
                self.complete(prompt.joined()[-1:])
        self._take_growing(key := blocks.unpacked[-1])
        self._growing[key] = batch.prompt
        self._growing_blocks += len(batch.prompt)
        while len(self._growing) > PROMPTS_MAX or self._growing_blocks > self._recent_blocks:
            self._take_growing(next(iter(self._growing)))
        return batch

    def _take_continued(self, blocks: Chain, before: Sequence[bytes]) -> GrowingPrompt | None:
        """Remove and return the recently stored prompt that ends directly before the blocks, if there is one."""
        key: int | None = None
        if before:
            key = Chain.of(blocks.namespace, before[-1:]).unpacked[0]
        elif (known := self._range_with(first := blocks.unpacked[0])) is not None:
            key = known.unpacked[at - 1] if (at := known.index(first)) else known.predecessor
        prompt = None if key is None else self._take_growing(key)
        if prompt is None or prompt.head.namespace != blocks.namespace:  # index keys can collide
            return None
        # A lookup or this request may know more of the prompt's beginning.
        return prompt if len(before) <= len(prompt) <= 2 * KEYS_MAX and self.agrees(prompt.last, 0) else None

    def _take_growing(self, key: int) -> GrowingPrompt | None:
        if (prompt := self._growing.pop(key, None)) is not None:
            self._growing_blocks -= len(prompt)
        return prompt

    def _range_with(self, key: int) -> Chain | None:
        return self._ranges.by_key.get(key)

    def extend(self, prompt: Chain) -> None:
        """Record the unknown blocks at the end of a store. Known ones stay, because a store may mix several prompts."""
        start = self._ranges.by_key.has(prompt.keys).rfind(1) + 1
        self._add(prompt[start:])

    def complete(self, chain: Chain) -> Chain:
        """Return a chain with the known blocks before it. The result starts after position 0 if some are forgotten."""
        ranges = list(self.ranges_to(chain.unpacked[0]))[::-1] if chain else []
        # Index keys can collide, and callers store and look up blocks under the result's namespace and hashes.
        if {each.namespace for each in ranges} != {chain.namespace} or ranges[-1].hashes[-1] != chain.hashes[0]:
            return chain
        if len(ranges) > RANGES_MAX:
            self._add(Chain.join(ranges))
        return Chain.join([*ranges, chain[1:]])

    def blocks_to(self, key: int) -> int:
        """Return the length of the prompt that ends with a block, or 0 if the block is unknown."""
        known = self._range_with(key)
        return 0 if known is None else known.first + known.index(key) + 1

    def ranges_to(self, key: int | None, blocks_max: int = KEYS_MAX) -> Iterator[Chain]:
        """Yield the ranges of the prompt that ends with a block, the last range first, up to ``blocks_max``."""
        visited: set[Chain] = set()  # keys that do not depend on their prefix can form a cycle
        left = blocks_max
        while left and key is not None:
            known = self._range_with(key)
            if known is None or known in visited:
                return
            visited.add(known)
            end = known.index(key) + 1
            blocks = known[max(0, end - left) : end]
            yield blocks
            key = known.predecessor
            left -= len(blocks)

    def _add(self, blocks: Chain) -> None:
        if blocks:
            self._ranges.add(blocks)
            self._end_max = max(self._end_max, blocks.end)
