"""Keeps the order of recent prompts' blocks across restarts."""

from __future__ import annotations

from typing import Final

import msgspec

from p2pkv.agent.kept.journal import Journal
from p2pkv.index.chain import Chain
from p2pkv.index.prompt_order import GENERATION_BLOCKS, RANGE_BLOCKS, PromptOrder

FILES: Final = ("prompts.0", "prompts.1")


class Range(msgspec.Struct, array_like=True, gc=False):
    """The stored form of a :class:`Chain`."""

    namespace: int
    hashes: list[bytes]
    keys: bytes
    first: int
    predecessor: int | None


class KeptPromptOrder(PromptOrder):
    """A prompt order with one journal for each of its two generations, so that neither needs compaction."""

    def __init__(self, journals: list[Journal[Range]], generation_blocks: int = GENERATION_BLOCKS) -> None:
        super().__init__(generation_blocks)
        saved = {journal: journal.read_or_reset() for journal in journals}
        # The older generation is the full one.
        self._journals = sorted(saved, key=lambda each: sum(len(part.hashes) + RANGE_BLOCKS for part in saved[each]))
        for journal in reversed(self._journals):
            for part in saved[journal]:
                super()._add(Chain(part.namespace, part.hashes, part.keys, part.first, part.predecessor))
        if not self._older:
            self._journals.reverse()
        if not self._recent:
            self._journals[0].replace([])

    def _add(self, blocks: Chain) -> None:
        if not blocks:
            return
        saved = Range(blocks.namespace, list(blocks.hashes), blocks.keys, blocks.first, blocks.predecessor)
        self._journals[0].append(saved)
        super()._add(blocks)
        if not self._recent:
            self._journals.reverse()
            self._journals[0].replace([])
