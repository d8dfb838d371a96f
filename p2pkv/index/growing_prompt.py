"""A prompt that an engine stores in batches. This module performs no I/O."""

from __future__ import annotations

from dataclasses import dataclass, replace

from p2pkv.index.chain import Chain


class GrowingPrompt:
    """The known blocks of a prompt. Its ranges are joined on demand, so a batch takes time only for its own blocks.

    Attributes:
        head: the first known block.
        marked_at: the arena's count of LRU moves when the whole prompt was last marked as used, plus its own since.
    """

    def __init__(self, known: Chain) -> None:
        self._ranges = [known]
        self.head = known[:1]
        self.batches = 0
        self.marked_at: int | None = None

    def __len__(self) -> int:
        return self._ranges[-1].end - self.head.first

    @property
    def last(self) -> Chain:
        """The last block."""
        return self._ranges[-1][-1:]

    def append(self, blocks: Chain) -> StoreBatch:
        """Add blocks to the end of a non-empty prompt."""
        last = self._ranges[-1]
        self._ranges.append(blocks := replace(blocks, first=last.end, predecessor=last.unpacked[-1]))
        self.batches += 1
        return StoreBatch(self, blocks, last.hashes[-1])

    def joined(self) -> Chain:
        """Return all known blocks."""
        if len(self._ranges) > 1:
            self._ranges = [Chain.join(self._ranges)]
        return self._ranges[0]


@dataclass(frozen=True, slots=True)
class StoreBatch:
    """The blocks of a store request, their prompt, and the hash of the block before them if it is known."""

    prompt: GrowingPrompt
    blocks: Chain
    previous: bytes | None

    @classmethod
    def of(cls, known: Chain, start: int = 0) -> StoreBatch:
        """Return the blocks of a chain from index ``start`` as the first batch of a prompt."""
        return cls(GrowingPrompt(known), known[start:], known.hashes[start - 1] if start else None)

    @property
    def start(self) -> int:
        """The number of known blocks before the batch."""
        return self.blocks.first - self.prompt.head.first

    def part(self, start: int, stop: int) -> StoreBatch:
        """Return a range of the batch."""
        previous = self.blocks.hashes[start - 1] if start else self.previous
        return StoreBatch(self.prompt, self.blocks[start:stop], previous)

    def whole(self) -> Chain:
        """Return the prompt up to the end of the batch. This takes time for all of those blocks."""
        return self.prompt.joined()[: self.start + len(self.blocks)]
