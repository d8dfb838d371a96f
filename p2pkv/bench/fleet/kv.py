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
MASK: Final = (1 << 64) - 1
ODD: Final = 0x9E3779B97F4A7C15

Words = NDArray[np.uint64]


class Context:
    """The hashes of a request's tokens so far."""

    def __init__(self, length: int = 0, last: int = 0, digest: int = 0) -> None:
        self.length, self._last, self._digest = length, last, digest

    def extend(self, tokens: Sequence[int] | Words) -> Words:
        """Append tokens, and return the hash of the prefix that ends with each."""
        odd = odd_numbers(self.length, len(tokens))
        mixed = (np.asarray(tokens, np.uint64) + (odd << 20)) * ODD
        hashes: Words = np.cumsum((mixed ^ (mixed >> 29)) * ODD) + np.uint64(self._last)
        self.length, self._last = self.length + len(tokens), int(hashes[-1])
        self._digest = (self._digest + int(hashes @ odd)) & MASK
        return hashes

    def append(self, token: int) -> int:
        """Do what :meth:`extend` does for one token, without the overhead of arrays."""
        odd = 2 * self.length + 1
        mixed = (token + (odd << 20)) * ODD & MASK
        self.length, self._last = self.length + 1, (self._last + (mixed ^ (mixed >> 29)) * ODD) & MASK
        self._digest = (self._digest + self._last * odd) & MASK
        return self._last

    @property
    def digest(self) -> int:
        """The hash of all KV so far, from which outputs are sampled."""
        return self._digest

    def corrupt(self) -> None:
        """Make the following outputs wrong. This reports wrong KV that the digest does not cover."""
        self._digest = (self._digest + ODD) & MASK

    def sample(self) -> int:
        """Return the next output token."""
        return FIRST_ID + (((self._digest ^ (self._digest >> 29)) * ODD & MASK) * len(WORDS) >> 64)


def right_output(prompt: bytes, tokens: int) -> str:
    """Return the words, without spaces, that follow a prompt. The prompt has one index into ``WORDS`` per token."""
    context, words = Context(), []
    context.extend(np.frombuffer(prompt, np.uint8).astype(np.uint64) + FIRST_ID)
    for _ in range(tokens):
        context.append(token := context.sample())
        words.append(WORDS[token - FIRST_ID])
    return "".join(words)


def odd_numbers(first: int, count: int) -> Words:
    """Return the weights of ``count`` positions."""
    return np.arange(2 * first + 1, 2 * (first + count), 2, dtype=np.uint64)
