"""Decides which checkpoints of a conversation's earlier turns the disk evicts first. This module performs no I/O.

Once the disk has the checkpoint from which a request resumes, the prompt's earlier ones are superseded, except for
branches and a few at regular distances. The disk evicts them first, and does not write them again.

A full disk proves nothing, because disks fill with ended conversations. Checkpoints are therefore superseded only while
requests recompute more blocks because of evictions than because of missing checkpoints of earlier turns.

The arena's table of checkpoints (:mod:`.superseded`) forgets a prompt that leaves memory, so this keeps its own record.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol

from p2pkv.agent.placement.checkpoint_plan import CachedPrefix
from p2pkv.agent.placement.superseded import SPACING_FACTOR
from p2pkv.index.chain import Chain
from p2pkv.index.key_map import RecentKeys
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.index.prompt_walk import PromptWalk
from p2pkv.query.hybrid_groups import groups_of
from p2pkv.query.kv_groups import common_fields, namespace_of
from p2pkv.ranges import Ranges
from p2pkv.types import Layout

ANCHORS_MAX: Final = 1 << 16
SUPERSEDED_MAX: Final = 1 << 18
"""Numbers of keys in each of two generations. A block must be remembered only until it has left memory."""
RECENT_LOOKUPS: Final = 4_096
"""Number of lookups over which the recomputed blocks are averaged."""
MARGIN_BLOCKS: Final = 1
"""Number of attention blocks by which a hit may step back from a checkpoint, as it does with a speculative drafter."""


class CheckpointDisk(Protocol):
    """What these rules need of the disks. No method performs I/O."""

    def present(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """Return a byte per block: 1 if a disk has it."""
        ...

    def count(self, namespace: int) -> int:
        """Return the number of a namespace's blocks on the disks."""
        ...

    def evict_first(self, namespace: int, keys: Sequence[bytes], is_first: bool) -> None:
        """Evict blocks before all others, even if they are used, or return them to the normal order."""
        ...


class DiskCheckpoints:
    """Applies the rule above. Positions count the attention blocks up to a checkpoint. Not thread-safe."""

    def __init__(self, disk: CheckpointDisk, prompts: PromptOrder, layouts: Callable[[], Sequence[Layout]]) -> None:
        self._disk = disk
        self._layouts = layouts
        self._walk = PromptWalk(prompts, layouts)
        self._resumed = RecentKeys[bool](ANCHORS_MAX)  # by anchor: True for a branch
        self._reviewed = RecentKeys[bool](ANCHORS_MAX)  # the anchors whose earlier checkpoints were decided on
        self._superseded = RecentKeys[bool](SUPERSEDED_MAX)
        self._lost_to_evictions = 0.0
        self._lost_to_checkpoints = 0.0

    @property
    def _is_short(self) -> bool:
        return self._lost_to_evictions > self._lost_to_checkpoints

    def superseded(self, keys: bytes) -> Ranges:
        """Return the indices of the blocks of superseded checkpoints, given packed index keys."""
        if not self._superseded:
            return Ranges()
        return Ranges.join(run for run, is_superseded in self._superseded.runs(keys) if is_superseded)

    def on_lookup(self, prompt: Chain, cached: CachedPrefix) -> None:
        """Handle the lookup of a hybrid model's attention blocks."""
        layouts = self._layouts()
        layout = next((each for each in layouts if namespace_of(each) == prompt.namespace), None)
        if layout is None:
            return
        groups = groups_of(layout, layouts)
        windowed = [each for each in groups if each.window_tokens]
        if not windowed:
            return
        widest = max(windowed, key=lambda each: each.window_tokens)
        window_blocks = -(-widest.window_tokens // layout.block_tokens) + MARGIN_BLOCKS
        hit = cached.usable_blocks
        self._count_losses(prompt, cached)
        self._record(prompt, cached)
        # The disk may still have blocks of the model's earlier layouts, which no new prompt reaches.
        engine = {namespace_of(each): each for each in layouts if common_fields(each) == common_fields(layout)}
        engine |= {namespace_of(each): each for each in groups}  # SGLang's pools differ in those fields
        if self._superseded:
            # An edited or repeated turn loads or computes checkpoints that may have been superseded.
            for position in {hit, cached.attention_blocks, len(prompt)}:
                self._mark(engine, prompt, _window(position, window_blocks), is_superseded=False)
        if hit and self._is_short and self._is_on_disk(engine, prompt[:hit]):
            positions = self._newly_superseded(prompt[:hit], window_blocks, _spacing_blocks(layout, windowed))
            self._mark(engine, prompt, positions, is_superseded=True)
            self._reviewed.assign(prompt[hit - 1 : hit].keys, True)

    def _count_losses(self, prompt: Chain, cached: CachedPrefix) -> None:
        """Count the blocks that a request recomputes although an earlier one has resumed after them."""
        hit, attention = cached
        decay = 1 - 1 / RECENT_LOOKUPS
        self._lost_to_evictions *= decay
        self._lost_to_checkpoints *= decay
        lost_blocks = self._resumed.has(prompt[hit:].keys).rfind(1) + 1
        if hit + lost_blocks > attention:
            self._lost_to_evictions += lost_blocks
        else:
            self._lost_to_checkpoints += lost_blocks

    def _record(self, prompt: Chain, cached: CachedPrefix) -> None:
        """Remember where a request resumes, and where it leaves the cached prompts.

        The first prompt that continues from a checkpoint is no branch. The cached blocks after its hit are an answer.
        """
        hit, attention = cached
        is_first_to_continue = hit > 0 and 1 not in self._resumed.has(prompt[hit - 1 : attention].keys)
        if 0 < hit < len(prompt):
            anchor = prompt[hit - 1 : hit].keys
            self._resumed.assign(anchor, 1 in self._resumed.has(anchor))
        is_partly_evicted = 1 in self._resumed.has(prompt[attention:].keys)
        if hit < attention < len(prompt) and not (is_partly_evicted or is_first_to_continue):
            self._resumed.assign(prompt[attention - 1 : attention].keys, True)

    def _is_on_disk(self, engine: Mapping[int, Layout], prefix: Chain) -> bool:
        """Return whether a prefix's end has been written. Until then, the earlier checkpoints are the disk's last.

        A rank of which the disk has no block at all is on another host, and does not count.
        """
        local_ranks = {layout.rank for namespace, layout in engine.items() if self._disk.count(namespace)}
        local = {namespace for namespace, layout in engine.items() if layout.rank in local_ranks}
        self._walk.restart(1)
        parts = [part for walked in self._walk.prompts(prefix.namespace, prefix.hashes[-1:]) for part in walked.parts()]
        ends = [(namespace, hashes[-1:]) for namespace, hashes in parts if namespace in local]
        return bool(ends) and all(1 in self._disk.present(namespace, end) for namespace, end in ends)

    def _newly_superseded(self, prefix: Chain, window_blocks: int, spacing_blocks: int) -> Ranges:
        """Return the positions in a resumed prefix whose windowed blocks have become superseded since its last review.

        Whatever precedes the first known hit stays, because a restart forgets the branches.
        """
        resumed = [
            (index + 1, is_branch)
            for run, is_branch in self._resumed.runs(prefix.keys)
            if is_branch is not None
            for index in run
        ]
        if not resumed:
            return Ranges()
        reviewed = self._reviewed.has(prefix.keys).rfind(1) + 1
        start = max(resumed[0][0], reviewed - window_blocks)
        superseded = Ranges.span(start, max(start, len(prefix) - window_blocks))
        previous = 0
        for position, is_branch in resumed:
            begins_interval = position // spacing_blocks > previous // spacing_blocks
            if is_branch or begins_interval:
                superseded -= _window(position, window_blocks)
            previous = position
        return superseded

    def _mark(self, engine: Mapping[int, Layout], prompt: Chain, positions: Ranges, *, is_superseded: bool) -> None:
        """Mark the windowed blocks at some positions of a prompt in all ranks, or remove their marks."""
        windowed = {namespace for namespace, layout in engine.items() if layout.window_tokens}
        for run in positions.runs:
            self._walk.restart(len(run))
            for walked in self._walk.prompts(prompt.namespace, prompt.hashes[run.stop - 1 : run.stop]):
                for namespace, hashes in walked.parts():
                    if namespace in windowed:
                        self._mark_blocks(Chain.of(namespace, hashes), is_superseded=is_superseded)

    def _mark_blocks(self, blocks: Chain, *, is_superseded: bool) -> None:
        self._disk.evict_first(blocks.namespace, blocks.hashes, is_superseded)
        changed = blocks if is_superseded else blocks.pick(self.superseded(blocks.keys))
        self._superseded.assign(changed.keys, is_superseded)


def _window(position: int, window_blocks: int) -> Ranges:
    return Ranges.span(max(0, position - window_blocks), position)


def _spacing_blocks(attention: Layout, windowed: Sequence[Layout]) -> int:
    """Return the distance between the checkpoints that stay for early edits, and for eviction from a prompt's end."""
    checkpoint_bytes = sum(-(-each.window_tokens // each.block_tokens) * each.block_bytes for each in windowed)
    return max(1, SPACING_FACTOR * checkpoint_bytes // attention.block_bytes)
