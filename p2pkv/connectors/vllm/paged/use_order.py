"""Estimates the order of vLLM's free queue in another shard, from the relayed updates and lookups. Performs no I/O.

If all hosts get the stop signal together, a shard cannot ask the scheduler for that order. It must still save the same
prompts as the first shard when not all fit, because a hit needs every shard.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Final

from p2pkv.connectors.vllm.paged.metadata import PoolUpdate
from p2pkv.wire.engine import MatchKeys

UNFILLED_MAX: Final = 1 << 18
"""Number of looked-up blocks that no page holds, beyond which those are forgotten. Aborted requests leave them."""


class UseOrder:
    """Ranks a shard's pages by their last use. One thread reports, and any thread may call :meth:`pages`."""

    def __init__(self) -> None:
        self._hash_by_page: dict[int, bytes] = {}
        self._rank_by_hash: dict[bytes, int] = {}  # higher is more recent, or closer to its prompt's beginning
        self._highest_rank = 0

    def on_update(self, update: PoolUpdate) -> None:
        """Follow a change of the pages. A new block that no lookup has named counts as used now."""
        if update.reset_layouts is not None:
            self._hash_by_page = {}
            self._rank_by_hash = {}
        filled = {page: block_hash for page, _, _, block_hash in update.filled}
        for page in itertools.chain(update.emptied, filled):
            former_hash = self._hash_by_page.pop(page, None)
            if former_hash is not None and former_hash != filled.get(page):
                self._rank_by_hash.pop(former_hash, None)
        self._hash_by_page.update(filled)
        self._use(list(itertools.filterfalse(self._rank_by_hash.__contains__, filled.values())))

    def on_lookup(self, lookup: MatchKeys) -> None:
        """Count a prompt's blocks as used, including those that are yet to be filled."""
        if len(self._rank_by_hash) > len(self._hash_by_page) + UNFILLED_MAX:
            filled = self._hash_by_page.values()
            self._rank_by_hash = {block_hash: self._rank_by_hash.get(block_hash, 0) for block_hash in filled}
        self._use(lookup.before + lookup.keys)

    def pages(self) -> list[int]:
        """List the filled pages, the least recently used first, and each prompt from its end."""
        hash_by_page = self._hash_by_page.copy()
        return sorted(hash_by_page, key=lambda page: self._rank_by_hash.get(hash_by_page[page], 0))

    def _use(self, hashes: Sequence[bytes]) -> None:
        self._highest_rank += len(hashes)
        self._rank_by_hash.update(zip(hashes, itertools.count(self._highest_rank, -1)))
