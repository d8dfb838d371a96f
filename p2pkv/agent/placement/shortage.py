"""Decides whether a node's memory is short. Performs no I/O.

A full arena proves nothing, because arenas always fill with ended sessions. Memory is short when evicted prompts are
asked for again. Late saves then prevent those misses, so the hits that depend on them count as evidence too.
With disks, only that evidence exists: with it, 66 % of the agentic trace hit in memory instead of 53 %.
"""

from __future__ import annotations

import itertools
import logging
import math
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

from p2pkv.index.chain import Chain
from p2pkv.types import Layout

log = logging.getLogger(__name__)

SHORT_SHARE: Final = 0.005
"""Share of recent prompt tokens that must have been evicted. At a hit rate of 95 %, it adds a tenth to the prefill."""
WINDOW_S: Final = 60.0
"""Time constant in seconds of the averages behind that share."""
HOLD_S: Final = 600.0
"""Time in seconds without evidence after which memory is ample again. That change evicts as much as the GPUs hold."""
SAMPLES_PER_ARENA: Final = 4_096


class Totals(NamedTuple):
    """A node's counters since its start."""

    prompt_tokens: int
    missed_tokens: int  # recomputed because they had been evicted or deleted
    evicted_blocks: int
    deleted_blocks: int


class _Sample(NamedTuple):
    """The blocks that one sampled block stands for."""

    size_bytes: int
    tokens: int


class _SampledLru:
    """Sampled blocks in LRU order."""

    def __init__(self) -> None:
        self._samples: OrderedDict[int, _Sample] = OrderedDict()
        self._size_bytes = 0

    def add(self, key: int, sample: _Sample) -> None:
        self.remove(key)
        self._samples[key] = sample
        self._size_bytes += sample.size_bytes

    def remove(self, key: int) -> bool:
        sample = self._samples.pop(key, None)
        if sample is not None:
            self._size_bytes -= sample.size_bytes
        return sample is not None

    def trim(self, capacity_bytes: int) -> list[tuple[int, _Sample]]:
        evicted = []
        while self._size_bytes > capacity_bytes:
            key, sample = self._samples.popitem(last=False)
            self._size_bytes -= sample.size_bytes
            evicted.append((key, sample))
        return evicted


class MemoryShortage:
    """Follows the evidence that a node's memory is short. Not thread-safe."""

    def __init__(self, arena_bytes: int, totals: Callable[[], Totals], clock: Callable[[], float]) -> None:
        self.is_short = False
        self._arena_bytes = arena_bytes
        self._totals = totals
        self._clock = clock
        self._previous = Totals(0, 0, 0, 0)
        self._updated_at = -math.inf
        self._evicted_at = -math.inf
        self._evidence_at = -math.inf
        self._prompt_tokens = 0.0
        self._evidence_tokens = 0.0
        self._in_arena = _SampledLru()  # what the arena would hold with eager saves
        self._beyond_arena = _SampledLru()
        self._unsampled_checkpoint_bytes = 0
        self._checkpoint_keys = itertools.count(-1, -1)  # no block has a negative key

    def on_lookup(self, prompt: Chain, layout: Layout, added_bytes: int) -> None:
        """Count a prompt's blocks that an LRU cache of the arena's size misses, but hits with ``added_bytes`` more."""
        stride = max(1, self._arena_bytes // SAMPLES_PER_ARENA // layout.block_bytes)
        sample = _Sample(stride * layout.block_bytes, stride * layout.block_tokens)
        # The offset varies between conversations, so that prompts shorter than the stride are sampled fairly too.
        offset = prompt.unpacked[0] % stride
        for key in reversed(prompt.unpacked[offset::stride].tolist()):
            if self._beyond_arena.remove(key):
                self._evidence_tokens += sample.tokens
            self._in_arena.add(key, sample)
        self._trim_arena()
        self._beyond_arena.trim(added_bytes)

    def on_checkpoint(self, size_bytes: int) -> None:
        """Count a hybrid model's new checkpoint. While memory is ample, it takes room until it is the oldest block."""
        self._unsampled_checkpoint_bytes += size_bytes
        if self._unsampled_checkpoint_bytes >= self._arena_bytes // SAMPLES_PER_ARENA:
            self._in_arena.add(next(self._checkpoint_keys), _Sample(self._unsampled_checkpoint_bytes, tokens=0))
            self._unsampled_checkpoint_bytes = 0
            self._trim_arena()

    def _trim_arena(self) -> None:
        for key, evicted in self._in_arena.trim(self._arena_bytes):
            if evicted.tokens:  # a shortage drops the checkpoints
                self._beyond_arena.add(key, evicted)

    def resume(self) -> None:
        """Continue a shortage that the agent's previous run had found."""
        self._evidence_at = self._clock()
        self.update()

    def update(self) -> None:
        """Take in the latest counters, and set :attr:`is_short`."""
        now = self._clock()
        totals = self._totals()
        prompt_tokens = totals.prompt_tokens - self._previous.prompt_tokens
        evicted_blocks = totals.evicted_blocks - self._previous.evicted_blocks
        deleted_blocks = totals.deleted_blocks - self._previous.deleted_blocks
        if deleted_blocks > evicted_blocks:
            self._evicted_at = -math.inf  # misses prove nothing until the freed memory is full again
        elif evicted_blocks:
            self._evicted_at = now
        decay = math.exp((self._updated_at - now) / WINDOW_S)
        self._prompt_tokens = decay * self._prompt_tokens + prompt_tokens
        self._evidence_tokens *= decay
        is_evicting = now - self._evicted_at < HOLD_S  # otherwise the blocks were deleted, or a peer evicted them
        if is_evicting:
            self._evidence_tokens += totals.missed_tokens - self._previous.missed_tokens
        if prompt_tokens and self._evidence_tokens >= SHORT_SHARE * self._prompt_tokens:
            self._evidence_at = now
        self._previous = totals
        self._updated_at = now

        was_short = self.is_short
        self.is_short = now - self._evidence_at < HOLD_S
        if self.is_short and not was_short:
            log.info("memory is short: where engines can, GPU pages are now saved only before their reuse")
        elif was_short and not self.is_short:
            log.info("memory is ample again: GPU pages are now saved as soon as they are filled")
