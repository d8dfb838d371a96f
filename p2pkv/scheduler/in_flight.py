"""Prompts that were sent to an engine and are not in the index yet. Pure.

Without them a burst of questions about one new document would have every engine compute it. A prompt is remembered by
a few of its blocks' keys: the first eight, then four for each doubling of its length.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Sequence
from typing import Final

from p2pkv.scheduler.endpoint import Endpoint

KEYS_MAX: Final = 100_000
"""In each of two generations."""
_DEPTHS: Final = (1, 2, 3, *(steps << doubling for doubling in range(20) for steps in (4, 5, 6, 7)))


class InFlightPrompt:
    """A prompt that an engine computes. Whoever sent it sets ``until``, from when on the index knows better."""

    __slots__ = ("blocks", "endpoint", "last", "until")

    def __init__(self, endpoint: Endpoint, keys: Sequence[int]) -> None:
        self.endpoint = endpoint
        self.blocks = len(keys)
        self.last = keys[-1]
        self.until = math.inf


class InFlightPrompts:
    """The prompts that engines are computing, by their blocks' keys. Not thread-safe."""

    def __init__(self) -> None:
        self._new: dict[int, InFlightPrompt] = {}
        self._old: dict[int, InFlightPrompt] = {}

    def add(self, endpoint: Endpoint, keys: Sequence[int], known: int) -> InFlightPrompt:
        """A prompt goes to an engine. The index has its first ``known`` blocks, and there is one more at least."""
        if len(self._new) >= KEYS_MAX:
            self._new, self._old = {}, self._new
        prompt = InFlightPrompt(endpoint, keys)
        for depth in _between(known, len(keys)):
            self._new[keys[depth - 1]] = prompt
        return prompt

    def longest(self, keys: Sequence[int], known: int, now: float) -> tuple[Endpoint, int] | None:
        """The engine that computes most of a prompt, and how many blocks, if these are more than ``known``."""
        for depth in reversed(_between(known, len(keys))):
            prompt = self._new.get(keys[depth - 1]) or self._old.get(keys[depth - 1])
            if prompt is not None and now < prompt.until:
                whole = prompt.blocks <= len(keys) and keys[prompt.blocks - 1] == prompt.last
                blocks = prompt.blocks if whole else depth
                return (prompt.endpoint, blocks) if blocks > known else None
        return None


def _between(known: int, blocks: int) -> Sequence[int]:
    """Remembered depths up to ``blocks``, from the last one that is known."""
    return _DEPTHS[max(0, bisect_right(_DEPTHS, known) - 1) : bisect_right(_DEPTHS, blocks)]
