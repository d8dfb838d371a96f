"""Finds out why a prompt of a hybrid model cannot resume where its attention blocks end. This module performs no I/O.

The index's history shows whether a checkpoint (a window or a recurrent state) has left the cell at a position. The
tokens before it would have hit with more memory, unless it was superseded: a shortage drops such checkpoints, so an
edit that counted as evicted would keep memory short forever. Only the node that served the next turn knows that.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from p2pkv.index.chain import Chain
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.index.key_map import RecentKeys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.query.kv_groups import namespace_of
from p2pkv.ranges import Ranges
from p2pkv.types import Layout

RESUMED_MAX: Final = 1 << 15
"""Number of positions in each of the two generations from which requests have resumed."""


class Departure(enum.IntEnum):
    """The bytes that ``PrefixIndex.departures`` returns."""

    NOT_SAMPLED = 0
    NONE = 1
    DEPARTED = 2


class LostCheckpoint(NamedTuple):
    """A checkpoint that a prompt needs, and that has left the cell.

    Attributes:
        layout: the layout of the model's first full-attention group.
        blocks: that group's cached blocks between the prompt's hit and the checkpoint. Never empty.
        departed_keys: the sampled index keys of what has left. Never empty.
        checkpoint_blocks: the number of blocks that the history could have sampled, or 0 if that is unknown.
    """

    layout: Layout
    blocks: Chain
    departed_keys: bytes
    checkpoint_blocks: int


class _Window(NamedTuple):
    """A windowed group's blocks at the steps of a prompt, which are the positions where it could resume."""

    steps: int  # that a checkpoint covers
    keys: bytes
    cached: Ranges
    departed: Ranges
    never_stored: Ranges  # as far as the history shows


def has_departed(index: PrefixIndex, blocks: Chain) -> bool:
    """Return whether the first of the blocks that the index's history samples was evicted or lost."""
    sampled = index.departures(blocks.keys).lstrip(bytes([Departure.NOT_SAMPLED]))
    return sampled.startswith(bytes([Departure.DEPARTED]))


def _last_checkpoint(windows: Sequence[tuple[int, Ranges]], end: int) -> int:
    """Return the last position up to ``end`` before which each group has its number of steps in its set, or 0."""
    flags = [(steps, (blocks & Ranges.span(0, end)).flags(end)) for steps, blocks in windows]
    while True:
        previous = end
        for steps, has_block in flags:
            gap = has_block.find(0, max(0, end - steps), end)  # the engine has the window at position 0 itself
            if gap >= 0:
                end = has_block.rfind(1, 0, gap) + 1
        if end == previous:
            return end


def _window_steps(layout: Layout, step_tokens: int) -> int:
    """Return the number of steps that a window covers. Its last token is the one that the engine computes."""
    return max(1, -(-(layout.window_tokens - 1) // step_tokens))


def _last_departed_checkpoint(windows: Sequence[_Window], end: int) -> int:
    """Return the last position up to ``end`` at which a checkpoint may have been before its blocks left, or 0."""
    departed_end = max(each.departed.stop for each in windows)
    # The blocks after the last sampled one may belong to the checkpoint too.
    later = [each.never_stored & Ranges.span(departed_end, end) for each in windows]
    limit = min((each.start for each in later if each), default=end)
    return _last_checkpoint([(each.steps, Ranges.span(0, end) - each.never_stored) for each in windows], limit)


class CheckpointHistory:
    """Compares the lookups of hybrid models with the index's history, in time linear in the prompt. Not thread-safe.

    Args:
        index: an index that keeps a history.
        groups: returns a hybrid model's layouts, given the namespace of the first, and nothing for any other namespace.
        cached: returns a byte per block: 1 if any node has it.
    """

    def __init__(
        self, index: PrefixIndex, groups: Callable[[int], list[Layout]], cached: Callable[[Chain], bytes]
    ) -> None:
        self._index = index
        self._groups = groups
        self._cached = cached
        self._resumed = RecentKeys[bool](RESUMED_MAX)  # by the attention block that ends there

    def on_lookup(self, prompt: Chain, start: int) -> LostCheckpoint | None:
        """Return the checkpoint that a request has lost, if any. Its engine has the first ``start`` blocks itself."""
        groups = self._groups(prompt.namespace)
        if not groups:
            return None
        step_tokens = math.lcm(*(each.block_tokens for each in groups))
        stride = step_tokens // groups[0].block_tokens
        first = -(-start // stride) * stride
        hit_blocks, lost = self._search(groups, prompt[first - prompt.first :], step_tokens)
        resumes_at = first + hit_blocks if lost is None else lost.blocks.end
        leaves_later_checkpoint = resumes_at + stride <= prompt.end
        if leaves_later_checkpoint and resumes_at > prompt.first:
            anchor = resumes_at - 1 - prompt.first
            self._resumed.assign(prompt[anchor : anchor + 1].keys, True)
        return lost

    def _search(self, groups: Sequence[Layout], blocks: Chain, step_tokens: int) -> tuple[int, LostCheckpoint | None]:
        """Return how many of the attention blocks hit, and the lost checkpoint after those."""
        stride = step_tokens // groups[0].block_tokens
        cached_blocks = (self._cached(blocks) + b"\0").index(0) if blocks else 0
        hashes = blocks.hashes[stride - 1 : cached_blocks : stride]
        cached_end = len(hashes)
        windowed = [each for each in groups if each.window_tokens]
        if not hashes or all(self._has_last_window(each, hashes, step_tokens) for each in windowed):
            return cached_end * stride, None

        windows = [self._read(each, hashes, step_tokens) for each in windowed]
        hit_end = _last_checkpoint([(each.steps, each.cached) for each in windows], cached_end)
        hit_blocks = hit_end * stride
        if hit_end == cached_end:  # with sampled announcements, a longer lookup can infer more blocks
            return hit_blocks, None
        tail_keys = self._departed_head(blocks[cached_blocks:])
        if tail_keys:  # the checkpoint has left with the end of its prompt
            return hit_blocks, LostCheckpoint(groups[0], blocks[hit_blocks : cached_end * stride], tail_keys, 0)

        superseded_end = (self._resumed.has(blocks[:cached_blocks].keys).rfind(1) + 1) // stride
        checkpoint_end = _last_departed_checkpoint(windows, cached_end)
        lost_steps = Ranges.span(max(hit_end, superseded_end), checkpoint_end)
        departed_keys = b"".join((each.departed & lost_steps).pick_bytes(each.keys, KEY_BYTES) for each in windows)
        if not departed_keys:
            return hit_blocks, None
        checkpoint_blocks = sum(min(each.steps, len(lost_steps)) for each in windows)
        unusable = blocks[hit_blocks : checkpoint_end * stride]
        return hit_blocks, LostCheckpoint(groups[0], unusable, departed_keys, checkpoint_blocks)

    def _has_last_window(self, layout: Layout, hashes: Sequence[bytes], step_tokens: int) -> bool:
        return 0 not in self._cached(Chain.of(namespace_of(layout), hashes[-_window_steps(layout, step_tokens) :]))

    def _read(self, layout: Layout, hashes: Sequence[bytes], step_tokens: int) -> _Window:
        blocks = Chain.of(namespace_of(layout), hashes)
        cached = Ranges.where(self._cached(blocks))
        departures = self._index.departures(blocks.keys)
        departed = Ranges.where(departures, Departure.DEPARTED) - cached
        never_stored = Ranges.where(departures, Departure.NONE) - cached
        return _Window(_window_steps(layout, step_tokens), blocks.keys, cached, departed, never_stored)

    def _departed_head(self, blocks: Chain) -> bytes:
        """Return the index keys of the sampled blocks that have left the cell, up to the first that has not."""
        departures = self._index.departures(blocks.keys).partition(bytes([Departure.NONE]))[0]
        return Ranges.where(departures, Departure.DEPARTED).pick_bytes(blocks.keys, KEY_BYTES)
