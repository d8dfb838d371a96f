"""The ownership log, in which a node publishes changes to the set of KV blocks that it holds. This module performs no
I/O; the caller sends the changes to peers.

The log is a sequence of deltas, each of which is a batch of changes to a set of (block key, tier) entries. Only the
owning node writes to the log, so there are no conflicts to merge. Each run of the node (an epoch) starts with an empty
set and sequence number 0. A delta increments the sequence number, carries the checksum of the resulting set, and
contains each key at most once. Peers apply the deltas in ``p2pkv/gossip/core/replica.hpp``.

Blocks may change faster than the changes can be published. In that case the newest blocks are published first, because
the oldest blocks will be evicted next. A block that is evicted before publication is never announced.

Additions may use at most half of the keys that can be published at a time, because every addition needs a removal
later. If removals fell behind, peers would request blocks that were evicted long ago.

``now`` is monotonic time in seconds. A log is not thread-safe and must be used from one event loop.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from p2pkv.errors import InvalidArgument
from p2pkv.index._core import Pending
from p2pkv.index.hashing import pack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier

HOLD_MS: Final = 200
"""Delay in milliseconds before a block ownership change is published, so that changes to the same key are coalesced. A
block that is evicted within this delay is never advertised.
"""

KEYS_PER_DELTA: Final = 156
"""Maximum number of block keys in one batch of block index changes, chosen so that the batch fits in one gossip
datagram (see ``p2pkv/gossip/core/messages.hpp``).
"""

_SELF: Final = 0


class Delta(NamedTuple):
    """One batch of changes to the set of KV blocks that a node holds.

    ``checksum`` is the checksum of the whole set after the changes are applied. Each item of ``keys_by_tier`` holds
    concatenated 8-byte little-endian block keys.
    """

    epoch: int
    seq: int
    checksum: int
    keys_by_tier: list[bytes]  # indexed by Tier; 0 holds the removed keys


class OwnershipLog:
    """The log of changes to the set of KV blocks that this node holds.

    The caller records changes, collects them in batches (deltas) with :meth:`poll`, and sends the deltas to peers in
    order.

    Args:
        epoch: a number that increases at every start of this node.
        hold_ms: time in milliseconds for which changes to one block key are coalesced, counted from the key's first
            change.
        keys_per_delta: maximum number of block keys in one delta.
    """

    def __init__(self, epoch: int, *, hold_ms: int = HOLD_MS, keys_per_delta: int = KEYS_PER_DELTA) -> None:
        if hold_ms < 0 or not 1 <= keys_per_delta <= KEYS_PER_DELTA:
            raise InvalidArgument(
                "hold_ms or keys_per_delta of the ownership log is out of range",
                hold_ms=hold_ms,
                keys_per_delta=keys_per_delta,
            )
        self.epoch = epoch
        self.seq = 0
        self._hold_s = hold_ms / 1000
        self._keys_per_delta = keys_per_delta
        # The native index takes about 21 bytes per entry, updates its checksum incrementally, and grows without pauses.
        self._published = PrefixIndex(max_nodes=1)
        self._pending = Pending()

    def __len__(self) -> int:
        """Return the number of (block key, tier) entries that this node currently advertises to its peers."""
        return self._published.count(_SELF)

    @property
    def checksum(self) -> int:
        """The checksum of all (block key, tier) entries that this node advertises to its peers, as of the most recently
        published batch of changes.
        """
        return self._published.checksum(_SELF)

    def record(self, keys: Iterable[int], tier: Tier, now: float) -> None:
        """Record that the blocks with the given keys are now in ``tier``. Only the latest unpublished change of each
        key is kept.

        Removals (tier GONE) are published without the coalescing delay, because the blocks' memory is about to be
        reused. If a key returns to the tier that was last published for it, no change is sent.
        """
        packed = pack_keys(keys)
        self._pending.record(packed, self._published.tiers(_SELF, packed), tier, now + self._hold_s)

    def poll(self, now: float, *, deltas_max: int = 64) -> list[Delta]:
        """Return the changes to this node's set of KV blocks that are due to be sent to peers, grouped into at most
        ``deltas_max`` batches (deltas). Changes that do not fit are left for the next call.
        """
        batches = self._pending.take(now, deltas_max * self._keys_per_delta, self._keys_per_delta)
        return [self._publish(groups) for groups in batches]

    def _publish(self, groups: list[bytes]) -> Delta:
        for tier, keys in enumerate(groups):
            if keys:
                self._published.apply(_SELF, keys, tier)
        self.seq += 1
        return Delta(self.epoch, self.seq, self.checksum, _trimmed(groups))

    def restart(self, epoch: int) -> None:
        """Restart the log of this node's KV block changes under a new epoch number. All previously announced blocks are
        queued to be announced to peers again immediately.
        """
        before = self._published.snapshot(_SELF)
        self._published.remove_node(_SELF)
        self.epoch = epoch
        self.seq = 0
        self._pending.restart(before)

    @property
    def entries(self) -> object:
        """A PyCapsule through which native code reads the (block key, tier) entries that this node has published. The
        capsule has the same format as :attr:`PrefixIndex.entries`, and stores all entries under node number 0.
        """
        return self._published.entries


def _trimmed(groups: list[bytes]) -> list[bytes]:
    """Remove the trailing empty items from a list that holds one buffer of changed block keys per storage tier. The
    result is an empty list if no tier has any keys.
    """
    while groups and not groups[-1]:
        groups.pop()
    return groups
