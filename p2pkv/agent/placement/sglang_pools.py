"""Finds the checkpoints at the end of SGLang's answers. This module performs no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from p2pkv.index.chain import Chain
from p2pkv.index.hashing import pack_keys
from p2pkv.index.key_map import RecentKeys
from p2pkv.store.eviction.checkpoints import CheckpointTable
from p2pkv.store.eviction.policy import Key
from p2pkv.types import Layout, namespace_of

ANSWERS_MAX: Final = 1_024
"""Number of answers in each of the two generations whose next store is recognized."""


class Answers:
    """Ties the windows and states at an answer's end to its prompt's checkpoint, so that they go if the next turn omits
    the answer. vLLM's connector reports them (:mod:`.tails`). For SGLang, the stores of attention blocks show them.
    """

    def __init__(self) -> None:
        self._anchor_by_end = RecentKeys[Key](ANSWERS_MAX)

    def on_store(self, table: CheckpointTable, blocks: Chain, groups: Sequence[Layout]) -> None:
        """Handle a store of the pool with the anchors, given the pools of its checkpoints."""
        previous = blocks.predecessor
        if previous is None:
            return
        checkpoint = table.get(previous)
        if checkpoint is None:  # the blocks may continue an answer
            _, anchor = self._anchor_by_end.runs(pack_keys([previous]))[0]
            checkpoint = None if anchor is None else table.get(anchor)
        if checkpoint is None or checkpoint.branches:  # the blocks after a hit are those of a prompt
            return
        self._anchor_by_end.assign(blocks[-1:].keys, checkpoint.key)
        for pool in groups[1:]:
            window_blocks = -(-pool.window_tokens // pool.block_tokens)
            table.attach_answer(checkpoint.key, Chain.of(namespace_of(pool), blocks.hashes[-window_blocks:]))
