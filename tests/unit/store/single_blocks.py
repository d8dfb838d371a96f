"""Lets tests handle one block at a time, through the store's range calls."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

from p2pkv.errors import LocalProtocolError
from p2pkv.index.hashing import unpack_keys
from p2pkv.store.base import Block, BlockRange
from p2pkv.store.dram import DramStore
from p2pkv.types import Status, Tier

B = TypeVar("B")


class Pinned(NamedTuple, Generic[B]):
    """A ``PinnedRange`` with its blocks in a list."""

    lease_id: int
    ttl_s: float
    expires_at: float
    blocks: list[B | None]
    considered: int


def put_unwritten(store: DramStore, namespace: int, keys: Sequence[bytes], now: float = 0.0) -> None:
    """Store new blocks without writing their bytes."""
    slots, _ = store.reserve_range(namespace, keys, now)
    assert all(store.commit_range(slots, bytes(16 * len(keys)), now))


class SingleBlockStore(DramStore):
    """A store that also has calls for single blocks."""

    def take_events(self) -> list[tuple[int, Tier]]:
        """Drain the queue of block events, and return the events in order.

        An event is (index key, DRAM) for a committed block, or (index key, GONE) for a removed block. If the queue
        grows long between two calls, events that cancel each other out are dropped.
        """
        keys, tiers = self.core.take_events()
        return [(key, Tier(tier)) for key, tier in zip(unpack_keys(keys), tiers, strict=True)]

    def hot(self, namespace: int, limit: int, after: bytes = b"") -> list[bytes]:
        """Return at most ``limit`` block hashes of a namespace, most recently used first, starting after the hash
        ``after``.

        Earlier blocks of a prompt come before later ones. The result is empty if the end of the LRU list was reached,
        if the block ``after`` was evicted, or if the scan saw only blocks of other namespaces. Use :meth:`hot_page` to
        distinguish these cases.
        """
        page = self.hot_page(namespace, limit, self.place_of(namespace, after) if after else b"")
        return [] if page is None else page.keys

    def reserve(self, namespace: int, key: bytes, now: float) -> Block | Status:
        slots, statuses = self.reserve_range(namespace, [key], now)
        return slots[0] or Status(statuses[0])

    def commit(self, block: Block, checksum: bytes, now: float) -> Block | None:
        return block if self.commit_range(BlockRange([block]), checksum, now)[0] else None

    def abort(self, block: Block) -> None:
        if not self.abort_range(BlockRange([block])):
            raise LocalProtocolError("the slot reservation has already ended")

    def quarantine(self, block: Block, token: Hashable) -> None:
        if not self.quarantine_range(BlockRange([block]), token):
            raise LocalProtocolError("the slot reservation has already ended")

    def pin(self, *args: Any, **options: Any) -> Pinned[Block]:
        got = self.pin_range(*args, **options)
        return Pinned(got.lease_id, got.ttl_s, got.expires_at, list(got.blocks), got.considered)

    def lookup(self, namespace: int, key: bytes) -> Block | None:
        return self.lookup_range(namespace, [key])[0]

    def delete(self, namespace: int, key: bytes) -> bool:
        return bool(self.delete_range(namespace, [key])[0])
