"""The GPU pages that stand in for arena copies while engines save late.

A deletion cannot empty an engine's page, so it marks the block instead, and no background save copies a marked block.
The marks are also kept while memory is ample, because the page may expire during a later shortage.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from p2pkv._native import PageTable
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.types import Tier
from p2pkv.wire.pages import UPDATE_PAGES_MAX


class LatePages:
    """Knows which blocks a late save may still bring into the arena. Runs on the event loop thread.

    Attributes:
        namespaces: those of each pool whose pages are saved, by the pool's number.
        late_pools: the numbers of the pools that are now saved late.
    """

    def __init__(self, table: PageTable) -> None:
        self.namespaces: dict[int, Sequence[int]] = {}
        self.late_pools: list[int] = []
        self._table = table
        self._deleted: set[int] = set()  # index keys, at most one per filled page

    def holding(self, namespace: int, hashes: Sequence[bytes]) -> set[bytes]:
        """Return those of the blocks that are in pages that are saved late, unless they have been deleted."""
        if not self.late_pools:
            return set()
        found = self._table.find(self.late_pools, namespace, hashes)
        held = [hashes[position] for _, positions, _, _ in found for position in positions]
        return set(self.not_deleted(Chain.of(namespace, held)).hashes)

    async def hashes(self, namespace: int) -> list[bytes]:
        """List a namespace's blocks in all pages that are saved, in steps that keep the event loop responsive."""
        listed: dict[bytes, None] = {}
        for pool, namespaces in list(self.namespaces.items()):
            if namespace not in namespaces or self.namespaces.get(pool) is not namespaces:
                continue
            pages = self._table.filled_pages(pool)
            for start in range(0, len(pages), UPDATE_PAGES_MAX):
                if self.namespaces.get(pool) is not namespaces:  # its engine has disconnected
                    break
                hashes_by_group = self._table.contents(pool, pages[start : start + UPDATE_PAGES_MAX])
                listed.update(dict.fromkeys(hashes_by_group[namespaces.index(namespace)]))
                await asyncio.sleep(0)
        return list(listed)

    def delete(self, keys: bytes) -> None:
        """Mark those of the index keys that are in pages as deleted."""
        if len(self._table):
            in_no_page = unpack_keys(self._table.without(keys))
            self._deleted |= set(unpack_keys(keys)).difference(in_no_page)

    def not_deleted(self, blocks: Chain) -> Chain:
        """Return the blocks without the marked ones."""
        if not self._deleted:
            return blocks
        return blocks.select(bytes(map(self._deleted.__contains__, blocks.unpacked)), 0)

    def deleted_among(self, namespace: int, hashes: Sequence[bytes]) -> Sequence[bytes]:
        """Return the marked blocks."""
        if not self._deleted:
            return []
        blocks = Chain.of(namespace, hashes)
        return blocks.select(bytes(map(self._deleted.__contains__, blocks.unpacked)), 1).hashes

    def hide_deleted(self, keys: bytes, tiers: Sequence[int]) -> Sequence[int]:
        """Return the tiers of the packed index keys, with GONE for the marked blocks."""
        if not self._deleted:
            return tiers
        return [Tier.GONE if key in self._deleted else tier for key, tier in zip(unpack_keys(keys), tiers, strict=True)]

    def unmark(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Forget the deletion of blocks that have left all pages, or that a new request has stored again."""
        if self._deleted:
            self._deleted.difference_update(unpack_keys(index_keys(namespace, hashes)))
