"""Tracks the KV blocks in one engine's HBM from the engine's KV events. This module performs no I/O.

The agent uses a larger block size than the engine. An agent block, called a chunk here, consists of several consecutive
engine blocks and has the hash of the last one. A chunk is in HBM only while all of its engine blocks are. Events name
each block's parent, so a chunk is assembled by following the parents from its last block.

An engine may hold two copies of a block and sends an event for each, so copies are reference-counted. With
``kv_cache_report_mode: full``, the engine also sends BlockStored events for cache hits. These events look like new
copies of the prompt's leading blocks, and would inflate the reference counts.

The module infers that this mode is enabled when the engine reports two or more leading blocks again long after storing
them. A single repeated block proves nothing, because a one-block prompt is recomputed for every request. Once the mode
is detected, repeated leading blocks no longer increase the reference counts. Such a block is then treated as removed at
its first removal event, even if a real second copy remains. That error loses at most one cache hit.
"""

from __future__ import annotations

import contextlib
from array import array
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from p2pkv.agent.kv_events.format import BlockRemoved, BlockStored, Event

BLOCKS_MAX: Final = 1 << 21
"""Maximum number of KV blocks tracked per engine (32 million tokens at 16 tokens per block). The tracked state is
cleared if this limit is exceeded.
"""
DUPLICATE_WINDOW_S: Final = 60.0
"""Time window in seconds for telling duplicate KV blocks from reported cache hits.

If a BlockStored event repeats a block within the window, the engine is assumed to have computed a second copy for a
request that was already queued. If the repeat comes later, the engine is assumed to send BlockStored events for cache
hits too.
"""
GPU: Final = ("GPU", None)


class BlockRun:
    """Consecutive blocks of a prompt that an engine reported in one BlockStored event.

    ``start`` is the token offset of the first block, or None if it is unknown.
    """

    __slots__ = ("event", "hashes", "parent", "size", "start", "tokens", "ts")

    def __init__(self, event: BlockStored, start: int | None, ts: float) -> None:
        self.hashes = event.block_hashes
        self.parent = event.parent_block_hash
        self.size = event.block_size
        self.start = start
        self.ts = ts
        self.tokens = _pack_tokens(event.token_ids, self.size * len(self.hashes))
        self.event = event
        event.token_ids = []

    def part(self, first: int, end: int, medium: str) -> BlockStored:
        """Return a BlockStored event for the blocks from index ``first`` up to, but not including, ``end``."""
        event = self.event
        extra = event.extra_keys
        return BlockStored(
            block_hashes=self.hashes[first:end],
            parent_block_hash=self.hashes[first - 1] if first else self.parent,
            token_ids=self.tokens[first * self.size : end * self.size].tolist(),
            block_size=self.size,
            lora_id=event.lora_id,
            medium=medium,
            lora_name=event.lora_name,
            extra_keys=extra[first:end] if extra and len(extra) == len(self.hashes) else extra,
            group_idx=event.group_idx,
            kv_cache_spec_kind=event.kv_cache_spec_kind,
            kv_cache_spec_sliding_window=event.kv_cache_spec_sliding_window,
        )


def _pack_tokens(tokens: list[int], count: int) -> array[int]:
    """Pack token ids into an array of unsigned integers. Return an empty array if the number of tokens is not
    ``count``, or if any token is not a 32-bit unsigned integer.
    """
    with contextlib.suppress(TypeError, OverflowError):
        return array("I", tokens if len(tokens) == count else ())
    return array("I")


class BlockPosition(NamedTuple):
    """The location of an engine's KV block: the :class:`BlockRun` (consecutive blocks from one BlockStored event) that
    contains the block, and its index there.
    """

    run: BlockRun
    number: int


class Chunk(NamedTuple):
    """An agent-sized KV block, which consists of several consecutive, smaller engine blocks. ``start`` is the offset of
    its first token in the prompt.
    """

    hashes: tuple[int, ...]
    parent: int | None
    tokens: array[int]
    size: int
    start: int
    lora_id: int | None
    lora_name: str | None
    extra_keys: list[Any] | None

    def stored(self, first: int, medium: str) -> BlockStored:
        """Return a BlockStored event for the engine blocks that make up this agent-sized block, starting at index
        ``first``.
        """
        return BlockStored(
            block_hashes=list(self.hashes[first:]),
            parent_block_hash=self.hashes[first - 1] if first else self.parent,
            token_ids=self.tokens[first * self.size :].tolist(),
            block_size=self.size,
            lora_id=self.lora_id,
            medium=medium,
            lora_name=self.lora_name,
            extra_keys=self.extra_keys[first:] if self.extra_keys else None,
        )


class EngineBlocks:
    """The KV blocks that one engine holds in HBM for one KV cache group.

    Consecutive engine blocks are grouped into chunks, which have the agent's block size.

    Args:
        chunk_tokens: the number of tokens per chunk, or 0 if it is not known yet.

    Attributes:
        added, removed: hashes of the chunks that were added to and removed from HBM. The caller must clear both after
            reading them.
    """

    def __init__(self, chunk_tokens: int = 0) -> None:
        self.chunks: dict[int, tuple[int, ...]] = {}
        """Maps the hash of each agent-sized KV block that is entirely in HBM to the hashes of the engine blocks that it
        consists of.
        """
        self.added: dict[int, None] = {}
        self.removed: dict[int, None] = {}
        self._chunk_tokens = chunk_tokens
        self._blocks: dict[int, BlockPosition] = {}
        self._chunks_of: dict[int, list[int]] = {}  # the chunks that contain each block
        self._copies: dict[int, int] = {}  # extra copies of each block
        self._reports_hits = False

    def __len__(self) -> int:
        return len(self._blocks)

    def apply(self, events: Sequence[Event], ts: float) -> list[Event]:
        """Apply an engine's KV events, and return the events to republish. Events that only add or remove a duplicate
        copy of a block are filtered out.
        """
        new: list[Event] = []
        for event in events:
            if isinstance(event, BlockStored):
                new += self._apply_stored(event, ts)
            elif isinstance(event, BlockRemoved):
                if removed := [block for block in event.block_hashes if self._remove_copy(block)]:
                    new.append(BlockRemoved(block_hashes=removed, medium="GPU", group_idx=event.group_idx))
            else:
                new += self.clear()
        if len(self._blocks) > BLOCKS_MAX:
            new += self.clear()
        return new

    def clear(self) -> list[Event]:
        """Drop all tracked blocks, and return the events that announce their removal."""
        removed = self.all_removed()
        self._ungroup()
        self._blocks.clear()
        self._copies.clear()
        return removed

    def regroup(self, chunk_tokens: int) -> None:
        """Regroup the engine's blocks into chunks of ``chunk_tokens`` tokens, the agent's new block size. A size of 0
        removes all chunks.
        """
        self._ungroup()
        self._chunk_tokens = chunk_tokens
        for block in self._blocks if chunk_tokens else ():
            if (end := self._end(block)) is not None and end % chunk_tokens == 0:
                self._add_if_complete(block)

    def _ungroup(self) -> None:
        for chunk in self.chunks:
            self._mark_removed(chunk)
        self.chunks.clear()
        self._chunks_of.clear()

    def all_removed(self) -> list[Event]:
        """Return the events that announce the removal of every tracked block, without changing any state."""
        if not self._blocks:
            return []
        group = next(iter(self._blocks.values())).run.event.group_idx
        return [BlockRemoved(block_hashes=list(self._blocks), medium="GPU", group_idx=group)]

    def all_stored(self) -> list[Event]:
        """Return BlockStored events for every tracked block, as a snapshot for a new consumer."""
        parts: list[tuple[BlockRun, int, int]] = []
        for run, number in self._blocks.values():
            if parts and parts[-1][0] is run and parts[-1][2] == number:
                parts[-1] = (run, parts[-1][1], number + 1)
            else:
                parts.append((run, number, number + 1))
        parts.sort(key=lambda part: part[0].start or 0)  # parents before children
        return [run.part(first, end, "GPU") for run, first, end in parts]

    def _apply_stored(self, event: BlockStored, ts: float) -> Iterator[BlockStored]:
        if not event.block_hashes or event.block_size <= 0:
            return
        start = 0 if event.parent_block_hash is None else self._end(event.parent_block_hash)
        run = BlockRun(event, start, ts)
        blocks, chunk, first_new = self._blocks, self._chunk_tokens, None
        if not self._reports_hits and self._is_repeated_hit(run):
            self._reports_hits = True
            self._copies.clear()
        for number, block in enumerate(run.hashes):
            if (place := blocks.get(block)) is None:
                first_new = number if first_new is None else first_new
            else:
                if first_new is not None:
                    yield run.part(first_new, number, "GPU")
                    first_new = None
                if not self._reports_hits or run.parent is not None:
                    self._copies[block] = self._copies.get(block, 0) + 1
            if place is None or place.run.start is None:
                blocks[block] = BlockPosition(run, number)
            if start is not None and chunk and (start + (number + 1) * run.size) % chunk == 0:
                self._add_if_complete(block)
        if first_new is not None:
            yield run.part(first_new, len(run.hashes), "GPU")

    def _is_repeated_hit(self, run: BlockRun) -> bool:
        if run.parent is not None or len(run.hashes) < 2 or not all(map(self._blocks.__contains__, run.hashes)):
            return False
        return run.ts - self._blocks[run.hashes[0]].run.ts > DUPLICATE_WINDOW_S

    def _end(self, block: int) -> int | None:
        """Return the token offset of the end of a block, or None if it is unknown."""
        place = self._blocks.get(block)
        if place is None or place.run.start is None:
            return None
        return place.run.start + (place.number + 1) * place.run.size

    def _add_if_complete(self, last: int) -> None:
        """Record the agent-sized KV block that ends with engine block ``last``, if all of its engine blocks are
        in HBM.
        """
        if last in self.chunks or (places := self.places(last, self._chunk_tokens)) is None:
            return
        blocks = tuple(map(_hash, places))
        self.chunks[last] = blocks
        for block in blocks:
            self._chunks_of.setdefault(block, []).append(last)
        if self.removed.pop(last, 0) == 0:
            self.added[last] = None

    def chunk(self, last: int) -> Chunk | None:
        """Return the agent-sized KV block that ends with engine block ``last``. Return None if any of its engine blocks
        is missing or has unknown token ids.
        """
        if last not in self.chunks or (places := self.places(last, self._chunk_tokens)) is None:
            return None
        (run, number), tokens, extra = places[0], array("I"), list[Any]()
        for each, i in places:
            if not each.tokens or each.size != run.size:
                return None
            tokens += each.tokens[i * each.size : (i + 1) * each.size]
            keys = each.event.extra_keys
            extra.append(keys[i] if keys and len(keys) == len(each.hashes) else None)
        return Chunk(
            hashes=tuple(map(_hash, places)),
            parent=run.hashes[number - 1] if number else run.parent,
            tokens=tokens,
            size=run.size,
            start=(run.start or 0) + number * run.size,
            lora_id=run.event.lora_id,
            lora_name=run.event.lora_name,
            extra_keys=extra if any(extra) else None,
        )

    def places(self, last: int, tokens: int) -> list[BlockPosition] | None:
        """Locate the consecutive engine blocks that end with block ``last`` and span ``tokens`` tokens in total.

        Return their locations in prompt order, or None if any of the blocks is missing.
        """
        found: list[BlockPosition] = []
        block: int | None = last
        while tokens > 0:
            place = None if block is None else self._blocks.get(block)
            if place is None:
                return None
            found.append(place)
            tokens -= place.run.size
            block = place.run.hashes[place.number - 1] if place.number else place.run.parent
        return found[::-1] if not tokens else None

    def _remove_copy(self, block: int) -> bool:
        """Remove one copy of a block, and return whether it was the last copy."""
        if (copies := self._copies.pop(block, 0)) > 0:
            if copies > 1:
                self._copies[block] = copies - 1
            return False
        if self._blocks.pop(block, None) is None:
            return False
        for chunk in self._chunks_of.pop(block, ()):
            for other in self.chunks.pop(chunk):
                if other != block:
                    self._chunks_of[other].remove(chunk)
            self._mark_removed(chunk)
        return True

    def _mark_removed(self, chunk: int) -> None:
        if self.added.pop(chunk, 0) == 0:
            self.removed[chunk] = None


def _hash(place: BlockPosition) -> int:
    return place.run.hashes[place.number]
