"""Decides which checkpoints of a conversation's earlier turns stay in memory. This module performs no I/O.

A checkpoint is *superseded* once this node has a later one of the same prompt, unless several prompts continue from it.
It then serves only an edited turn or a late fork, such as a parent that continues after its sub-agent.

==============================================  ======================================================================
Situation                                       Superseded checkpoints
==============================================  ======================================================================
Memory is ample                                 A few stay with their prompt. The others age like any unused block.
The node has a lower tier, or memory is short   A few stay with their prompt. The others are evicted first.
Memory is short, and few requests use them      All are evicted first, also from the GPUs, and none is saved.
==============================================  ======================================================================
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from p2pkv.agent.placement.checkpoint_plan import CachedPrefix
from p2pkv.agent.placement.facts import LowerTierFacts
from p2pkv.agent.placement.late_pages import LatePages
from p2pkv.agent.placement.shortage import MemoryShortage
from p2pkv.index.chain import Chain
from p2pkv.index.key_map import RecentKeys
from p2pkv.query.hybrid_groups import is_checkpoint_pool
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.checkpoints import CHECKPOINTS_MAX, Checkpoint, CheckpointTable
from p2pkv.store.eviction.policy import Key
from p2pkv.store.eviction.pooled import PooledAdvisor

LATEST_KEPT: Final = 2
"""Number of checkpoints at a prompt's end that are never thinned out. The next turn may rewrite the last one."""
SPACING_FACTOR: Final = 16
"""Bytes of attention blocks that may lie between two checkpoints, as a multiple of a checkpoint's bytes."""
RESUMED_BYTES_MIN: Final = 1.0
"""Bytes of attention blocks that requests must resume per byte of superseded checkpoints, for those to stay while
memory is short. The prompts that they would displace are reused about once. If a fifth of the turns start a sub-agent,
this exception gains 1.4 points of hit rate.
"""
RECENT_CHECKPOINTS: Final = 512
"""Number of superseded checkpoints over which that ratio is averaged."""
AWAITED_BLOCKS_MAX: Final = 1 << 12
"""Number of keys in each of the two generations of checkpoints that requests are still computing."""
PREFILLS_MAX: Final = 256
PREFILL_BLOCKS_MAX: Final = 1 << 18
"""Limits on the running prefills whose chunks' checkpoints are superseded when they end. Others' are left to LRU."""

_Placed = tuple[int, Checkpoint]
"""A checkpoint, after the number of attention blocks up to and including its anchor."""


def in_memory(store: DramStore, pages: LatePages, blocks: Chain) -> bytes:
    """Return a byte per block: 1 if it is in the arena, or in a page that is saved late."""
    in_arena = store.present(blocks.namespace, blocks.hashes)
    in_pages = pages.holding(blocks.namespace, blocks.hashes) if 0 in in_arena else None
    if not in_pages:
        return in_arena
    return bytes(is_stored or block in in_pages for is_stored, block in zip(in_arena, blocks.hashes, strict=True))


class SupersededCheckpoints:
    """Applies the rules above to the prompts that this node keeps. Not thread-safe."""

    def __init__(self, store: DramStore, pages: LatePages, lower: LowerTierFacts, shortage: MemoryShortage) -> None:
        self._store = store
        self._pages = pages
        self._lower = lower
        self._shortage = shortage
        self._superseded = RecentKeys[bool](CHECKPOINTS_MAX)  # by anchor: True until a request has wanted it
        self._anchors_by_awaited = RecentKeys[Sequence[Key]](AWAITED_BLOCKS_MAX)
        self._prefills: dict[Key, Chain] = {}  # the blocks since the previous checkpoint, by awaited anchor
        self._superseded_bytes = 0.0
        self._resumed_bytes = 0.0

    @property
    def _drops_all(self) -> bool:
        return self._shortage.is_short and self._resumed_bytes <= RESUMED_BYTES_MIN * self._superseded_bytes

    def on_lookup(self, table: CheckpointTable, prompt: Chain, cached: CachedPrefix) -> None:
        """Count what a request gains from a superseded checkpoint, or would gain if that had stayed."""
        if not self._superseded:
            return
        runs = self._superseded.runs(prompt[: cached.attention_blocks].keys)
        marked = [(run.stop, is_uncounted) for run, is_uncounted in runs if is_uncounted is not None]
        position, is_uncounted = marked[-1] if marked else (0, False)
        if not position or position < cached.usable_blocks:
            return
        anchor = prompt[position - 1 : position]
        fallback = cached.usable_blocks
        if position == cached.usable_blocks:
            table.mark_as_branch(anchor.unpacked[0])
            earlier = table.on_prompt(prompt[: position - 1])
            fallback = max((at for at, checkpoint in earlier if checkpoint.is_branch), default=0)
        if is_uncounted:
            self._superseded.assign(anchor.keys, False)
            self._resumed_bytes += (position - fallback) * self._store.block_bytes(prompt.namespace)

    def on_use(self, table: CheckpointTable, prompt: Chain) -> list[Checkpoint]:
        """Handle a prompt of which this node is the home. Return the checkpoints that stay with it."""
        placed = table.on_prompt(prompt)
        if not placed:
            return []
        self._shortage.update()
        last = placed[-1][1]
        anchors = [checkpoint.key for _, checkpoint in placed]
        if not self._is_complete(last):
            self._shortage.on_checkpoint(self._size_bytes(last))
            self._await(last, anchors)
            self._note_prefill(prompt, placed)
        self._supersede_all_but_last(table, anchors)
        self._thin_out(table, prompt, [each for each in placed if each[1] in table])
        return [checkpoint for _, checkpoint in placed if checkpoint in table]

    def on_attached(self, table: CheckpointTable, checkpoint: Checkpoint) -> None:
        """Handle a checkpoint that a peer hands over, because it has computed a turn of this node's prompt."""
        for _, anchors in self._anchors_by_awaited.runs(checkpoint.anchor.keys):
            if anchors is not None:
                self._await(checkpoint, anchors)
                self._supersede_all_but_last(table, anchors)

    def _await(self, checkpoint: Checkpoint, anchors: Sequence[Key]) -> None:
        for blocks in (checkpoint.anchor, *checkpoint.windows.values()):
            self._anchors_by_awaited.assign(blocks[-1:].keys, anchors)

    def _note_prefill(self, prompt: Chain, placed: Sequence[_Placed]) -> None:
        """Remember the blocks that SGLang is about to compute. It stores a checkpoint after each chunk of them."""
        end, last = placed[-1]
        if not any(is_checkpoint_pool(self._store.layout(namespace)) for namespace in last.windows):
            return
        start = placed[-2][0] if len(placed) > 1 else 0
        self._prefills[last.key] = prompt[start:end]
        while len(self._prefills) > PREFILLS_MAX or sum(map(len, self._prefills.values())) > PREFILL_BLOCKS_MAX:
            del self._prefills[next(iter(self._prefills))]

    def _supersede_chunks(self, table: CheckpointTable, last: Checkpoint) -> None:
        computed = self._prefills.pop(last.key, None)
        if computed is not None and self._drops_all:
            for namespace in last.windows:
                self._drop(table.unreferenced(Chain.of(namespace, computed.hashes)))

    def on_arrived(self, table: CheckpointTable, keys: bytes) -> None:
        """Handle blocks that are new in the arena or in pages that are saved late, given their packed index keys."""
        if not self._anchors_by_awaited:
            return
        for _, anchors in self._anchors_by_awaited.runs(keys):
            if anchors is not None:
                self._supersede_all_but_last(table, anchors)

    def on_replaced(self, blocks: Chain) -> None:
        """Handle blocks outside the table that a later turn has superseded."""
        if self._drops_all:
            self._drop(blocks)

    def on_claim(self, advisor: PooledAdvisor, blocks: Chain) -> None:
        """Handle the blocks of a prompt that a peer has loaded and claimed."""
        table = advisor.checkpoints
        placed = table.on_prompt(blocks)
        if not placed:
            return
        _, last = placed[-1]
        for _, checkpoint in placed[:-1]:
            self._supersede(table, checkpoint)
        if not self._drops_all:
            return
        self._drop_unless_branch(table, last)  # it may still be the prompt's last, but the peer has it now
        self._drop_answers(table, last)

    def _supersede_all_but_last(self, table: CheckpointTable, anchors: Sequence[Key]) -> None:
        """Supersede a prompt's checkpoints before the last one that is complete."""
        has_later_one = False
        for checkpoint in filter(None, map(table.get, reversed(anchors))):
            if has_later_one:
                self._supersede(table, checkpoint)
            elif self._is_complete(checkpoint):
                has_later_one = True
                self._supersede_chunks(table, checkpoint)

    def _supersede(self, table: CheckpointTable, checkpoint: Checkpoint) -> None:
        is_new = 0 in self._superseded.has(checkpoint.anchor.keys)
        if is_new and not checkpoint.is_branch:
            self._superseded.assign(checkpoint.anchor.keys, True)
            decay = 1 - 1 / RECENT_CHECKPOINTS
            self._resumed_bytes *= decay
            self._superseded_bytes = decay * self._superseded_bytes + self._size_bytes(checkpoint)
        if not self._drops_all:
            return
        self._drop_unless_branch(table, checkpoint)
        if checkpoint.branches and not checkpoint.is_branch:  # the next turn has resumed before the answer
            self._drop_answers(table, checkpoint)

    def _drop_answers(self, table: CheckpointTable, checkpoint: Checkpoint) -> None:
        for blocks in checkpoint.answers.values():
            self._drop(table.unreferenced(blocks))

    def _drop_unless_branch(self, table: CheckpointTable, checkpoint: Checkpoint) -> None:
        if not checkpoint.is_branch:
            for blocks in table.remove(checkpoint):
                self._drop(blocks)

    def _drop(self, blocks: Chain) -> None:
        self._store.core.choose_ahead(blocks.namespace, blocks.hashes)
        self._pages.discard(blocks)

    def _thin_out(self, table: CheckpointTable, prompt: Chain, placed: Sequence[_Placed]) -> None:
        """Give up the checkpoints that lie close to others. The gaps may grow with the distance from the end."""
        if len(placed) <= LATEST_KEPT:
            return
        checkpoint_bytes = max(self._size_bytes(checkpoint) for _, checkpoint in placed)
        spacing = SPACING_FACTOR * checkpoint_bytes / max(1, self._store.block_bytes(prompt.namespace))
        is_ample = not (self._shortage.is_short or self._lower)
        previous = 0
        for (position, checkpoint), (following, _) in pairwise(placed[: len(placed) - LATEST_KEPT + 1]):
            gap_max = max(spacing, (len(prompt) - following) / 2)
            if checkpoint.is_branch or following - previous > gap_max:
                previous = position
            elif is_ample:
                table.remove(checkpoint)
            else:
                table.evict(checkpoint)

    def _is_complete(self, checkpoint: Checkpoint) -> bool:
        windows = checkpoint.windows.values()
        return bool(windows) and all(0 not in in_memory(self._store, self._pages, window) for window in windows)

    def _size_bytes(self, checkpoint: Checkpoint) -> int:
        return sum(len(window) * self._store.block_bytes(window.namespace) for window in checkpoint.windows.values())
