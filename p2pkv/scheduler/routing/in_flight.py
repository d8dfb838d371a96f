"""Tracks prompts that have been sent to an engine but whose KV blocks are not in the prefix index yet. This module
performs no I/O.

Without this tracking, a burst of requests about one new document would make every engine prefill the document.

Each prompt is recorded under a sample of its block keys: the first eight keys, and then four keys for each doubling of
the prefix length.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Sequence
from typing import Final

from p2pkv.scheduler.engines.endpoint import Endpoint

INDEX_S: Final = 2.0
"""Assumed maximum delay in seconds between a request's first token and the appearance of its prompt's blocks in the
prefix index.
"""
KEYS_MAX: Final = 100_000
"""Maximum number of block keys in the current table of in-flight prompts. When the table is full, a new table is
started, and only the most recent full table is kept.
"""
_DEPTHS: Final = (1, 2, 3, *(steps << doubling for doubling in range(20) for steps in (4, 5, 6, 7)))


class InFlightPrompt:
    """A prompt that an engine is prefilling. ``until`` is the time at which this record expires, and is set by the code
    that forwards the request. ``listed`` is the number of its blocks that the index had when it was sent.
    """

    __slots__ = ("blocks", "endpoint", "last", "listed", "until")

    def __init__(self, endpoint: Endpoint, keys: Sequence[int], listed: int) -> None:
        self.listed = listed
        self.endpoint = endpoint
        self.blocks = len(keys)
        self.last = keys[-1]
        self.until = math.inf


class InFlightPrompts:
    """The prompts that engines are prefilling, indexed by block key. Not thread-safe."""

    def __init__(self) -> None:
        self._new: dict[int, InFlightPrompt] = {}
        self._old: dict[int, InFlightPrompt] = {}

    def add(self, endpoint: Endpoint, keys: Sequence[int], known: int) -> InFlightPrompt:
        """Record that a prompt is being sent to an engine. ``known`` is the number of leading blocks that are already
        in the prefix index, and must be less than the number of ``keys``.
        """
        if len(self._new) >= KEYS_MAX:
            self._new, self._old = {}, self._new
        prompt = InFlightPrompt(endpoint, keys, known)
        for depth in sampled_lengths(known, len(keys)):
            self._new[keys[depth - 1]] = prompt
        return prompt

    def longest(
        self, keys: Sequence[int], known: int, now: float, *, whole_only: bool = False
    ) -> tuple[Endpoint, int] | None:
        """Find the in-flight prompt that shares the longest prefix with ``keys``. Return its engine and the shared
        length in blocks, or None if that length does not exceed ``known``.

        With ``whole_only``, a prompt counts only if all its keys are shared, as a state checkpoint at its end requires.
        """
        for depth in reversed(sampled_lengths(known, len(keys))):
            prompt = self._new.get(keys[depth - 1]) or self._old.get(keys[depth - 1])
            if prompt is not None and now < prompt.until:
                if prompt.until != math.inf and known < prompt.listed:
                    continue  # its prefill has ended, and its prefix has been evicted
                whole = prompt.blocks <= len(keys) and keys[prompt.blocks - 1] == prompt.last
                if whole_only and not whole:
                    continue
                blocks = prompt.blocks if whole else depth
                return (prompt.endpoint, blocks) if blocks > known else None
        return None


def sampled_lengths(known: int, blocks: int) -> Sequence[int]:
    """Return the prefix lengths, in blocks, at which an in-flight prompt is recorded or looked up.

    The lengths are a slice of a fixed increasing sequence. The slice starts at the last length that is at most
    ``known``, and ends at the last length that is at most ``blocks``.
    """
    return _DEPTHS[max(0, bisect_right(_DEPTHS, known) - 1) : bisect_right(_DEPTHS, blocks)]
