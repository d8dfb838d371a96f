"""Tracks which GPU pages descend from another engine's KV. Runs on the scheduler thread.

A decoder cannot verify what its prefiller delivers. Forged ``kv_transfer_params`` name another prompt's pages, and vLLM
before 0.35 also reads pages that the prefiller has reused. A page is *remote* if it was allocated for a request with
such parameters, or for one that has read a remote page. Remote pages stay in vLLM's prefix cache, but are never shared.
The prefiller shares the prompt itself.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any

from p2pkv.connectors.vllm.common.prompt_sources import RemoteKV
from p2pkv.connectors.vllm.paged.internals import hook_allocations


class RemotePages:
    """The remote pages of vLLM's ``KVCacheManager``. It observes allocations only after a request has brought some."""

    def __init__(self, manager: Any, remote_kv: RemoteKV) -> None:
        self._manager = manager
        self._remote_kv = remote_kv
        self._is_observing = False
        self._pages: set[int] = set()
        self._requests: weakref.WeakSet[Any] = weakref.WeakSet()

    def on_new_request(self, request: Any) -> None:
        """Record whether a request names another engine's KV."""
        if not self._remote_kv.is_named_by(request.kv_transfer_params):
            return
        self._requests.add(request)
        if not self._is_observing:
            self._is_observing = True
            hook_allocations(self._manager, self._on_allocation)

    def without_remote(self, pages: list[int], keys: list[bytes]) -> tuple[list[int], list[bytes]]:
        """Return the pages that are not remote, and their block hashes."""
        if not self._pages:
            return pages, keys
        own = {page: key for page, key in zip(pages, keys, strict=True) if page not in self._pages}
        return list(own), list(own.values())

    def _on_allocation(self, request: Any, hit: Sequence[Any], new: Sequence[Any], had_pages: bool) -> None:
        """Let a request's new pages inherit from those that it has hit."""
        if any(block.block_id in self._pages for block in hit):
            self._requests.add(request)
        if not new:
            return
        new_pages = [block.block_id for block in new]
        if request is None or request in self._requests:  # a page of no request may become a copy of any other
            self._pages.update(new_pages)
        else:
            self._pages.difference_update(new_pages)
