"""The memory of a worker's KV cache.

A page consists of lines, and a token's KV fills one or more of them. Besides the value, each line has a stamp. The
stamp is no input of the model: it travels with the bytes, and tells the oracle where they came from.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

import numpy as np
import torch

from tests.vllm.engine import BLOCK_TOKENS
from tests.vllm.offloading_engine import PAGE_BYTES

GARBAGE: Final = -1
"""A value that no token has, because ``hash`` never returns it."""


class Stamp(NamedTuple):
    """The origin of a value."""

    replica: int
    epoch: int
    """The number of complete cache resets before the value was written, starting at 1."""
    faulty: int
    """1 if the value is wrong through the fault of its engine, or if the engine has not written it at all."""


_STAMP_WORDS: Final = len(Stamp._fields)
_LINE_WORDS: Final = PAGE_BYTES // BLOCK_TOKENS // 8
_PATTERN: Final = np.random.default_rng(0).integers(1 << 62, size=_LINE_WORDS - _STAMP_WORDS)
"""Makes the words of a line differ, so that a shifted copy is wrong."""


class Pages:
    """The pages of all KV cache groups, which share one tensor as in vLLM.

    ``heads`` has the worker's head by group. Each head stores a value differently, so another head's bytes are wrong.
    """

    def __init__(self, count: int, kinds: Sequence[str], block_tokens: Sequence[int], heads: Sequence[int]) -> None:
        self._patterns = [_PATTERN ^ head for head in heads]
        self._tensor = torch.zeros((count, PAGE_BYTES), dtype=torch.int8)
        self._lines = self._tensor.numpy().view(np.int64).reshape(count, BLOCK_TOKENS, _LINE_WORDS)
        self._kinds, self.block_tokens = kinds, block_tokens
        self._slots = [1 if kind == "state" else size for kind, size in zip(kinds, block_tokens, strict=True)]

    def layer(self, group: int) -> torch.Tensor:
        """Return a group's tensor in the shape that vLLM registers: (pages, heads, tokens, content)."""
        tensor = self._tensor if self._kinds[group] == "state" else self._tensor.view(torch.float32)
        return tensor.view(len(tensor), 1, self._slots[group], -1)

    def read(self, group: int, table: Sequence[int], positions: range) -> tuple[list[int], list[list[int]]]:
        """Return the values and the stamps of some tokens. A value is :data:`GARBAGE` unless all its bytes agree."""
        slots, index = self._locate(group, table, positions)
        lines = slots[index]
        words = lines[:, :, _STAMP_WORDS:] ^ self._patterns[group]
        intact = (words == words[:, :1, :1]).all(axis=(1, 2))
        return np.where(intact, words[:, 0, 0], GARBAGE).tolist(), lines[:, 0, :_STAMP_WORDS].tolist()

    def write(self, group: int, table: Sequence[int], first: int, values: Sequence[int], stamp: Stamp) -> None:
        """Write the values of consecutive tokens."""
        lines = np.empty((len(values), 1, _LINE_WORDS), np.int64)
        lines[:, 0, :_STAMP_WORDS] = stamp
        lines[:, 0, _STAMP_WORDS:] = np.array(values, np.int64)[:, None] ^ self._patterns[group]
        slots, index = self._locate(group, table, range(first, first + len(values)))
        slots[index] = lines

    def stamp(self, pages: Collection[int], stamp: Stamp) -> None:
        """Replace the stamps of whole pages, and keep their values."""
        self._lines[list(pages), :, :_STAMP_WORDS] = stamp

    def zero(self, pages: Collection[int]) -> None:
        """Erase the values and stamps of whole pages."""
        self._lines[list(pages)] = 0

    def copy(self, source: int, destination: int) -> None:
        """Copy a page."""
        self._lines[destination] = self._lines[source]

    def _locate(self, group: int, table: Sequence[int], positions: range) -> tuple[np.ndarray, tuple[np.ndarray, ...]]:
        at, size, slots = np.arange(positions.start, positions.stop), self.block_tokens[group], self._slots[group]
        index = np.array(table, np.int64)[at // size], at % slots
        return self._lines.reshape(len(self._lines), slots, -1, _LINE_WORDS), index
