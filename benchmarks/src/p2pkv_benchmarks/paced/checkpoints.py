"""The pages of the groups with a sliding window or a recurrent state.

Their bytes derive from the KV of the group with full attention, which the output already covers: a token's row is its
row in that group, XOR a constant of the group. A window has a row for each token. A state has the rows of the last
block's worth of tokens, as a ring. So a state depends on the exact position, and yet a decode step writes only one row.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pkv.bench.fleet.kv import Words

_MASK_STEP: Final = 0x0101010101010101
"""Makes every byte differ between two groups."""


class Tables(NamedTuple):
    """A request's block tables: one for each checkpoint group, and that of the group with full attention."""

    checkpoints: Sequence[Sequence[int]]
    full: Sequence[int]


class CheckpointPages:
    """The checkpoint groups' part of a KV cache of shape (pages, tokens per page, words per token)."""

    def __init__(self, words: Words, groups: int) -> None:
        self._words = words
        self._block_tokens: int = words.shape[1]
        self._masks = np.arange(1, groups + 1, dtype=np.uint64) * np.uint64(_MASK_STEP)

    def write(self, tables: Tables, start: int, end: int) -> None:
        """Store the tokens from ``start`` to ``end``, which the group with full attention already has."""
        raise NotImplementedError

    def wrong_groups(self, tables: Tables, tokens: int) -> list[int]:
        """Return the groups whose checkpoint after the first ``tokens`` has a wrong byte."""
        raise NotImplementedError

    def _write_token(self, tables: Tables, position: int) -> None:
        block, slot = divmod(position, self._block_tokens)
        pages = [table[block] for table in tables.checkpoints]
        self._words[pages, slot] = self._words[tables.full[block], slot] ^ self._masks[:, None]


class WindowPages(CheckpointPages):
    """The pages of groups that attend to the last ``window_tokens``."""

    def __init__(self, words: Words, groups: int, window_tokens: int) -> None:
        super().__init__(words, groups)
        self._window_tokens = window_tokens

    def write(self, tables: Tables, start: int, end: int) -> None:
        if end - start == 1:
            self._write_token(tables, start)
            return
        rows = self._read(tables.full, start, end)
        for table, mask in zip(tables.checkpoints, self._masks, strict=True):
            self._words[self._locate(table, start, end)] = rows ^ mask

    def wrong_groups(self, tables: Tables, tokens: int) -> list[int]:
        # The window includes the next token. Caches hold whole pages, so all of the first page is checked.
        first_attended = max(0, tokens + 1 - self._window_tokens)
        start = first_attended - first_attended % self._block_tokens
        rows = self._read(tables.full, start, tokens)
        return [
            group
            for group, table in enumerate(tables.checkpoints)
            if not np.array_equal(self._read(table, start, tokens), rows ^ self._masks[group])
        ]

    def _read(self, table: Sequence[int], start: int, end: int) -> Words:
        return self._words[self._locate(table, start, end)]

    def _locate(self, table: Sequence[int], start: int, end: int) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
        """Return the page and the slot of each token."""
        first_block, first_slot = divmod(start, self._block_tokens)
        offsets, slots = np.divmod(np.arange(first_slot, first_slot + end - start), self._block_tokens)
        return np.asarray(table[first_block:])[offsets], slots


class StatePages(CheckpointPages):
    """The pages of recurrent groups. As in vLLM, the state after a token is in the page of that token's block."""

    def write(self, tables: Tables, start: int, end: int) -> None:
        has_previous_state = start % self._block_tokens != 0
        if end - start == 1 and has_previous_state:
            self._write_token(tables, start)
            return
        block = (end - 1) // self._block_tokens
        pages = [table[block] for table in tables.checkpoints]
        self._words[pages] = self._state(tables.full, end) ^ self._masks[:, None, None]

    def export(self, full_table: Sequence[int], tokens: int, group: int, page: int) -> None:
        """Store a group's state after the first ``tokens`` in a page outside its block table."""
        self._words[page] = self._state(full_table, tokens) ^ self._masks[group]

    def wrong_groups(self, tables: Tables, tokens: int) -> list[int]:
        block = (tokens - 1) // self._block_tokens
        state = self._state(tables.full, tokens)
        return [
            group
            for group, table in enumerate(tables.checkpoints)
            if not np.array_equal(self._words[table[block]], state ^ self._masks[group])
        ]

    def _state(self, full_table: Sequence[int], tokens: int) -> Words:
        block, last_slot = divmod(tokens - 1, self._block_tokens)
        state: Words = self._words[full_table[block]].copy()
        older = slice(last_slot + 1, None)
        state[older] = self._words[full_table[block - 1], older] if block else 0
        return state
