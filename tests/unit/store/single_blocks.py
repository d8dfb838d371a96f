"""Lets tests handle one block at a time, through the store's range calls."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

from p2pkv.errors import LocalProtocolError
from p2pkv.store.base import Block, BlockRange
from p2pkv.store.dram import DramStore
from p2pkv.types import Status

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
