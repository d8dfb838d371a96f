"""Tracks which GPU pages descend from earlier weights. Runs on the scheduler thread.

Asynchronous RL trainers update the weights without resetting vLLM's caches, so that running rollouts continue from
their old KV. A page is *stale* unless it was allocated, after the last update, for a request that has read no stale
page and no earlier output of the encoder. Stale pages are never shared. Unlike doubtful pages, they stay in vLLM's
prefix cache, because the trainer has chosen to keep them.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Sequence
from typing import Any, Final

from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.vllm.paged.internals import hook_allocations

STALE_REQUESTS_MAX: Final = 10_000
"""The number of consecutive stale requests at which an engine counts as not sharing. The further turns of old rollouts
are stale too, but new rollouts come between them.
"""


class StalePages:
    """The stale pages of vLLM's ``KVCacheManager``. It observes allocations only once the weights have changed."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager
        self._has_changed = False
        self._fresh_pages: set[int] = set()
        self._fresh_requests: weakref.WeakSet[Any] = weakref.WeakSet()
        self._stale_media: set[str] = set()
        self._stale_streak = 0

    @property
    def problem(self) -> CheckFailed | None:
        """The reason why no request is shared any more, or None if some are."""
        if self._stale_streak < STALE_REQUESTS_MAX:
            return None
        return CheckFailed(
            "weights_mixed",
            f"the last {STALE_REQUESTS_MAX} requests all continued from cached results of earlier weights. "
            "After an update, give new requests a new cache_salt, or pause with clear_cache.",
        )

    def on_weights_changed(self, cached_media: Iterable[str]) -> None:
        """Mark all pages as stale, and the encoder's outputs for the media items with these identifiers."""
        if not self._has_changed:
            self._has_changed = True
            hook_allocations(self._manager, self._on_allocation)
        self._fresh_pages.clear()
        self._fresh_requests.clear()
        self._stale_media = set(cached_media)

    def on_media_evicted(self, identifiers: Iterable[str]) -> None:
        """Record that the workers discard the encoder's outputs for these media items."""
        self._stale_media.difference_update(identifiers)

    def on_encoder_reset(self) -> None:
        """Record that the workers have discarded all outputs of the encoder."""
        self._stale_media.clear()

    def without_stale(self, pages: list[int], keys: list[bytes]) -> tuple[list[int], list[bytes]]:
        """Return the pages that are not stale, and their block hashes."""
        if not self._has_changed:
            return pages, keys
        fresh = {page: key for page, key in zip(pages, keys, strict=True) if page in self._fresh_pages}
        return list(fresh), list(fresh.values())

    def is_hit_stale(self, request: Any, hit_tokens: int) -> bool:
        """Return whether a waiting request's hit in vLLM's own prefix cache ends in a stale page."""
        pool = self._manager.block_pool
        hit_hashes = hit_tokens // pool.hash_block_size
        if not self._has_changed or not hit_hashes:
            return False
        last_hash = request.block_hashes[hit_hashes - 1]
        groups = range(len(self._manager.coordinator.single_type_managers))
        return not all(self._are_fresh(pool.get_cached_block(last_hash, [group]) or ()) for group in groups)

    def _on_allocation(self, request: Any, hit: Sequence[Any], new: Sequence[Any], had_pages: bool) -> None:
        """Let a request's new pages inherit from everything that it reads."""
        if new:
            self._fresh_pages.difference_update(block.block_id for block in new)
        if request is None:
            return
        was_fresh = not had_pages or request in self._fresh_requests  # a preempted request starts over
        is_fresh = was_fresh and self._are_fresh(hit) and not self._has_stale_media(request)
        if is_fresh:
            self._fresh_requests.add(request)
            self._fresh_pages.update(block.block_id for block in new)
        else:
            self._fresh_requests.discard(request)
            if had_pages and was_fresh:  # a stream has added stale input, which also enters its unfinished pages
                self._fresh_pages.difference_update(*self._manager.get_block_ids(request.request_id))
        is_admitted = not had_pages and bool(new)
        if is_admitted and request.block_hashes:  # health checks are shorter than a block, and always fresh
            self._stale_streak = 0 if is_fresh else self._stale_streak + 1

    def _are_fresh(self, blocks: Iterable[Any]) -> bool:
        return all(block.is_null or block.block_id in self._fresh_pages for block in blocks)

    def _has_stale_media(self, request: Any) -> bool:
        if not self._stale_media:
            return False
        return any(item.identifier in self._stale_media for item in request.mm_features or ())
