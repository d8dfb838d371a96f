"""The GPU pages that stand in for arena copies while engines save late.

A block is *resident* while it is in a page of an engine that saves late, unless that page is *expiring*: about to be
reused.

A deletion cannot empty an engine's page, so it marks the block instead, and no background save copies a marked block.
The marks are also kept while memory is ample, because the page may expire during a later shortage.

Pages whose blocks are *unneeded* are passed to their engine, which reuses them before all other cached pages. Those
of a *discarded* block are not saved then, even if they are its last copy.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence, Set
from dataclasses import dataclass, field
from itertools import compress, islice
from operator import not_

from p2pkv._native import PageTable
from p2pkv.agent.placement.facts import PagePool
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.ranges import Ranges
from p2pkv.types import Tier
from p2pkv.wire.pages import UPDATE_PAGES_MAX, AttachPool


@dataclass(eq=False)
class _SavedPool:
    """The pages of an engine whose blocks are saved."""

    spec: AttachPool
    engine: str
    can_report: bool = False
    is_late: bool = False
    expiring: set[int] = field(default_factory=set)
    unneeded: dict[int, int] = field(default_factory=dict)  # generations by page, until the engine is told
    discarded: set[int] = field(default_factory=set)


class LatePages:
    """Knows which blocks a late save may still bring into the arena. A pool is identified by its number in the table.

    Attributes:
        were_used: whether any engine has saved late since the agent's start.
    """

    def __init__(self, table: PageTable) -> None:
        self.were_used = False
        self._table = table
        self._pools: dict[int, _SavedPool] = {}
        self._deleted: set[int] = set()  # index keys, at most one per filled page
        self._discarded: set[int] = set()  # likewise

    # --- facts from the engines

    def add_pool(self, number: int, spec: AttachPool, engine: str = "") -> None:
        """Follow a pool whose pages are saved, at first as soon as they are filled."""
        self._pools[number] = _SavedPool(spec, engine)

    def remove_pool(self, number: int) -> None:
        """Forget a pool, if it is known."""
        self._pools.pop(number, None)

    def on_first_report(self, number: int) -> None:
        """Record that a pool's engine can report its expiring pages."""
        self._pools[number].can_report = True

    def set_late(self, number: int, *, is_late: bool) -> None:
        """Switch a pool between late and eager saves. No page is expiring afterwards."""
        pool = self._pools[number]
        pool.is_late = is_late
        pool.expiring.clear()
        pool.unneeded.clear()
        pool.discarded.clear()
        self.were_used |= is_late

    def on_report(self, number: int, expiring: Iterable[int], renewed: Sequence[int] = ()) -> None:
        """Record which pages requests have hit again, and then which ones expire."""
        pool = self._pools[number]
        pool.expiring.difference_update(renewed)
        pool.discarded.difference_update(renewed)
        pool.expiring.update(expiring)

    def on_reused(self, number: int, pages: Sequence[int]) -> list[int]:
        """Record that pages were reused, and return those that were not reported before."""
        expiring = self._pools[number].expiring
        unreported = [page for page in pages if page not in expiring]
        expiring.difference_update(pages)
        self._pools[number].discarded.difference_update(pages)
        return unreported

    # --- pools

    @property
    def has_pools(self) -> bool:
        """Whether the pages of any engine are saved."""
        return bool(self._pools)

    def is_late(self, number: int) -> bool:
        """Return whether a pool's pages are now saved late."""
        return number in self._pools and self._pools[number].is_late

    def is_saved_late(self, namespace: int) -> bool:
        """Return whether any engine now saves a namespace's blocks late."""
        return bool(self._late_pools(namespace))

    def can_be_saved_late(self, namespace: int) -> bool:
        """Return whether any engine would do so if memory were short."""
        return any(pool.can_report and namespace in pool.spec.namespaces for pool in self._pools.values())

    def namespaces_by_engine(self) -> dict[str, set[int]]:
        """Return the namespaces of each engine's shards on this node."""
        found: dict[str, set[int]] = {}
        for pool in self._pools.values():
            found.setdefault(pool.engine, set()).update(pool.spec.namespaces)
        return found

    def expiring_pages(self, number: int) -> int:
        """Return the number of a pool's expiring pages."""
        return len(self._pools[number].expiring) if number in self._pools else 0

    def added_bytes(self) -> int:
        """Return the size of the pages that add to the arena when memory is short."""
        reporting = [pool for pool in self._pools.values() if pool.can_report]
        return sum((pool.spec.pages - len(pool.expiring)) * pool.spec.page_bytes for pool in reporting)

    def _late_pools(self, namespace: int) -> list[int]:
        return [number for number, pool in self._pools.items() if pool.is_late and namespace in pool.spec.namespaces]

    # --- blocks

    def contents(self, pool: PagePool, pages: Sequence[int]) -> Iterator[Chain]:
        """Yield the blocks in some pages, for each KV group that has any. Deleted blocks are left out."""
        hashes_by_group = self._table.contents(pool.number, pages)
        for namespace, hashes in zip(pool.spec.namespaces, hashes_by_group, strict=True):
            blocks = self.not_deleted(Chain.of(namespace, hashes))
            if blocks:
                yield blocks

    def expire(self, number: int, blocks: Chain) -> Sequence[int]:
        """Treat a pool's pages that hold some blocks as expiring, and return them."""
        found = self._table.find([number], blocks.namespace, blocks.hashes)
        pages = [page for _, _, of_pool, _ in found for page in of_pool]
        self.on_report(number, pages)
        return pages

    def resident(self, blocks: Chain) -> Ranges:
        """Return the indices of the resident blocks, including deleted ones."""
        resident: set[int] = set()
        for number in self._late_pools(blocks.namespace):
            expiring = self._pools[number].expiring
            for _, positions, pages, _ in self._table.find([number], blocks.namespace, blocks.hashes):
                stays = map(not_, map(expiring.__contains__, pages))
                resident.update(compress(positions, stays))
        if not resident:
            return Ranges()
        return Ranges.where(bytes(map(resident.__contains__, range(len(blocks)))))

    def holding(self, namespace: int, hashes: Sequence[bytes]) -> set[bytes]:
        """Return those of the blocks that are in pages that are saved late, unless they have been deleted."""
        late_pools = self._late_pools(namespace)
        if not late_pools:
            return set()
        found = self._table.find(late_pools, namespace, hashes)
        held = [hashes[position] for _, positions, _, _ in found for position in positions]
        return set(self.not_deleted(Chain.of(namespace, held)).hashes)

    def in_saved_pages(self, namespace: int, hashes: Sequence[bytes]) -> set[bytes]:
        """Return those of the blocks that are in pages that are saved, late or not."""
        numbers = [number for number, pool in self._pools.items() if namespace in pool.spec.namespaces]
        found = self._table.find(numbers, namespace, hashes)
        return {hashes[position] for _, positions, _, _ in found for position in positions}

    def hashes_in_steps(self, namespace: int) -> Iterator[Sequence[bytes]]:
        """Yield a namespace's blocks in all pages that are saved. The pools may change between two steps."""
        for number, pool in list(self._pools.items()):
            if namespace not in pool.spec.namespaces or self._pools.get(number) is not pool:
                continue
            pages = self._table.filled_pages(number)
            for start in range(0, len(pages), UPDATE_PAGES_MAX):
                if self._pools.get(number) is not pool:  # its engine has disconnected
                    break
                hashes_by_group = self._table.contents(number, pages[start : start + UPDATE_PAGES_MAX])
                yield hashes_by_group[pool.spec.namespaces.index(namespace)]

    # --- unneeded pages

    def reuse_first(self, blocks: Chain) -> None:
        """Have the engines that save late reuse the pages of these blocks before their other cached ones.

        The last block goes first, so that a prefix of the prompt can still hit.
        """
        for number in self._late_pools(blocks.namespace):
            for _, _, pages, generations in self._table.find([number], blocks.namespace, blocks.hashes):
                self._pools[number].unneeded.update(zip(reversed(pages), reversed(generations), strict=True))

    def discard(self, blocks: Chain) -> None:
        """Do the same for blocks that are not worth a save."""
        self.reuse_first(blocks)
        for number in self._late_pools(blocks.namespace):
            for _, _, pages, _ in self._table.find([number], blocks.namespace, blocks.hashes):
                self._pools[number].discarded.update(pages)
        in_pages = self.holding(blocks.namespace, blocks.hashes)
        self._discarded.update(unpack_keys(index_keys(blocks.namespace, list(in_pages))))

    def discarded(self, blocks: Chain) -> Ranges:
        """Return the indices of the discarded blocks."""
        if not self._discarded:
            return Ranges()
        return Ranges.where(bytes(map(self._discarded.__contains__, blocks.unpacked)))

    def discarded_pages(self, number: int) -> Set[int]:
        """Return a pool's pages whose blocks were discarded. A request may have used a few of them again."""
        return self._pools[number].discarded

    def take_unneeded(self, number: int) -> dict[int, int]:
        """Return as many of a pool's new unneeded pages as fit into a message, each with its generation."""
        if number not in self._pools:
            return {}
        unneeded = self._pools[number].unneeded
        return {page: unneeded.pop(page) for page in list(islice(unneeded, UPDATE_PAGES_MAX))}

    # --- deletions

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
        """Forget the marks of blocks that have left all pages, or that a new request has stored again."""
        if self._deleted or self._discarded:
            keys = unpack_keys(index_keys(namespace, hashes))
            self._deleted.difference_update(keys)
            self._discarded.difference_update(keys)
