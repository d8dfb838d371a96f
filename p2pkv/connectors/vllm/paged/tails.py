"""Tells the agents which blocks a request leaves beyond its prompt's last block boundary. Runs on the scheduler thread.

No lookup names these blocks. Only eviction and saves depend on the reports, so they are sent without a retry.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from vllm.v1.core.kv_cache_utils import get_block_hash, get_group_id

from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.types import Layout
from p2pkv.wire.engine import MatchKeys, Tail


class TailReports:
    """Builds the reports. ``send`` passes one to the agent of a layout's shard."""

    def __init__(self, pool: SharedPool, send: Callable[[Layout, MatchKeys], None]) -> None:
        self._pool = pool
        self._send = send

    def on_partial(self, request: Any, block: Any) -> None:
        """Report a page with a hash from the middle of its block, before it is shared."""
        group = get_group_id(block.block_hash)
        for layout in self._pool.layouts:
            if layout.group == group:
                self._report(layout, Tail(get_block_hash(block.block_hash)))

    def _report(self, layout: Layout, tail: Tail) -> None:
        self._send(layout, MatchKeys(layout.namespace, [], False, for_peer=True, covered=True, tail=tail))
