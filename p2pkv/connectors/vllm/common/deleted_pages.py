"""Removes the blocks that were deleted from the cell from vLLM's own prefix cache. Runs on the scheduler thread.

A deleted page loses its hash, but stays with the requests that hold it. They run on unchanged, with private hashes, so
that they do not cache or share their prompts again.
"""

from __future__ import annotations

import functools
import logging
import weakref
from collections.abc import Callable
from itertools import compress
from typing import Any

from vllm.v1.core.kv_cache_utils import get_block_hash

from p2pkv.connectors.deletions import DeletedBlocks

logger = logging.getLogger("vllm.p2pkv")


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

        def hooked(original: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
            apply_pending()
            return original(*arguments, **named)

        for name in ("add_request", "schedule"):
            setattr(scheduler, name, functools.partial(hooked, getattr(scheduler, name)))

    def remove(self, deleted: DeletedBlocks) -> list[Any]:
        """Apply a deletion, and return the requests that have become private."""
        manager = self._scheduler.kv_cache_manager
        cached = [block for block in manager.block_pool.blocks if block.block_hash is not None]
        is_deleted = deleted.among([get_block_hash(block.block_hash) for block in cached])
        pages = {block.block_id for block in compress(cached, is_deleted)}
        manager.evict_blocks(pages)

        affected = [request for request in self._scheduler.requests.values() if self._is_affected(request, deleted)]
        for request in affected:
            self._private.add(request)
            self._make_private(request)
        if pages or affected:
            text = "p2pkv: a deletion removed %d pages from the prefix cache; %d requests continue without sharing"
            logger.info(text, len(pages), len(affected))
        return affected

    def _is_affected(self, request: Any, deleted: DeletedBlocks) -> bool:
        return request not in self._private and (deleted.everything or any(deleted.among(request.block_hashes)))
