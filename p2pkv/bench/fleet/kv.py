"""What the paced model computes. A token's KV is a hash of the previous token's KV, as read from the pages. Each output
token is a hash of every byte of KV before it. A client can compute the right output from the prompt alone.

The hashes are sums modulo 2^64 with odd weights. So they do not depend on how a prompt is split into steps, and a
change to any one word always changes them.
"""

from __future__ import annotations

import string
from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

WORDS: Final = string.ascii_letters[:32]
"""The vocabulary of all prompts and outputs. After a space, each word is one token for any common tokenizer."""
FIRST_ID: Final = 300
"""The token ID of the first word. Every model's vocabulary has these IDs."""
READ_PAGES: Final = 16
"""Pages that are gathered at a time, so that their copy stays in the CPU's cache."""
_MASK: Final = (1 << 64) - 1
_ODD: Final = 0x9E3779B97F4A7C15

Words = NDArray[np.uint64]


class Context:
    """The hashes of a request's tokens so far."""

    def __init__(self, length: int = 0, last: int = 0, digest: int = 0) -> None:
        self.length, self._last, self._digest = length, last, digest

    def extend(self, tokens: Sequence[int] | Words) -> Words:
        """Append tokens, and return the hash of the prefix that ends with each."""
        odd = _odd_numbers(self.length, len(tokens))
        mixed = (np.asarray(tokens, np.uint64) + (odd << 20)) * _ODD
        hashes: Words = np.cumsum((mixed ^ (mixed >> 29)) * _ODD) + np.uint64(self._last)
        self.length, self._last = self.length + len(tokens), int(hashes[-1])
        self._digest = (self._digest + int(hashes @ odd)) & _MASK
        return hashes

    def append(self, token: int) -> int:
        """Do what :meth:`extend` does for one token, without the overhead of arrays."""
        odd = 2 * self.length + 1
        mixed = (token + (odd << 20)) * _ODD & _MASK
        self.length, self._last = self.length + 1, (self._last + (mixed ^ (mixed >> 29)) * _ODD) & _MASK
        self._digest = (self._digest + self._last * odd) & _MASK
        return self._last

    @property
    def digest(self) -> int:
        """The hash of all KV so far, from which outputs are sampled."""
        return self._digest

    def corrupt(self) -> None:
        """Make the following outputs wrong. This reports wrong KV that the digest does not cover."""
        self._digest = (self._digest + _ODD) & _MASK

    def sample(self) -> int:
        """Return the next output token."""
        return FIRST_ID + (((self._digest ^ (self._digest >> 29)) * _ODD & _MASK) * len(WORDS) >> 64)


class Pages:
    """A rank's KV cache of shape (pages, tokens per page, words per token). A token's bytes differ between heads."""

    def __init__(self, words: Words, head: int = 0) -> None:
        self._words, self._block_tokens = words, words.shape[1]
        # A token's KV is its hash times `_spread`. The dot product of the two vectors is 1, so `_fold` undoes that.
        self._fold = _odd_numbers(head * words.shape[2], words.shape[2])
        self._fold[0] = 1
        self._spread = self._fold * _ODD
        self._spread[0] = (1 - int(self._spread[1:] @ self._fold[1:])) & _MASK

    def read(self, pages: Sequence[int], tokens: int) -> Context:
        """Return the context of a request whose first ``tokens`` are cached in ``pages``, from all of their bytes."""
        if not tokens:
            return Context()
        used = pages[: -(-tokens // self._block_tokens)]
        parts = (self._words[used[at : at + READ_PAGES]] for at in range(0, len(used), READ_PAGES))
        hashes = np.concatenate([np.einsum("ptw,w->pt", each, self._fold) for each in parts], axis=None)[:tokens]
        return Context(tokens, int(hashes[-1]), int(hashes @ _odd_numbers(0, tokens)))

    def write(self, pages: Sequence[int], context: Context, tokens: Sequence[int]) -> None:
        """Append tokens to a context, and store their KV."""
        first, slot = divmod(context.length, self._block_tokens)
        if len(tokens) == 1:
            self._words[pages[first], slot] = self._spread * context.append(tokens[0])
        else:
            offsets, slots = np.divmod(np.arange(slot, slot + len(tokens)), self._block_tokens)
            self._words[np.asarray(pages[first:])[offsets], slots] = np.outer(context.extend(tokens), self._spread)


def right_output(prompt: bytes, tokens: int) -> str:
    """Return the words, without spaces, that follow a prompt. The prompt has one index into ``WORDS`` per token."""
    context, words = Context(), []
    context.extend(np.frombuffer(prompt, np.uint8).astype(np.uint64) + FIRST_ID)
    for _ in range(tokens):
        context.append(token := context.sample())
        words.append(WORDS[token - FIRST_ID])
    return "".join(words)


def _odd_numbers(first: int, count: int) -> Words:
    return np.arange(2 * first + 1, 2 * (first + count), 2, dtype=np.uint64)
