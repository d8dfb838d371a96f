"""Predicts how many pages vLLM allocates for requests, over all KV cache groups. This module performs no I/O."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

STATE_PAGES_PER_STEP: Final = 2
"""A step of a prefill takes one page for its last recurrent state, and one for a checkpoint inside the step."""
DECODE_AHEAD_TOKENS: Final = 64
"""A request's next page counts once it is this near. Decoding these tokens leaves ample time for a save."""


class _Group(NamedTuple):
    block_tokens: int
    skipped_tokens: Callable[[int], int]
    computed_pages_max: float
    """The most pages that one request takes in the steps that a prediction covers."""
    blocks_by_request: Mapping[str, Sequence[Any]]


def _group(manager: Any, steps: int) -> _Group:
    pages_max = manager.max_admission_blocks_per_request or math.inf  # a sliding window reuses its own pages
    if hasattr(manager, "num_speculative_blocks"):
        pages_max = steps * STATE_PAGES_PER_STEP + manager.num_speculative_blocks
    elif type(manager).__name__ == "CircularBufferManager":
        return _Group(manager.block_size, lambda tokens: tokens, 1, manager.req_to_blocks)
    return _Group(manager.block_size, manager.get_num_skipped_tokens, pages_max, manager.req_to_blocks)


class PageDemand:
    """The page demand of an engine. ``managers`` has vLLM's manager of each KV cache group, shared or not.

    Args:
        steps: the number of steps for which :meth:`to_compute` predicts.
    """

    def __init__(self, managers: Sequence[Any], steps: int) -> None:
        self._groups = [_group(manager, steps) for manager in managers]
        self._groups_by_block_tokens = Counter(group.block_tokens for group in self._groups)

    def blocks_to_resume(self, group: int, tokens: int) -> range:
        """Return the full blocks of a group that a request needs to continue after ``tokens`` tokens."""
        block_tokens = self._groups[group].block_tokens
        skipped_tokens = self._groups[group].skipped_tokens
        return range(max(0, skipped_tokens(tokens)) // block_tokens, tokens // block_tokens)

    def to_reach(self, have: int, end: int) -> int:
        """Return the least number of new pages that a request with ``have`` tokens holds once it has ``end``."""
        pages = 0
        for group in self._groups:
            first = max(have, group.skipped_tokens(end))
            pages += math.ceil(max(0, end - first) / group.block_tokens)
        return pages

    def to_compute(self, tokens: int) -> int:
        """Return the number of new pages in which a new request computes ``tokens`` tokens."""
        pages = 0.0
        for group in self._groups:
            pages += min(math.ceil(tokens / group.block_tokens), group.computed_pages_max)
        return int(pages)

    def to_continue(self, tokens: int, prefills: Mapping[str, int]) -> int:
        """Return the number of new pages in which the running requests compute ``tokens`` more tokens together.

        ``prefills`` has the number of prompt tokens that are left, by request ID.
        """
        pages = 0
        for group in self._groups:
            group_pages = math.ceil(tokens / group.block_tokens)
            if group.computed_pages_max < math.inf:
                growth = sum(_growth(group, name, tokens_left) for name, tokens_left in prefills.items())
                group_pages = min(group_pages, growth)
            pages += group_pages
        return pages

    def to_decode(self, positions: Collection[int]) -> int:
        """Return the number of pages that requests at these positions will soon begin, possibly in the same step."""
        pages = 0
        for block_tokens, groups in self._groups_by_block_tokens.items():
            pages += groups * sum(-position % block_tokens < DECODE_AHEAD_TOKENS for position in positions)
        return pages


def _growth(group: _Group, name: str, tokens_left: int) -> int:
    """Return the number of pages that a prefill takes from others, in a group with a window or a recurrent state.

    It reuses its own pages that have no hash, because vLLM frees those to the head of the queue.
    """
    pages_max = int(group.computed_pages_max)
    latest = group.blocks_by_request.get(name, ())[-pages_max:]
    reusable = sum(block.block_hash is None and not block.is_null for block in latest)
    return min(math.ceil(tokens_left / group.block_tokens), pages_max - reusable)
