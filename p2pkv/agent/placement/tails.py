"""Ties the blocks that requests leave beyond their prompt's last checkpoint to it. This module performs no I/O.

A *partial* block is a page under a hash from inside its block. It stays and moves with the checkpoint, until a later
turn resumes from it. That turn may end in the same block, and a prompt may be too short for a checkpoint.

An *answer's* blocks become a checkpoint once a prompt includes the answer. Otherwise they are dropped with the prompt's
checkpoint (:mod:`.superseded`).
"""

from __future__ import annotations

from collections import OrderedDict

from p2pkv.agent.placement.eviction import Eviction
from p2pkv.agent.placement.shard_groups import ShardGroups
from p2pkv.agent.placement.superseded import SupersededCheckpoints
from p2pkv.index.chain import Chain
from p2pkv.store.eviction.checkpoints import CHECKPOINTS_MAX, CheckpointTable
from p2pkv.store.eviction.policy import Key
from p2pkv.wire.engine import Tail


class Tails:
    """Applies the engines' reports to the table of checkpoints. Not thread-safe."""

    def __init__(self, eviction: Eviction, shard_groups: ShardGroups, superseded: SupersededCheckpoints) -> None:
        self._eviction = eviction
        self._shard_groups = shard_groups
        self._superseded = superseded
        self._anchors: OrderedDict[Key, Key | None] = OrderedDict()  # by partial block, oldest first

    def on_report(self, namespace: int, tail: Tail, *, is_windowed: bool) -> None:
        """Handle what a request leaves in one KV group."""
        advisor = self._eviction.pool_advisor
        if advisor is None:
            return
        table = advisor.checkpoints
        anchor = None
        if tail.anchor is not None:
            named, block_hash = tail.anchor
            anchor = Chain.of(self._shard_groups.anchor_namespace(named), [block_hash]).unpacked[0]
        if tail.resumed is not None:
            self._supersede(table, Chain.of(namespace, [tail.resumed]))
        if tail.partial is not None:
            self._attach(table, anchor, Chain.of(namespace, [tail.partial]), is_windowed=is_windowed)
        if tail.answer and anchor is not None:
            table.attach_answer(anchor, Chain.of(namespace, tail.answer))

    def _attach(self, table: CheckpointTable, anchor: Key | None, block: Chain, *, is_windowed: bool) -> None:
        self._anchors[block.unpacked[0]] = anchor
        if len(self._anchors) > CHECKPOINTS_MAX:
            self._anchors.popitem(last=False)
        checkpoint = None if anchor is None else table.attach_partial(anchor, block)
        # Several prompts end after this checkpoint. The next turn of one must not drop the others' states with it.
        if checkpoint is not None and is_windowed and len(checkpoint.partial[block.namespace]) > 1:
            table.mark_as_branch(checkpoint.key)

    def _supersede(self, table: CheckpointTable, block: Chain) -> None:
        """Supersede a prompt's end once. If it is computed again, it is a prefix of several prompts."""
        if block.unpacked[0] not in self._anchors:
            return
        anchor = self._anchors.pop(block.unpacked[0])
        if anchor is not None:
            table.detach_partial(anchor, block)
        self._superseded.on_replaced(table.unreferenced(block))
