"""Predicts how many pages vLLM allocates for requests, over all KV cache groups. This module performs no I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

STATE_PAGES_PER_STEP: Final = 2
"""A step of a prefill takes one page for its last recurrent state, and one for a checkpoint inside the step."""


class _Group(NamedTuple):
    block_tokens: int
    skipped_tokens: Callable[[int], int]
    computed_pages_max: float
    """The most pages that one request takes in the steps that a prediction covers."""


def _group(manager: Any, steps: int) -> _Group:
    pages_max = manager.max_admission_blocks_per_request or math.inf  # a sliding window reuses its own pages
    if hasattr(manager, "num_speculative_blocks"):
        pages_max = steps * STATE_PAGES_PER_STEP + manager.num_speculative_blocks
    elif type(manager).__name__ == "CircularBufferManager":
        return _Group(manager.block_size, lambda tokens: tokens, 1)
    return _Group(manager.block_size, manager.get_num_skipped_tokens, pages_max)


class PageDemand:
    """The page demand of an engine. ``managers`` has vLLM's manager of each KV cache group, shared or not.

    Args:
        steps: the number of steps for which :meth:`to_compute` predicts.
    """

    def __init__(self, managers: Sequence[Any], steps: int) -> None:
        self._groups = [_group(manager, steps) for manager in managers]

    @property
    def groups(self) -> int:
        """The number of KV cache groups."""
        return len(self._groups)

    def blocks_to_resume(self, group: int, tokens: int) -> range:
        """Return the full blocks of a group that a request needs to continue after ``tokens`` tokens."""
        block_tokens, skipped_tokens, _ = self._groups[group]
        return range(max(0, skipped_tokens(tokens)) // block_tokens, tokens // block_tokens)

    def to_reach(self, have: int, end: int) -> int:
        """Return the least number of new pages that a request with ``have`` tokens holds once it has ``end``."""
        pages = 0
        for group in self._groups:
            first = max(have, group.skipped_tokens(end))
            pages += math.ceil(max(0, end - first) / group.block_tokens)
        return pages

    def to_compute(self, tokens: int, requests: int = 1) -> int:
        """Return the number of new pages in which some requests together compute ``tokens`` tokens."""
        pages = 0.0
        for group in self._groups:
            pages += min(math.ceil(tokens / group.block_tokens), max(1, requests) * group.computed_pages_max)
        return int(pages)
