"""Keeps the order of prompts' blocks across restarts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from p2pkv.agent.kept.journal import BYTES_MAX, Journal
from p2pkv.index.chain import Chain
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.index.prompt_ranges import RECENT_BLOCKS, HeldBlocks

FILES: Final = ("prompts.0", "prompts.1")
SNAPSHOT_BYTES_MAX: Final = BYTES_MAX // 5
"""A journal's file needs room for several snapshots. This is enough for five million blocks with hashes of 32 bytes."""
RANGE_BYTES: Final = 32


class Range(msgspec.Struct, array_like=True, gc=False):
    """The stored form of a :class:`Chain`."""

    namespace: int
    hashes: list[bytes]
    keys: bytes
    first: int
    predecessor: int | None


class KeptPromptOrder(PromptOrder):
    """A prompt order that is saved in the first journal. Releases up to 1.3.0 alternated between two."""

    def __init__(
        self, journals: list[Journal[Range]], store: HeldBlocks | None = None, recent_blocks: int = RECENT_BLOCKS
    ) -> None:
        super().__init__(store, recent_blocks)
        files = [journal.read_or_reset() for journal in journals]
        # Of two files, the fuller one is the older.
        files.sort(key=lambda parts: sum(len(part.hashes) for part in parts), reverse=True)
        for parts in files:
            for part in parts:
                blocks = Chain(part.namespace, part.hashes, part.keys, part.first, part.predecessor)
                self._ranges.restore(blocks)
                self._end_max = max(self._end_max, blocks.end)
        self._journal = journals[0]
        self._journal.follow(lambda: _snapshot(list(self._ranges)))
        for journal in journals[1:]:
            journal.replace([])

    def _add(self, blocks: Chain) -> None:
        if blocks:
            self._journal.append(_stored_form(blocks))
            super()._add(blocks)


def _snapshot(ranges: list[Chain]) -> Iterator[Range]:
    """Yield as many ranges as fit. The newest are left out, because their prompts are the likeliest to be looked up."""
    size = 0
    for blocks in ranges:
        size += RANGE_BYTES + len(blocks.keys) + len(blocks) * (len(blocks.hashes[0]) + 2)
        if size > SNAPSHOT_BYTES_MAX:
            return
        yield _stored_form(blocks)


def _stored_form(blocks: Chain) -> Range:
    return Range(blocks.namespace, list(blocks.hashes), blocks.keys, blocks.first, blocks.predecessor)
