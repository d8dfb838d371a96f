"""Mirrors the head of vLLM's queue of free pages. Runs on the scheduler thread."""

from __future__ import annotations

import itertools
from collections import OrderedDict
from collections.abc import Iterable, Sequence, Set
from typing import Any

from p2pkv.connectors.vllm.paged.internals import move_to_head


class Lead:
    """A ``QueueListener`` that holds the free pages that vLLM will reuse next, in that order.

    Its last page is the cursor from which it grows, so it walks over each free page only once.

    Args:
        queue: vLLM's ``FreeKVCacheBlockQueue``.
    """

    def __init__(self, queue: Any) -> None:
        self._queue = queue
        self._blocks: OrderedDict[int, Any] = OrderedDict()  # by page
        self._renewed: list[int] = []
        self._unneeded: dict[int, Any] = {}  # by page, until they move to the head
        self.unreported: dict[int, None] = {}
        """The pages that :meth:`take_changes` has not returned with their current contents."""

    def size(self, hits: Set[int]) -> int:
        """Return the number of pages, without the ``hits`` that waiting requests will take out of the queue."""
        return len(self._blocks) - sum(map(self._blocks.__contains__, hits))

    def extend(self, pages: int, hits: Set[int]) -> None:
        """Grow to ``pages`` pages besides ``hits``, or to the whole queue."""
        missing = pages - self.size(hits)
        cursor = next(reversed(self._blocks.values()), None)
        for block in self._queue.iter_blocks_after(cursor):
            if missing <= 0:
                return
            page = block.block_id
            if page not in self._blocks:
                self._blocks[page] = block
                self.unreported[page] = None
                missing -= page not in hits

    def first(self, pages: int, hits: Set[int]) -> set[int]:
        """Return the pages that a request with these ``hits`` would get if it allocated ``pages`` pages now."""
        self.extend(pages, hits)
        others = itertools.filterfalse(hits.__contains__, self._blocks)
        return set(itertools.islice(others, pages))

    def add_unneeded(self, blocks: Iterable[Any]) -> None:
        """Remember pages that should be reused before other cached ones, in that order, unless a request uses them."""
        self._unneeded.update((block.block_id, block) for block in blocks if not block.ref_cnt)

    def advance_unneeded(self, pages: int, hits: Set[int]) -> None:
        """Move the unneeded pages to the head, unless the next ``pages`` pages are empty. They may yet serve a hit."""
        if not self._unneeded:
            return
        following = itertools.islice(self._queue.iter_blocks_after(None), pages)
        if all(block.block_hash is None for block in following):
            return
        blocks = [block for page, block in self._unneeded.items() if page not in hits]
        self._unneeded.clear()
        move_to_head(self._queue, blocks)
        self.on_prepended(blocks)

    def take_changes(self, hits: Set[int]) -> tuple[list[int], list[int]]:
        """Return the pages that have joined, except for ``hits``, and those that requests have taken out again."""
        joined = list(itertools.filterfalse(hits.__contains__, self.unreported))
        self.unreported = dict.fromkeys(filter(hits.__contains__, self.unreported))
        renewed = self._renewed
        self._renewed = []
        return joined, renewed

    def report_again(self) -> None:
        """Make :meth:`take_changes` return all pages, for an agent that knows none of them."""
        self.unreported = dict.fromkeys(self._blocks)

    def on_published(self, pages: Sequence[int]) -> None:
        """Handle newly shared pages, given in prompt order. Their request may have freed them already."""
        self.unreported.update(dict.fromkeys(filter(self._blocks.__contains__, reversed(pages))))

    def on_popped(self, blocks: Iterable[Any]) -> None:
        """Drop pages that vLLM reuses."""
        for block in blocks:
            self._blocks.pop(block.block_id, None)
            self._unneeded.pop(block.block_id, None)
            self.unreported.pop(block.block_id, None)

    def on_removed(self, block: Any) -> None:
        """Drop a page that leaves the queue with its contents."""
        page = block.block_id
        self._unneeded.pop(page, None)
        if page in self._blocks:
            del self._blocks[page]
            self.unreported.pop(page, None)
            self._renewed.append(page)

    def on_prepended(self, blocks: Sequence[Any]) -> None:
        """Add pages that vLLM will reuse before all others."""
        for block in reversed(blocks):
            self._blocks[block.block_id] = block
            self._blocks.move_to_end(block.block_id, last=False)
        self.unreported.update(dict.fromkeys(block.block_id for block in blocks))

    def on_inserted(self) -> None:
        """Add the pages that vLLM has put between others of the lead."""
        known = self._blocks
        known_left = len(known)
        self._blocks = OrderedDict()
        for block in self._queue.iter_blocks_after(None):
            if not known_left:
                return
            self._blocks[block.block_id] = block
            if block.block_id in known:
                known_left -= 1
            else:
                self.unreported[block.block_id] = None
