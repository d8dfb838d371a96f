"""Lists a draining node's blocks in the order of hand-over: recently used prompts first, each from its beginning.

The list is produced while peers pull, because a disk can hold more blocks than a drain has time or memory to list.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from itertools import compress
from typing import Final

import msgspec

from p2pkv.agent.cache.service import CacheService
from p2pkv.errors import Busy, InvalidArgument
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.index.prompt_walk import PromptWalk, batches
from p2pkv.types import Layout

RESTARTS_MAX: Final = 8
"""Maximum number of times that a scan restarts because the block at its cursor has been evicted."""
AHEAD_PAGES_MAX: Final = 4_096
"""Number of pages (a million blocks, or 35 MB) by which the scan may lead the hand-over. Reads change the LRU order, so
the scan has to record it early.
"""
AHEAD_STEP_PAGES: Final = 32
STEP_BLOCKS: Final = 1_024

Pages = Callable[[int, bytes], Awaitable[list[bytes]]]
"""Async callback that lists a namespace's KV blocks in the arena or on one disk, most recently used first. It takes the
namespace and the last block hash of the previous page, and returns the next page of block hashes.
"""
Listing = AsyncIterator[tuple[Layout, list[bytes]]]


class DrainOrder:
    """One pass over this node's blocks, which lists each block once. Runs on the event loop thread.

    Args:
        wanted: callback that returns whether more blocks of a layout should be listed.
    """

    def __init__(self, service: CacheService, prompts: PromptOrder, wanted: Callable[[Layout], bool]) -> None:
        self._service = service
        self._wanted = wanted
        self._walk = PromptWalk(prompts, service.store.layouts)

    async def blocks(self, stores: Sequence[Pages]) -> Listing:
        """Yield the blocks of some stores in batches. Layouts that a running engine uses come first."""
        scan = self._scan(stores)
        ahead = deque[tuple[Layout, bytes]]()
        while True:
            for _ in range(min(AHEAD_STEP_PAGES, AHEAD_PAGES_MAX - len(ahead))):
                if (found := await anext(scan, None)) is None:
                    break
                ahead.append((found[0], msgspec.msgpack.encode(found[1])))
            if not ahead:
                return
            layout, packed = ahead.popleft()
            if self._wanted(layout):
                async for batch in self._prompts_of(layout.namespace, msgspec.msgpack.decode(packed)):
                    yield batch
            await asyncio.sleep(0)  # reading a page may not yield to the event loop

    async def _scan(self, stores: Sequence[Pages]) -> Listing:
        """Yield a page of each layout and store in turn, because one model's layouts are useless without each other."""
        store = self._service.store
        layouts = [layout for layout in store.layouts() if not store.is_retired(layout.namespace)]
        in_use = set(self._service.blocks.layouts.in_use)
        for group in [each for each in layouts if each in in_use], [each for each in layouts if each not in in_use]:
            turns = deque((layout, _read_pages(pages, layout.namespace)) for layout in group for pages in stores)
            while turns:
                layout, reader = turns.popleft()
                if self._wanted(layout) and (page := await anext(reader, None)):
                    turns.append((layout, reader))
                    yield layout, page

    async def _prompts_of(self, namespace: int, page: list[bytes]) -> Listing:
        """Yield what this node has of a page's prompts. Their beginnings may be cold or on disk."""
        for part in batches(self._walk.prompts(namespace, page), STEP_BLOCKS):
            layout = self._service.store.layout(part.namespace)
            if layout is not None and self._wanted(layout):
                present = self._service.blocks.present(part.namespace, part.hashes)
                yield layout, list(compress(part.hashes, present))
            await asyncio.sleep(0)


async def _read_pages(pages: Pages, namespace: int) -> AsyncIterator[list[bytes]]:
    """Yield each page once the next one has been read, because a peer's pull would move the cursor's block."""
    held, after, restarts = list[bytes](), b"", 0
    while restarts <= RESTARTS_MAX:
        try:
            page = await pages(namespace, after)
        except (Busy, InvalidArgument):
            after, restarts = b"", restarts + 1
            continue
        if not page:
            break
        if held:
            yield held
        held, after = page, page[-1]
    if held:
        yield held
