"""Tracks the shared-storage KV blocks that this node announces to its peers.

The leader node periodically scans the whole storage, and announces every block that it finds. Every other node
announces only the blocks that it wrote recently, until a scan by the leader is certain to have included those blocks.
"""

from __future__ import annotations

from array import array
from collections import deque
from typing import Final, NamedTuple

from p2pkv.index.hashing import pack_keys, unpack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.shared.listing import index_of, without
from p2pkv.types import Tier

CHANGES_PER_CALL: Final = 5_000
"""Maximum number of key changes returned per batch. Publishing a batch of this size occupies the event loop for a few
milliseconds.
"""
_SELF: Final = 0


class ListingDiff(NamedTuple):
    """The difference between the KV block keys found by a scan of shared storage and the keys that this node currently
    announces to peers.
    """

    found: PrefixIndex
    removed: array[int]
    added: array[int]


class SharedAnnouncements:
    """Tracks the keys of the shared-storage KV blocks that this node announces to peers, and the changes that have not
    been published yet.

    :meth:`wrote`, :meth:`deleted` and :meth:`compare` may be called from other threads. All other methods must be
    called on the event loop thread.
    """

    def __init__(self) -> None:
        self._announced = PrefixIndex(max_nodes=1)
        self._updates: deque[tuple[bytes, Tier]] = deque()  # packed keys that were written (SHARED) or deleted (GONE)
        self._written_since: set[int] = set()  # written since `begin`
        self._deleted_since: set[int] = set()  # a listing in progress may have seen these before their deletion
        self._removed = array("Q")  # these two are unordered: `_announced` decides when a key is taken
        self._added = array("Q")

    def has(self, keys: bytes) -> bytes:
        """Return one flag per KV block, which is true if this node announces the block to its peers as present in
        shared storage. ``keys`` holds the blocks' 8-byte index keys, concatenated.
        """
        return self._announced.contains_any(keys)

    def wrote(self, keys: bytes) -> None:
        """Record that KV blocks were written to shared storage. ``keys`` holds the blocks' 8-byte index keys,
        concatenated. Thread-safe.
        """
        self._updates.append((keys, Tier.SHARED))

    def deleted(self, keys: bytes) -> None:
        """Record that KV blocks were deleted from shared storage. ``keys`` holds the blocks' 8-byte index keys,
        concatenated. Thread-safe.
        """
        self._updates.append((keys, Tier.GONE))

    def take_changes(self) -> tuple[list[int], list[int]]:
        """Return the next batch of shared-storage index changes, as the keys to withdraw and the keys to announce. Each
        list has at most :data:`CHANGES_PER_CALL` keys.
        """
        if not self.waiting:
            return [], []
        for _ in range(min(len(self._updates), CHANGES_PER_CALL)):
            packed, tier = self._updates.popleft()
            keys = unpack_keys(packed).tolist()
            self._announced.apply(_SELF, packed, tier)
            if tier == Tier.GONE:
                self._written_since.difference_update(keys)
                self._deleted_since.update(keys)
                self._removed.extend(keys)
            else:
                self._written_since.update(keys)
                self._deleted_since.difference_update(keys)
                self._added.extend(keys)
        removed, added = _pop_batch(self._removed), _pop_batch(self._added)
        return (
            [
                key
                for key, announced in zip(removed, self._announced.contains_any(removed), strict=True)
                if not announced
            ],
            [key for key, announced in zip(added, self._announced.contains_any(added), strict=True) if announced],
        )

    @property
    def waiting(self) -> bool:
        """Whether any index changes are still waiting to be published through :meth:`take_changes`."""
        return bool(self._updates or self._removed or self._added)

    def begin(self) -> set[int]:
        """Mark the start of a scan of shared storage. Return the keys of the KV blocks that this node has written since
        the previous call.
        """
        since, self._written_since = self._written_since, set()
        self._deleted_since = set()
        return since

    def compare(self, found: bytes) -> ListingDiff:
        """Compute the difference between the KV blocks found in shared storage and the blocks that this node announces
        to peers. Runs in a worker thread.

        ``found`` holds the 8-byte index keys of the stored blocks, concatenated.
        """
        listed, announced = array("Q", found), array("Q", b"".join(keys for _, keys in self._announced.snapshot(_SELF)))
        index = index_of(listed)
        return ListingDiff(index, without(announced, index), without(listed, self._announced))

    def adopt(self, diff: ListingDiff) -> None:
        """Replace the set of KV block keys announced to peers with the result of a scan of shared storage. Writes and
        deletes made since the scan began are then reapplied, because the scan may have missed them.
        """
        self._announced = diff.found
        if self._written_since:
            self._announced.apply(_SELF, pack_keys(self._written_since), Tier.SHARED)
        if self._deleted_since:
            self._announced.apply(_SELF, pack_keys(self._deleted_since), Tier.GONE)
        self._removed.extend(diff.removed)
        self._added.extend(diff.added)


def _pop_batch(keys: array[int]) -> array[int]:
    batch = keys[-CHANGES_PER_CALL:]
    del keys[-CHANGES_PER_CALL:]
    return batch
