"""Removes the blocks that were deleted from the cell from vLLM's own prefix cache. Runs on the scheduler thread.

A deleted page loses its hash, but stays with the requests that hold it. They run on unchanged, with private hashes, so
that they do not cache or share their prompts again.
"""

from __future__ import annotations

import functools
import logging
import weakref
from collections.abc import Callable, Iterable
from itertools import compress
from typing import Any, Final

from vllm.v1.core.kv_cache_utils import get_block_hash

from p2pkv.connectors.link.deletions import DeletedBlocks

logger = logging.getLogger("vllm.p2pkv")

CHUNK_KEYS_PER_PAGE_MAX: Final = 2
"""Size of a table of chunk keys, relative to the block pool, beyond which it drops the hashes that no page has."""


class DeletedPages:
    """Applies deletions to the pages and requests of vLLM's ``Scheduler``, which may still be under construction.

    Args:
        make_private: gives a request block hashes that no other request has.
        apply_pending: callback that passes new deletions to :meth:`remove`. It precedes each step and each new request.
    """

    def __init__(self, scheduler: Any, make_private: Callable[[Any], None], apply_pending: Callable[[], None]) -> None:
        self._scheduler = scheduler
        self._make_private = make_private
        self._private: weakref.WeakSet[Any] = weakref.WeakSet()
        self._has_started = False
        # By hashes per chunk: for a hash inside a chunk, the key of the latest chunk that has included it.
        self._chunk_keys: dict[int, dict[bytes, bytes]] = {}

        def hooked(original: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
            self._has_started = True
            apply_pending()
            return original(*arguments, **named)

        for name in ("add_request", "schedule"):
            setattr(scheduler, name, functools.partial(hooked, getattr(scheduler, name)))

    def track_chunks(self, sizes: Iterable[int]) -> None:
        """Make a chunk's deletion remove all its pages. Its key is only the last one's hash.

        ``sizes`` has the number of hashes in a chunk of each KV cache group.
        """
        self._chunk_keys = {size: {} for size in sizes if size > 1}
        free = self._scheduler._free_request_blocks

        def hooked(request: Any, *arguments: Any, **named: Any) -> Any:
            self._record_chunks(request)
            self._forget_uncached()
            return free(request, *arguments, **named)

        self._scheduler._free_request_blocks = hooked

    def has_any(self, deleted: DeletedBlocks) -> bool:
        """Return whether the prefix cache has a deleted page. Any thread may call this."""
        return self._has_started and bool(self._find(deleted))

    def remove(self, deleted: DeletedBlocks) -> list[Any]:
        """Apply a deletion, and return the requests that have become private."""
        for request in self._scheduler.requests.values():
            self._record_chunks(request)
        pages = self._find(deleted)
        self._scheduler.kv_cache_manager.evict_blocks(pages)

        affected = [request for request in self._scheduler.requests.values() if self._is_affected(request, deleted)]
        for request in affected:
            self._private.add(request)
            self._make_private(request)
        if pages or affected:
            text = "p2pkv: a deletion removed %d pages from the prefix cache; %d requests continue without sharing"
            logger.info(text, len(pages), len(affected))
        return affected

    def _find(self, deleted: DeletedBlocks) -> set[int]:
        pages, hashes = self._cached()
        found = set(compress(pages, deleted.among(hashes)))
        for keys in self._chunk_keys.values():
            found.update(compress(pages, deleted.among([keys.get(each, each) for each in hashes])))
        return found

    def _cached(self) -> tuple[list[int], list[bytes]]:
        """Return the prefix cache's entries as page IDs and their hashes. A page may have several entries."""
        pool = self._scheduler.kv_cache_manager.block_pool
        entries = [(block.block_id, key) for block in pool.blocks if (key := block.block_hash) is not None]
        for page, keys in pool.cached_block_hashes_by_block.copy().items():  # copies, for other threads
            entries += [(page, key) for key in keys.copy()]
        return [page for page, _ in entries], [get_block_hash(key) for _, key in entries]

    def _record_chunks(self, request: Any) -> None:
        hashes = request.block_hashes
        for size, keys in self._chunk_keys.items():
            ends = hashes[size - 1 :: size]
            for offset in range(size - 1):
                keys.update(zip(hashes[offset::size], ends, strict=False))

    def _forget_uncached(self) -> None:
        for size, keys in self._chunk_keys.items():
            if len(keys) > CHUNK_KEYS_PER_PAGE_MAX * len(self._scheduler.kv_cache_manager.block_pool.blocks):
                _, hashes = self._cached()
                self._chunk_keys[size] = {each: keys[each] for each in hashes if each in keys}

    def _is_affected(self, request: Any, deleted: DeletedBlocks) -> bool:
        return request not in self._private and (deleted.everything or any(deleted.among(request.block_hashes)))
