"""The value in which a prompt, or a range of one, travels through the agent. This module performs no I/O."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass

from p2pkv.index.hashing import KEY_BYTES, index_keys
from p2pkv.ranges import Ranges


@dataclass(frozen=True, slots=True, eq=False)
class Chain:
    """Consecutive blocks of one prompt. :meth:`of` hashes them once; ranges and joins reuse the result.

    Attributes:
        hashes: the engine's block hashes, which identify the blocks in a store.
        keys: the blocks' 8-byte index keys, concatenated.
        first: the position of the first block in the prompt.
        predecessor: the index key of the block before the first, or None if there is none or it is unknown.
    """

    namespace: int
    hashes: Sequence[bytes]
    keys: bytes
    first: int = 0
    predecessor: int | None = None

    @classmethod
    def of(cls, namespace: int, hashes: Sequence[bytes], first: int = 0) -> Chain:
        """Hash a prompt's blocks, which start at position ``first``. The caller must not modify ``hashes`` later."""
        return cls(namespace, hashes, index_keys(namespace, hashes), first)

    @classmethod
    def join(cls, ranges: Sequence[Chain]) -> Chain:
        """Concatenate one or more ranges that follow each other. The first one determines the position."""
        head, hashes = ranges[0], list[bytes]()
        for each in ranges:
            hashes += each.hashes
        return cls(head.namespace, hashes, b"".join(each.keys for each in ranges), head.first, head.predecessor)

    def __len__(self) -> int:
        return len(self.hashes)

    def __getitem__(self, blocks: slice) -> Chain:
        """Return a range, with its own position and predecessor. The indices count from this chain's first block."""
        start, stop, step = blocks.indices(count := len(self.hashes))
        assert step == 1, "a chain's blocks are consecutive"
        if stop - start == count:
            return self
        keys = self.keys[start * KEY_BYTES : stop * KEY_BYTES]
        predecessor = self.unpacked[start - 1] if start else self.predecessor
        return Chain(self.namespace, self.hashes[start:stop], keys, self.first + start, predecessor)

    def pick(self, indices: Ranges) -> Chain:
        """Return some blocks. Unless they are consecutive, the result's position holds only for its first block."""
        if len(indices.runs) <= 1:
            return self[indices.start : indices.stop]
        head = self[indices.start : indices.start + 1]
        keys = indices.pick_bytes(self.keys, KEY_BYTES)
        return Chain(self.namespace, indices.pick(self.hashes), keys, head.first, head.predecessor)

    def select(self, flags: bytes, value: int = 1) -> Chain:
        """Return the result of :meth:`pick` for the blocks whose byte in ``flags`` is ``value``."""
        return self.pick(Ranges.where(flags, value))

    @property
    def end(self) -> int:
        """The position after the last block."""
        return self.first + len(self.hashes)

    @property
    def unpacked(self) -> memoryview[int]:
        """A zero-copy view of the index keys as integers."""
        return memoryview(self.keys).cast("Q")

    def common_prefix(self, other: Chain) -> int:
        """Return the number of leading blocks that two prompts have in common."""
        keys = self.unpacked
        other_keys = other.unpacked
        # A key identifies its whole prefix, so two prompts never agree again after they differ.
        return bisect_left(range(min(len(keys), len(other_keys))), True, key=lambda at: keys[at] != other_keys[at])

    def index(self, key: int) -> int:
        """Return the index of the block with this index key. Raises ValueError if there is none."""
        packed = key.to_bytes(KEY_BYTES, "little")
        offset = self.keys.index(packed)
        while offset % KEY_BYTES:
            offset = self.keys.index(packed, offset + 1)
        return offset // KEY_BYTES
