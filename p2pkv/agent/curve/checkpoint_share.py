"""Estimates the share of memory that checkpoints take if each conversation keeps one. This module performs no I/O.

The arena's contents would overstate it: while memory is ample, the checkpoints of earlier turns stay too.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final, NamedTuple

from p2pkv.index.hashing import KEY_BYTES

PROMPTS_MAX: Final = 512
KEYS_BYTES_MAX: Final = 4 << 20


class _Sizes(NamedTuple):
    block_bytes: int
    checkpoint_bytes: int


def _common_blocks(keys: bytes, other: bytes) -> int:
    def differs(block: int) -> bool:
        key = slice(block * KEY_BYTES, (block + 1) * KEY_BYTES)
        return keys[key] != other[key]

    # A key identifies its whole prefix, so two prompts never agree again after they differ.
    return bisect_left(range(min(len(keys), len(other)) // KEY_BYTES), True, key=differs)


class CheckpointShare:
    """The latest prompts of a node's conversations, as far as its memory could hold them. Not thread-safe."""

    def __init__(self) -> None:
        self._sizes: dict[bytes, _Sizes] = {}  # by packed index keys, least recently used first
        self._sorted: list[bytes] = []  # a prompt shares its longest prefix with one of its two neighbors
        self._keys_bytes = 0
        self._attention_bytes = 0
        self._checkpoint_bytes = 0

    @property
    def share(self) -> float:
        """The checkpoints' share of the bytes that these prompts need. Shared prefixes count once."""
        return self._checkpoint_bytes / max(1, self._checkpoint_bytes + self._attention_bytes)

    def add(self, keys: bytes, block_bytes: int, checkpoint_bytes: int, memory_bytes: int) -> None:
        """Add a prompt, which replaces the one that it continues. Forget the oldest ones beyond ``memory_bytes``."""
        at = bisect_left(self._sorted, keys)
        is_known = at < len(self._sorted) and self._sorted[at].startswith(keys)
        if is_known or not keys:
            return
        if at and keys.startswith(self._sorted[at - 1]):
            at -= 1
            self._remove(self._sorted[at])
        self._sorted.insert(at, keys)
        self._sizes[keys] = _Sizes(block_bytes, checkpoint_bytes)
        self._count(at, 1)
        while len(self._sorted) > 1 and self._exceeds(memory_bytes):
            self._remove(next(iter(self._sizes)))

    def _exceeds(self, memory_bytes: int) -> bool:
        needed_bytes = self._attention_bytes + self._checkpoint_bytes
        return needed_bytes > memory_bytes or len(self._sorted) > PROMPTS_MAX or self._keys_bytes > KEYS_BYTES_MAX

    def _remove(self, keys: bytes) -> None:
        at = bisect_left(self._sorted, keys)
        self._count(at, -1)
        del self._sorted[at]
        del self._sizes[keys]

    def _count(self, at: int, sign: int) -> None:
        """Add or subtract what only the prompt at this index needs."""
        keys = self._sorted[at]
        sizes = self._sizes[keys]
        neighbors = self._sorted[max(0, at - 1) : at] + self._sorted[at + 1 : at + 2]
        shared_blocks = max((_common_blocks(keys, other) for other in neighbors), default=0)
        self._keys_bytes += sign * len(keys)
        self._attention_bytes += sign * (len(keys) // KEY_BYTES - shared_blocks) * sizes.block_bytes
        self._checkpoint_bytes += sign * sizes.checkpoint_bytes
