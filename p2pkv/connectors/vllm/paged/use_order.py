"""Repeats the order of vLLM's free queue in another shard, from the relayed uses of pages. Performs no I/O.

If all hosts get the stop signal together, a shard cannot ask the scheduler for that order. It must still save the same
prompts as the first shard when not all fit, because a hit needs every shard.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

PageUse: TypeAlias = tuple[int, int, int]
"""A page's ID, the step in which it was freed or :data:`IN_USE`, and the number of tokens up to its block's end."""
IN_USE: Final = 1 << 62


class UseOrder:
    """Ranks a shard's pages as ``PoolWatch.reuse_order`` does. One thread reports, and any thread may call
    the other methods.
    """

    def __init__(self) -> None:
        self._use_by_page: dict[int, PageUse] = {}

    def record(self, uses: Iterable[PageUse]) -> None:
        """Replace the last use of these pages."""
        self._use_by_page.update({use[0]: use for use in uses})

    def pages(self) -> list[int]:
        """List the pages, the least recently used first, and each prompt from its end. Some may have been emptied."""
        uses = self._use_by_page.copy().values()
        ranked = sorted((step, -end_tokens, page) for page, step, end_tokens in uses)
        return [page for _, _, page in ranked]

    def pages_in_use(self) -> set[int]:
        """Return the pages that requests hold."""
        return {page for page, step, _ in self._use_by_page.copy().values() if step == IN_USE}
