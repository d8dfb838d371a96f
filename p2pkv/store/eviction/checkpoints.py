"""Keeps the sliding windows and recurrent states without which a prompt's attention blocks cannot be used.

A *checkpoint* is the blocks that the windowed KV groups need to resume a prompt at one position. Its *anchor* is the
full-attention block that ends there. The eviction policy values only the anchors. This module performs no I/O.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from p2pkv._native import LeafPolicy, TrackedBlocks
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import pack_keys
from p2pkv.index.key_map import KeyMap
from p2pkv.ranges import Ranges
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.policy import Key

SHARED_BRANCHES: Final = 2
"""Number of prompts that must continue from a checkpoint before later checkpoints no longer replace it."""
CHECKPOINTS_MAX: Final = 1 << 16
BLOCKS_MAX: Final = 1 << 19
"""Beyond either limit, the least recently used checkpoint is left to LRU. A block takes about 200 bytes here."""
TAILS_MAX: Final = 4
"""Number of requests whose answers a checkpoint remembers. Those of earlier ones are left to LRU."""


@dataclass(frozen=True, slots=True, eq=False)
class Checkpoint:
    """The blocks of each windowed group, by namespace, that belong to the single block of ``anchor``."""

    anchor: Chain
    windows: Mapping[int, Chain]
    branches: int  # the number of prompts that have continued from it
    used_at: float
    answers: Mapping[int, Chain] = field(default_factory=dict)
    """The windowed blocks at the ends of its prompts' answers. They are left to LRU, like the answers themselves."""

    @property
    def key(self) -> Key:
        """The index key of the anchor."""
        return self.anchor.unpacked[0]

    @property
    def is_branch(self) -> bool:
        """Whether so many prompts continue from it that later checkpoints do not replace it."""
        return self.branches >= SHARED_BRANCHES


class CheckpointTable:
    """The checkpoints that this node keeps. Each change of a checkpoint replaces its object. Not thread-safe.

    Args:
        track: takes blocks out of the eviction queues at a given time, and expects those that are missing.
    """

    def __init__(
        self, store: DramStore, leaves: LeafPolicy, tracked: TrackedBlocks, track: Callable[[Chain, float], None]
    ) -> None:
        self._store = store
        self._leaves = leaves
        self._tracked = tracked
        self._track = track
        self._checkpoints: dict[Key, Checkpoint] = {}  # by anchor, least recently used first
        self._anchors: KeyMap[Checkpoint] = KeyMap()
        self._references: Counter[Key] = Counter()  # the windows of nearby checkpoints overlap
        self._namespaces: Counter[int] = Counter()  # of the anchors
        self._blocks = 0
        self._on_change: Callable[[Checkpoint, bool], None] = lambda checkpoint, kept: None

    def __iter__(self) -> Iterator[Checkpoint]:
        return iter(self._checkpoints.values())

    def __len__(self) -> int:
        return len(self._checkpoints)

    def __contains__(self, checkpoint: Checkpoint) -> bool:
        return self.get(checkpoint.key) is checkpoint

    def follow(self, on_change: Callable[[Checkpoint, bool], None]) -> None:
        """Call back with each checkpoint that is added (True) or removed (False) from now on."""
        self._on_change = on_change

    def get(self, anchor: Key) -> Checkpoint | None:
        """Return the checkpoint of an anchor, if this node keeps it."""
        return self._checkpoints.get(anchor)

    def anchored_in(self, blocks: Chain) -> list[Checkpoint]:
        """Return the checkpoints whose anchors are among these blocks."""
        return [each for _, each in self._anchors.runs(blocks.keys) if each is not None] if self else []

    def on_prompt(self, prompt: Chain) -> list[tuple[int, Checkpoint]]:
        """Return a prompt's checkpoints in order, each after the number of blocks up to and including its anchor."""
        if prompt.namespace not in self._namespaces:
            return []
        return [(run.stop, each) for run, each in self._anchors.runs(prompt.keys) if each is not None]

    def mark_as_branch(self, anchor: Key) -> None:
        """Record that several prompts continue from an anchor's checkpoint, if this node keeps it."""
        checkpoint = self.get(anchor)
        if checkpoint is not None and not checkpoint.is_branch:
            self._update(checkpoint, replace(checkpoint, branches=SHARED_BRANCHES))

    def add(self, checkpoint: Checkpoint) -> None:
        """Keep a checkpoint, whose blocks need not be stored yet. Merge it with the one at the same anchor."""
        if (known := self.get(checkpoint.key)) is not None:
            longer = {n: old for n, old in known.windows.items() if len(old) > len(checkpoint.windows.get(n, ()))}
            branches = min(SHARED_BRANCHES, known.branches + checkpoint.branches)
            windows = {**checkpoint.windows, **longer}
            checkpoint = replace(known, windows=windows, branches=branches, used_at=checkpoint.used_at)
            self.remove(known)
        self._checkpoints[checkpoint.key] = checkpoint
        self._on_change(checkpoint, True)
        self._anchors.assign(checkpoint.anchor.keys, checkpoint)
        self._leaves.set_anchor(checkpoint.key, True)
        self._namespaces[checkpoint.anchor.namespace] += 1
        for blocks in checkpoint.windows.values():
            self._reference(blocks)
            self._track(blocks, checkpoint.used_at)
        self._blocks += _answer_blocks(checkpoint)
        self._trim()

    def attach_answer(self, anchor: Key, blocks: Chain) -> None:
        """Remember an answer's blocks with an anchor's checkpoint, if this node keeps it."""
        known = self.get(anchor)
        if known is not None:
            earlier = _without(known.answers.get(blocks.namespace, blocks), blocks)
            latest = Chain.join([earlier, blocks])[-TAILS_MAX * len(blocks) :]
            answers = {**known.answers, blocks.namespace: latest}
            self._update(known, replace(known, answers=answers))

    def unreferenced(self, blocks: Chain) -> Chain:
        """Return the blocks that no checkpoint keeps."""
        return blocks.select(bytes(map(self._references.__contains__, blocks.unpacked)), 0)

    def _update(self, known: Checkpoint, checkpoint: Checkpoint) -> None:
        """Replace a checkpoint without tracking it again, which would expect those blocks that stay in GPU pages."""
        self._checkpoints[checkpoint.key] = checkpoint
        self._anchors.assign(checkpoint.anchor.keys, checkpoint)
        self._on_change(checkpoint, True)
        self._blocks += _answer_blocks(checkpoint) - _answer_blocks(known)
        self._trim()

    def _reference(self, blocks: Chain) -> None:
        self._blocks += len(blocks)
        self._references.update(blocks.unpacked)

    def _release(self, blocks: Chain) -> Chain:
        """Drop a reference to each block, and return those that are now left to LRU."""
        self._blocks -= len(blocks)
        unneeded = blocks.select(bytes(_dereference(self._references, key) for key in blocks.unpacked))
        self._tracked.forget(unneeded.keys)
        return unneeded

    def _trim(self) -> None:
        while len(self) > CHECKPOINTS_MAX or self._blocks > BLOCKS_MAX:
            self.remove(next(iter(self._checkpoints.values())))

    def expect(self, prompt: Chain, now: float) -> None:
        """Treat the end of a hybrid model's prompt as an anchor, although its checkpoint may still be at a peer."""
        if prompt and prompt.namespace in self._namespaces and prompt.unpacked[-1] not in self._checkpoints:
            self.add(Checkpoint(prompt[-1:], {}, 0, now))

    def remove(self, checkpoint: Checkpoint) -> list[Chain]:
        """Leave a checkpoint to LRU, unless it has changed since. Return the blocks that no other checkpoint needs."""
        if checkpoint not in self:
            return []
        del self._checkpoints[checkpoint.key]
        self._on_change(checkpoint, False)
        self._anchors.discard(checkpoint.anchor.keys)
        self._leaves.set_anchor(checkpoint.key, False)
        _dereference(self._namespaces, checkpoint.anchor.namespace)
        self._blocks -= _answer_blocks(checkpoint)
        return [self._release(blocks) for blocks in checkpoint.windows.values()]

    def evict(self, checkpoint: Checkpoint) -> None:
        """Remove a checkpoint, and queue its blocks for eviction."""
        for blocks in self.remove(checkpoint):
            self._store.core.choose_ahead(blocks.namespace, blocks.hashes)

    def without_anchor(self) -> list[Checkpoint]:
        """Return the checkpoints whose anchors this node's policy does not keep."""
        anchors = array("Q", self._checkpoints)
        return [self._checkpoints[anchors[at]] for at in Ranges.where(self._tracked.keeps(pack_keys(anchors)), 0)]


def _answer_blocks(checkpoint: Checkpoint) -> int:
    return sum(map(len, checkpoint.answers.values()))


def _without(blocks: Chain, others: Chain) -> Chain:
    excluded = set(others.unpacked)
    return blocks.select(bytes(map(excluded.__contains__, blocks.unpacked)), 0)


def _dereference(references: Counter[int], key: int) -> bool:
    """Drop a reference, and return whether it was the last."""
    if left := references.pop(key) - 1:
        references[key] = left
    return not left
