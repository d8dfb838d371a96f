"""The paced model's KV cache, which holds the hashes of :mod:`p2pkv.bench.fleet.kv`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from p2pkv.bench.fleet.kv import MASK, ODD, Context, Words, odd_numbers

READ_PAGES: Final = 16
"""Pages that are gathered at a time, so that their copy stays in the CPU's cache."""


class Pages:
    """A rank's KV cache of shape (pages, tokens per page, words per token). A token's bytes differ between heads."""

    def __init__(self, words: Words, head: int = 0) -> None:
        self._words, self._block_tokens = words, words.shape[1]
        # A token's KV is its hash times `_spread`. The dot product of the two vectors is 1, so `_fold` undoes that.
        self._fold = odd_numbers(head * words.shape[2], words.shape[2])
        self._fold[0] = 1
        self._spread = self._fold * ODD
        self._spread[0] = (1 - int(self._spread[1:] @ self._fold[1:])) & MASK

    def read(self, pages: Sequence[int], tokens: int) -> Context:
        """Return the context of a request whose first ``tokens`` are cached in ``pages``, from all of their bytes."""
        if not tokens:
            return Context()
        used = pages[: -(-tokens // self._block_tokens)]
        parts = (self._words[used[at : at + READ_PAGES]] for at in range(0, len(used), READ_PAGES))
        hashes = np.concatenate([np.einsum("ptw,w->pt", each, self._fold) for each in parts], axis=None)[:tokens]
        return Context(tokens, int(hashes[-1]), int(hashes @ odd_numbers(0, tokens)))

    def write(self, pages: Sequence[int], context: Context, tokens: Sequence[int]) -> None:
        """Append tokens to a context, and store their KV."""
        first, slot = divmod(context.length, self._block_tokens)
        if len(tokens) == 1:
            self._words[pages[first], slot] = self._spread * context.append(tokens[0])
        else:
            offsets, slots = np.divmod(np.arange(slot, slot + len(tokens)), self._block_tokens)
            self._words[np.asarray(pages[first:])[offsets], slots] = np.outer(context.extend(tokens), self._spread)
