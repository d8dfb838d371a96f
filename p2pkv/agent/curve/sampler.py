"""Collects the sampled blocks of one node's lookups into batches. This module performs no I/O."""

from __future__ import annotations

from typing import Final

from p2pkv._native import sample_blocks
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.store.base import slot_bytes_for
from p2pkv.types import Layout
from p2pkv.wire.curve import LOOKUPS_MAX, SAMPLE_BYTES_MAX, SampledLookup, Simulate

BATCH_BYTES: Final = 1 << 20


class Sampler:
    """The next batch of a node. The caller must :meth:`take` it as soon as it is :attr:`full`."""

    def __init__(self) -> None:
        self._entries: list[SampledLookup] = []
        self._bytes = self._stride_bytes = 0
        self._lookups = self._tokens = 0  # since the last entry

    @property
    def empty(self) -> bool:
        """Whether there is nothing to send."""
        return not (self._entries or self._lookups)

    @property
    def full(self) -> bool:
        """Whether the batch has no room for another prompt."""
        return self._bytes >= BATCH_BYTES or len(self._entries) >= LOOKUPS_MAX

    def add(self, layout: Layout, keys: bytes, start: int | None, stride_bytes: int, now: float) -> None:
        """Add a prompt, given its packed index keys.

        ``start`` is the number of blocks that the engine had itself, or None for a store instead of a lookup.
        """
        in_engine, blocks = sample_blocks(keys, start or 0, slot_bytes_for(layout.block_bytes), stride_bytes)
        self._stride_bytes = max(self._stride_bytes, stride_bytes)
        if start is not None:
            self._lookups += 1
            self._tokens += len(keys) // KEY_BYTES * layout.block_tokens
        if blocks := blocks[:SAMPLE_BYTES_MAX]:
            counts = (0, 0) if start is None else self._take_counts()
            self._entries.append((now, *counts, layout.block_tokens, in_engine, blocks))
            self._bytes += len(blocks)

    def add_use(self, layout: Layout, keys: bytes, stride_bytes: int, now: float) -> None:
        """Add a prompt that takes memory, but whose tokens do not count."""
        _, blocks = sample_blocks(keys, 0, slot_bytes_for(layout.block_bytes), stride_bytes)
        if blocks := blocks[:SAMPLE_BYTES_MAX]:
            self._stride_bytes = max(self._stride_bytes, stride_bytes)
            self._entries.append((now, 0, 0, 0, 0, blocks))
            self._bytes += len(blocks)

    def take(self, now: float, checkpoint_share: float = 0.0) -> Simulate:
        """Return the batch, and start the next one."""
        if self._lookups and not self.full:
            self._entries.append((now, *self._take_counts(), 0, 0, b""))
        batch = Simulate(now, self._stride_bytes, checkpoint_share, self._entries)
        self._entries, self._bytes, self._stride_bytes = [], 0, 0
        return batch

    def _take_counts(self) -> tuple[int, int]:
        counts, self._lookups, self._tokens = (self._lookups, self._tokens), 0, 0
        return counts
